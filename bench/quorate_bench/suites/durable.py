"""The cost of replication and durability, against Redis and etcd.

All data is in TMPDIR, which should be on a real disk: a sync on tmpfs costs nothing.
"""

import contextlib
import re
import shutil
import time
from dataclasses import replace
from functools import partial

from .. import perf, programs
from ..load import Load, measure, run_generator
from ..report import at_least, at_most
from ..servers import SHARDED_IN_MEMORY, SPREAD, SYNCED, Topology
from ..suite import Suite, Versus, positive
from ..system import Failure, output_of

ONE_REPLICA = Topology(nodes=1, replicas=1)

suite = Suite(rounds=3, seconds=1.5, keys=100_000)
suite.option("--large-keys", type=positive(int), default=1_000_000,
             help="number of keys in sections restart and snapshot")
suite.option("--groups", type=positive(int), default=1000, help="Raft groups in section idle")
suite.option("--redis-benchmark", action="store_true", help="generate the load with redis-benchmark")


def _load(bench, clients, pipeline=1, **settings):
    return Load(clients=clients, pipeline=pipeline, keys=bench.options.keys, **settings)


def _compare(bench, label, topology, cases, baseline=None, prepare=None, **settings):
    """Starts and fills both sides, and compares them under each case's load.

    A case is (clients, pipeline, goals). Without a `baseline` topology, the baseline load is SET.
    """
    servers = bench.pair(topology, baseline)
    for server in servers[:len(bench.programs)] if prepare else ():
        prepare(server)
    bench.fill(servers, bench.options.keys)
    for clients, pipeline, goals in cases:
        load = _load(bench, clients, pipeline, **settings)
        bench.compare(f"{label} {load}".strip(), servers, load,
                      None if baseline else _load(bench, clients, pipeline), goals)
    bench.fleet.stop_all()


def _goals(throughput=None, cpu=None):
    return {"throughput": at_least(throughput), "server CPU": at_most(cpu)}


@suite.section(Versus.REDIS)
def writes(bench):
    """Synced SET, against one Redis server with appendfsync always."""
    for label, topology, goals in [
        ("one leader", SYNCED, [_goals(0.7, 2.4), _goals(1.2, 1.1), _goals(0.85, 1.3)]),
        ("leaders spread", SPREAD, [_goals(0.75), _goals(0.9), _goals(0.75)]),
        ("one replica", ONE_REPLICA, [_goals(1.1), _goals(2.5), _goals(1.1)]),
    ]:
        _compare(bench, label, topology, zip((50, 200, 500), (1, 16, 1), goals))


@suite.section(Versus.REDIS)
def interval(bench):
    """SET acknowledged from the memory of two nodes, against Redis with a replica and WAIT."""
    _compare(bench, "one leader", replace(SYNCED, durability="interval"),
             [(50, 1, _goals(1.5)), (200, 16, _goals(1.8))])
    _compare(bench, "leaders spread", replace(SPREAD, durability="interval"), [(50, 1, {}), (200, 16, {})])


@suite.section(Versus.SELF)
def reads(bench):
    """GET under the leader's lease; baseline: an unreplicated table in memory."""
    _compare(bench, "", SYNCED, [(50, 1, _goals(0.9)), (200, 16, _goals(0.9))],
             baseline=replace(SHARDED_IN_MEMORY, partitions=1), mix="get")


@suite.section(Versus.SELF)
def mset(bench):
    """MSET of 2 and of 3 keys over all partitions; baseline: SET."""
    for keys, single, pipelined in [(2, _goals(0.7), _goals(0.4, 3.0)),
                                    (3, _goals(0.6), _goals(0.3, 4.5))]:
        _compare(bench, f"{keys} keys", SPREAD, [(50, 1, single), (50, 16, pipelined)],
                 mix="multiput", multi=keys)


@suite.section(Versus.SELF)
def multi(bench):
    """MULTI of 2 SETs and 1 GET; baseline: SET."""
    key, value = f"key:{{{bench.options.keys}}}", "v" * Load.value_size
    _compare(bench, "", SPREAD, [(50, 1, _goals(0.6)), (50, 16, _goals(0.3))],
             command=f"MULTI ; SET {key} {value} ; SET {key} {value} ; GET {key} ; EXEC")


