"""Three nodes with default settings, beside Redis, Valkey, etcd, PostgreSQL and the floor.

Clients connect to the node that Sentinel names. All data is in TMPDIR, which should be on a real disk.
"""

import shutil
from dataclasses import replace
from functools import partial

from .. import postgres, programs, queues
from ..load import Load, measure, run_generator
from ..report import at_least
from ..servers import SPREAD, SYNCED
from ..suite import Suite, Versus, positive
from ..system import wait_until

KEYS = 100_000
WRITES = [
    ("SET", Load(clients=1, keys=KEYS)),
    ("SET", Load(clients=8, keys=KEYS)),
    ("SET", Load(clients=50, keys=KEYS)),
    ("SET", Load(clients=200, pipeline=16, keys=KEYS)),
    ("MSET", Load("multiput", multi=2, pipeline=16, keys=KEYS)),
]
WORKLOADS = [
    ("YCSB B", Load(workload="ycsb-b", keys=KEYS // 10, extra=("--prefill",))),
    ("bank", Load(workload="bank", extra=("--prefill",))),
]
QUEUE_GOALS = {"throughput": at_least(0.65)}

suite = Suite(rounds=3, seconds=2.0)
suite.option("--round-trip", type=int, default=1000, metavar="MICROSECONDS",
             help="between the nodes in section cloud; 0 for none")
suite.option("--sync", type=positive(int), default=2000, metavar="MICROSECONDS", help="of each sync in section cloud")


def _start(bench, topology=SYNCED):
    servers = bench.pair(topology)
    wait_until("Sentinel names the node that the clients use", lambda: servers[0].ask_sentinel() == 0)
    return servers


def _compare_all(bench, topology, goals):
    """Runs the writes, the workloads and BullMQ. `goals` has throughput ratios by case."""
    servers = _start(bench, topology)
    bench.fill(servers, KEYS)
    for label, load in [*WRITES, *WORKLOADS]:
        case = f"{label} {load}"
        bench.compare(case, servers, load, goals={"throughput": at_least(goals.get(case))})
    if queues.install(bench.report, "node", "npm"):
        _compare_bullmq(bench, servers, goals)


@suite.section(Versus.REDIS)
def local(bench):
    """Writes, reads, transfers and BullMQ on this machine's disk, against Redis with appendfsync always."""
    _compare_all(bench, SYNCED, {"SET c=50 P=1": 0.9, "BullMQ on the leader": 0.9})


@suite.section(Versus.REDIS)
def cloud(bench):
    """The same with simulated slow syncs, and a simulated delay between the nodes."""
    sync_us, round_trip_us = bench.options.sync, bench.options.round_trip
    bench.report.add_settings(f"sync_us={sync_us} round_trip_us={round_trip_us}")
    _compare_all(bench, replace(SYNCED, sync_us=sync_us, round_trip_us=round_trip_us),
                 {"SET c=8 P=1": 1.5, "SET c=50 P=1": 1.5, "BullMQ on the leader": 1.2})


@suite.section(Versus.REDIS)
def spread(bench):
    """MSET across 60 partitions, on this machine's disk."""
    label, load = WRITES[-1]
    bench.compare(f"{label} {load}", bench.pair(SPREAD), load)


def _compare_writes(bench, theirs):
    servers = [bench.fleet.start(bench.ours, SYNCED), theirs]
    bench.report.set_peer(theirs.program)
    bench.fill(servers[:1], KEYS)
    for label, load in WRITES[2:4]:
        bench.compare(f"{label} {load}", servers, load)


@suite.section(Versus.FIXED)
def floor(bench):
    """SET, against a program that only copies and syncs the requests."""
    _compare_writes(bench, bench.fleet.start_floor())


@suite.section(Versus.FIXED)
def valkey(bench):
    """SET, against one Valkey server with appendfsync always."""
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
    for label, load in WRITES[0], WRITES[2]:
        def put(seed):
            command = [driver, *load.arguments(theirs, bench.options.seconds, seed)]
            return measure(theirs, partial(run_generator, command))

        bench.add_runs(f"{label} {load}", *bench.interleave(bench.side(ours, load), put))


def _compare_bullmq(bench, servers, goals):
    """Runs three workers and producers on the leader, and then one of each on every node."""
    for case, nodes in [("BullMQ on the leader", (0, 0, 0)), ("BullMQ on all nodes", (0, 1, 2))]:
        def start(server):
            backend = "postgres" if server.program.name == "postgres" else "redis"
            command = [*queues.NODE, queues.JOBS / "bullmq_loop.js", backend]
            return queues.start_producer(bench, [*command, *map(server.node_port, nodes)])

        rounds = [start(server) for server in servers]
        bench.compare_actions(case, servers, rounds, {"throughput": at_least(goals.get(case))})
        # These workers would take the jobs of the next case.
        for client in bench.fleet.nodes[-len(rounds):]:
            client.stop(kill=True)


@suite.section(Versus.FIXED)
def postgresql(bench):
    """BullMQ, against its backend for PostgreSQL with two standbys and a quorum commit."""
    program = postgres.locate()
    if not program:
        return bench.report.note("skipped, because PostgreSQL is not installed")
    if queues.install(bench.report, "node", "npm"):
        bench.report.set_peer(program)
        with postgres.replicated(bench.fleet, program) as theirs:
            _compare_bullmq(bench, [bench.fleet.start(bench.ours, SYNCED), theirs], {})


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
