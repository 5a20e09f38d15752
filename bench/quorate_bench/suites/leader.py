"""Three nodes with default settings, beside Redis, Valkey, etcd, PostgreSQL and the floor.

Clients connect to the node that Sentinel names. All data is in TMPDIR, which should be on a real disk.
"""

import shutil
from dataclasses import replace
from functools import partial

from .. import postgres, programs, queues
from ..load import Load, measure, run_generator
from ..report import at_least
from ..servers import SYNCED
from ..suite import Suite, Versus, positive
from ..system import wait_until

KEYS = 100_000
# The loads that the floor can serve too, with their throughput goals.
WRITES = [
    ("SET", Load(clients=1, keys=KEYS), 0.55),
    ("SET", Load(clients=50, keys=KEYS), 0.9),
    ("SET", Load(clients=200, pipeline=16, keys=KEYS), 1.25),
    ("MSET", Load("multiput", multi=2, pipeline=16, keys=KEYS), 1.1),
]
QUEUE_GOALS = {"throughput": at_least(0.65)}

suite = Suite(rounds=3, seconds=2.0)
suite.option("--round-trip", type=int, default=1000, metavar="MICROSECONDS",
             help="between the nodes in section cloud; 0 for none")
suite.option("--sync", type=positive(int), default=2000, metavar="MICROSECONDS", help="of each sync in section cloud")


def _start(bench):
    servers = bench.pair(SYNCED)
    wait_until("Sentinel names the node that the clients use", lambda: servers[0].ask_sentinel() == 0)
    return servers


@suite.section(Versus.REDIS)
def writes(bench):
    """SET and MSET, against one Redis server with appendfsync always."""
    servers = _start(bench)
    bench.fill(servers, KEYS)
    for label, load, goal in WRITES:
        bench.compare(f"{label} {load}", servers, load, goals={"throughput": at_least(goal)})


def _compare_writes(bench, theirs):
    servers = [bench.fleet.start(bench.ours, SYNCED), theirs]
    bench.report.set_peer(theirs.program)
    bench.fill(servers[:1], KEYS)
    for label, load, _ in WRITES:
        bench.compare(f"{label} {load}", servers, load)


@suite.section(Versus.FIXED)
def floor(bench):
    """The same writes, against a program that only copies and syncs the requests."""
    _compare_writes(bench, bench.fleet.start_floor())


@suite.section(Versus.FIXED)
def valkey(bench):
    """The same writes, against one Valkey server with appendfsync always."""
    path = programs.find_server("valkey")
    if not path:
        return bench.report.note("skipped, because Valkey is not installed")
    theirs = bench.fleet.start(programs.locate(path), SYNCED)
    bench.fill([theirs], KEYS)
    _compare_writes(bench, theirs)


@suite.section(Versus.FIXED)
def etcd(bench):
    """SET without a pipeline, against PUT at the leader of three etcd members."""
    if not shutil.which("etcd"):
        return bench.report.note("skipped, because etcd is not installed")
    driver = programs.etcd_driver()
    ours, theirs = bench.fleet.start(bench.ours, SYNCED), bench.fleet.start_etcd(programs.etcd())
    bench.report.set_peer(theirs.program)
    for label, load, _ in WRITES[:2]:
        def put(seed):
            command = [driver, *load.arguments(theirs, bench.options.seconds, seed)]
            return measure(theirs, partial(run_generator, command))

        bench.add_runs(f"{label} {load}", *bench.interleave(bench.side(ours, load), put))


@suite.section(Versus.REDIS)
def bank(bench):
    """Transfers between two accounts with WATCH and MULTI."""
    load = Load(workload="bank", extra=("--prefill",))
    bench.compare(f"c={load.clients}", _start(bench), load, goals={"throughput": at_least(0.55)})


def _compare_bullmq(bench, servers, goals=(None, None)):
    """Runs three workers and producers on the leader, and then one of each on every node."""
    for label, nodes, goal in zip(["on the leader", "all nodes"], [(0, 0, 0), (0, 1, 2)], goals):
        def start(server):
            backend = "postgres" if server.program.name == "postgres" else "redis"
            command = [*queues.NODE, queues.JOBS / "bullmq_loop.js", backend]
            return queues.start_producer(bench, [*command, *map(server.node_port, nodes)])

        rounds = [start(server) for server in servers]
        bench.compare_actions(f"BullMQ {label}", servers, rounds, {"throughput": at_least(goal)})
        # These workers would take the jobs of the next case.
        for client in bench.fleet.nodes[-len(rounds):]:
            client.stop(kill=True)


@suite.section(Versus.REDIS)
def bullmq(bench):
    """BullMQ with its default key names and three workers."""
    if queues.install(bench.report, "node", "npm"):
        _compare_bullmq(bench, _start(bench), (0.65, 0.4))


@suite.section(Versus.FIXED)
def postgresql(bench):
    """BullMQ, against its backend for PostgreSQL with two standbys and a quorum commit."""
    program = postgres.locate()
    if not program:
        return bench.report.note("skipped, because PostgreSQL is not installed")
    if queues.install(bench.report, "node", "npm"):
        bench.report.set_peer(program)
        with postgres.replicated(bench.fleet, program) as theirs:
            _compare_bullmq(bench, [bench.fleet.start(bench.ours, SYNCED), theirs])


@suite.section(Versus.REDIS)
def cloud(bench):
    """Writes, transfers and BullMQ with simulated slow syncs, and a simulated delay between the nodes."""
    servers = bench.pair(replace(SYNCED, round_trip_us=bench.options.round_trip, sync_us=bench.options.sync))
    bench.fill(servers, KEYS)
    for label, load, _ in [WRITES[0], ("SET", Load(clients=8, keys=KEYS), None), *WRITES[1:]]:
        bench.compare(f"{label} {load}", servers, load)
    bench.compare("bank", servers, Load(workload="bank", extra=("--prefill",)))
    if queues.install(bench.report, "node", "npm"):
        _compare_bullmq(bench, servers)


def _compare_queue(bench, command):
    servers = _start(bench)
    rounds = [queues.start_pair(bench, command, server.port, server.port) for server in servers]
    bench.compare_actions("on the leader", servers, rounds, QUEUE_GOALS)


@suite.section(Versus.REDIS)
def sidekiq(bench):
    """Sidekiq with ten threads and three queues, of which the first two are empty."""
    if queues.install(bench.report, "ruby", "sidekiq"):
        _compare_queue(bench, ["ruby", queues.JOBS / "sidekiq_client.rb"])


@suite.section(Versus.REDIS)
def celery(bench):
    """Celery tasks sent and executed, and their results read."""
    if queues.install(bench.report):
        _compare_queue(bench, [queues.PYTHON, queues.JOBS / "celery_client.py"])


@suite.section(Versus.REDIS)
def rq(bench):
    """RQ with one worker that does not fork."""
    if queues.install(bench.report):
        _compare_queue(bench, [queues.PYTHON, queues.JOBS / "rq_client.py"])