@suite.section(Versus.QUORATE)
def mset_local(bench):
    """MSET of 2 keys when the clients' node leads all partitions; baseline: SET."""
    _compare(bench, "", SPREAD, [(50, 1, _goals(0.85)), (50, 16, _goals(0.5, 2.0))],
             prepare=lambda server: server.move_leaders(SPREAD.partitions, 0),
             mix="multiput", multi=2)


@suite.section(Versus.QUORATE)
def mset_3_groups(bench):
    """MSET of 2 keys with one partition per node; baseline: SET."""
    _compare(bench, "", Topology(partitions=3), [(50, 1, {}), (50, 16, {})], mix="multiput", multi=2)


@suite.section(Versus.SELF)
def latency(bench):
    """MSET of 2 keys from one client; baseline: SET."""
    _compare(bench, "", SPREAD, [(1, 1, {"p50": at_most(1.3)})], mix="multiput", multi=2)


@suite.section(Versus.SELF)
def contention(bench):
    """MSET of 3 out of 8 keys, from 64 clients on all nodes."""
    load = Load("multiput", multi=3, keys=8, clients=64, all_nodes=True)
    sides = [bench.side(server, load) for server in bench.start(SPREAD)]
    bench.add_runs(str(load), *bench.interleave(*sides))


@suite.section(Versus.FIXED)
def etcd(bench):
    """Synced SET from 1,000 clients, against PUT on three members of etcd."""
    if not shutil.which("etcd"):
        return bench.report.note("skipped, because etcd is not installed")
    options, program, driver = bench.options, programs.etcd(), programs.etcd_driver()
    bench.report.set_peer(program)
    for key_size, value_size, goals in [(16, 64, _goals(12, 0.08)), (256, 1024, _goals(8, 0.12))]:
        load = _load(bench, 1000, key_size=key_size, value_size=value_size)
        ours = [bench.side(bench.fleet.start(bench.ours, one), load) for one in (SYNCED, SPREAD)]
        server = bench.fleet.start_etcd(program)
        one_leader, spread, theirs = bench.interleave(*ours, lambda seed: measure(server, partial(
            run_generator, [driver, *load.arguments(server, options.seconds, seed)])))
        bench.add_runs(f"one leader {key_size}+{value_size} B", one_leader, theirs, goals=goals)
        bench.add_runs(f"leaders spread {key_size}+{value_size} B", spread, theirs)
        bench.fleet.stop_all()


@suite.section(Versus.REDIS)
def restart(bench):
    """Time from a restart after SIGKILL to the first reply, against Redis with its AOF."""
    everysec = replace(ONE_REPLICA, durability="interval")
    servers = [bench.fleet.start(program, ONE_REPLICA if program.is_quorate else everysec)
               for program in bench.programs]
    bench.fill(servers, bench.options.large_keys)

    def kill_and_restart(node, _seed):
        node.stop(kill=True)
        return node.restart()

    case = f"{bench.options.large_keys:,} keys"
    times = bench.interleave(*[partial(kill_and_restart, server.nodes[0]) for server in servers])
    bench.report.add(case, "time", "s", *times, goal=at_most(1.0))
    bench.report.add(case, "disk space", "MiB",
                     *[[sum(server.data_files().values()) / 2**20] for server in servers])


@suite.section(Versus.QUORATE)
def snapshot(bench):
    """SET while every node writes snapshots; baseline: while none does."""
    manual = Topology(extra="replication: { segment: 8MiB, snapshot_after: 8GiB }")
    ours, theirs = bench.pair(manual, baseline=manual)
    bench.fill([ours, theirs], bench.options.large_keys)
    load = _load(bench, 50)

    def snapshots(server):
        paths = (str(file.relative_to(server.directory)) for file in server.data_files())
        return {path for path in paths if "snapshot" in path and "/log/" not in path}

    def while_snapshotting(server, seed):
        before = snapshots(server)
        admin = bench.fleet.spawn("admin", [server.program.path, "--role", "admin", "snapshot",
                                            "--config", server.config])
        run = bench.side(server, load)(seed)
        if admin.process.wait() != 0:
            raise Failure(f"the snapshot request failed:\n{admin.log_tail()}")
        return run | {"snapshots": len(snapshots(server) - before)}

    other = partial(while_snapshotting, theirs) if bench.peer else bench.side(theirs, load)
    sides = bench.interleave(partial(while_snapshotting, ours), other)
    if sum(run["snapshots"] for run in sides[0]) < bench.options.rounds:
        return bench.report.note("skipped, because too few snapshots finished: increase --seconds")
    bench.add_runs(str(load), *sides, goals={"p99": at_most(2.0)})
    bench.report.add_rounds(str(load), {"snapshots": "per run"}, *sides[:len(bench.programs)])


