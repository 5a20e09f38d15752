"""The cost of replication and durability, and of commits across partitions.

All data is in TMPDIR, which should be on a real disk: a sync on tmpfs costs nothing.
"""

import time
from dataclasses import replace
from functools import partial

from ..load import Load
from ..report import at_least, at_most
from ..servers import SHARDED_IN_MEMORY, SPREAD, SYNCED, Topology
from ..suite import Suite, Versus, positive
from ..system import Failure

ONE_REPLICA = Topology(nodes=1, replicas=1)

suite = Suite(rounds=3, seconds=1.5, keys=100_000)
suite.option("--large-keys", type=positive(int), default=1_000_000,
             help="number of keys in sections restart and snapshot")
suite.option("--groups", type=positive(int), default=1000, help="Raft groups in section idle")
suite.option("--redis-benchmark", action="store_true", help="generate the load with redis-benchmark")


def _load(bench, clients, pipeline=1, **settings):
    return Load(clients=clients, pipeline=pipeline, keys=bench.options.keys, **settings)


def _compare(bench, label, topology, cases, baseline=None, **settings):
    """Starts and fills both sides, and compares them under each case's load.

    A case is (clients, pipeline, goals). Without a `baseline` topology, the baseline load is SET.
    """
    servers = bench.pair(topology, baseline)
    bench.fill(servers, bench.options.keys)
    for clients, pipeline, goals in cases:
        load = _load(bench, clients, pipeline, **settings)
        bench.compare(f"{label} {load}".strip(), servers, load,
                      None if baseline else _load(bench, clients, pipeline), goals)
    bench.fleet.stop_all()


def _goals(throughput=None, cpu=None):
    return {"throughput": at_least(throughput), "server CPU": at_most(cpu)}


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
def latency(bench):
    """MSET of 2 keys from one client; baseline: SET."""
    _compare(bench, "", SPREAD, [(1, 1, {"p50": at_most(1.3)})], mix="multiput", multi=2)


@suite.section(Versus.SELF)
def contention(bench):
    """MSET of 3 out of 8 keys, from 64 clients on all nodes."""
    load = Load("multiput", multi=3, keys=8, clients=64, all_nodes=True)
    sides = [bench.side(server, load) for server in bench.start(SPREAD)]
    bench.add_runs(str(load), *bench.interleave(*sides))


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


@suite.section(Versus.QUORATE)
def partitions(bench):
    """SET over 1, 3, 48 and 240 partitions; baseline: 60."""
    for count in (1, 3, 48, 240):
        goals = {"throughput": at_least(0.9)} if count == 240 else {}
        _compare(bench, f"{count} partitions", Topology(partitions=count),
                 [(200, 1, goals), (200, 16, goals)], baseline=SPREAD)