@suite.section(Versus.QUORATE)
def idle(bench):
    """CPU use of a node with --groups idle Raft groups."""
    def percent_of_a_core(server, _seed):
        before, start = server.cpu(), time.monotonic()
        time.sleep(bench.options.seconds)
        return (server.cpu() - before) / 1e7 / (time.monotonic() - start) / len(server.nodes)

    servers = bench.start(Topology(partitions=bench.options.groups))
    sides = bench.interleave(*[partial(percent_of_a_core, server) for server in servers])
    bench.report.add(f"{bench.options.groups:,} groups", "CPU per node", "% of a core", *sides,
                     goal=at_most(0.5))


def _bytes_between_nodes(server):
    """Returns the bytes sent on the cluster's peer connections, according to the kernel."""
    ports = " or ".join(f"{end} = :{node.ports['peer']}"
                        for node in server.nodes for end in ("sport", "dport"))
    sockets = output_of(["ss", "-tinH", "state", "established", f"( {ports} )"], 60)
    return sum(map(int, re.findall(r"bytes_sent:(\d+)", sockets)))


@suite.section(Versus.QUORATE)
def group_commit(bench):
    """Syncs, log bytes and network bytes per SET as the number of clients grows."""
    units = {"syncs": "per write and node", "log bytes": "per value byte and node",
             "network bytes": "per write"}

    def counters(server):
        nodes = [node.status()["metrics"] for node in server.nodes]
        syncs, log = (sum(node[name] for node in nodes) / 3 for name in ("log_syncs", "log_bytes"))
        return syncs, log / Load.value_size, _bytes_between_nodes(server)

    def per_write(server, load, seed):
        before = counters(server)
        count = bench.generate(server, load, seed)["ops"]
        return {name: (end - start) / count
                for name, start, end in zip(units, before, counters(server))}

    servers = bench.start(SYNCED)
    bench.fill(servers, bench.options.keys)
    for shape in [(1, 1), (10, 1), (50, 1), (200, 1), (1000, 1), (200, 16)]:
        load = _load(bench, *shape)
        sides = bench.interleave(*[partial(per_write, server, load) for server in servers])
        bench.report.add_rounds(str(load), units, *sides)


@suite.section(Versus.REDIS)
def costs(bench):
    """System calls, context switches, packets and syncs per 100 synced SETs, on each node."""
    if not perf.is_usable():
        return bench.report.note("skipped, because perf is missing or may not count system calls")

    def per_node(server, load, seed):
        with contextlib.ExitStack() as stack:
            counts = [stack.enter_context(perf.counting(node.process.pid)) for node in server.nodes]
            writes = bench.generate(server, load, seed)["ops"]
        return [{name: 100 * count / writes for name, count in one.items()} for one in counts]

    def total(nodes):
        return {name: sum(node[name] for node in nodes) for name in perf.EVENTS}

    units = dict.fromkeys(perf.EVENTS, "per 100 writes")
    servers = bench.pair(SPREAD)
    bench.fill(servers, bench.options.keys)
    for shape in [(50, 1), (200, 16)]:
        load = _load(bench, *shape)
        sides = bench.interleave(*[partial(per_node, server, load) for server in servers])
        bench.report.add_rounds(str(load), units, *[list(map(total, side)) for side in sides])
        for number, rounds in enumerate(zip(*sides[0]), 1):
            bench.report.add_rounds(f"{load} node={number}", units, rounds)


@suite.section(Versus.QUORATE)
def partitions(bench):
    """SET over 1, 3, 48 and 240 partitions; baseline: 60."""
    for count in (1, 3, 48, 240):
        goals = {"throughput": at_least(0.9)} if count == 240 else {}
        _compare(bench, f"{count} partitions", Topology(partitions=count),
                 [(200, 1, goals), (200, 16, goals)], baseline=SPREAD)
