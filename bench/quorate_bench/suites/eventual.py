"""Eventually consistent tables on three nodes: throughput, and the time to converge."""

from dataclasses import replace

from ..load import Load
from ..report import at_least, at_most
from ..resp import call
from ..servers import SHARDED_IN_MEMORY, Topology
from ..suite import Suite, Versus, positive
from ..system import wait_until

EVENTUAL = Topology(durability="interval", mode="eventual")
VALUE = "v" * 16
MISSED_WRITES = 100
WRITES_PER_SIDE = 10_000
TIMEOUT = 300  # seconds for replicas to converge

suite = Suite(rounds=5, seconds=2.0, pipelines="1,16", clients=50)
suite.option("--repair-keys", type=positive(int), default=1_000_000, help="keys in section repair")


def _compare(bench, servers, command, goals):
    for pipeline in bench.options.pipelines:
        requests = max(1, int((20_000 if pipeline == 1 else 100_000) * bench.options.seconds))
        load = Load(command=command, clients=bench.options.clients, pipeline=pipeline,
                    requests=requests)
        bench.compare(str(load), servers, load, goals=goals)


@suite.section(Versus.SELF)
def writes(bench):
    """SET acknowledged by one replica; baseline: by a majority, in a strong table."""
    _compare(bench, bench.pair(EVENTUAL, baseline=Topology(durability="interval")),
             f"SET key:{{100000}} {VALUE}", {"throughput": at_least(1.2), "p99": at_most(0.7)})


@suite.section(Versus.SELF)
def reads(bench):
    """GET from the local replica; baseline: an unreplicated table in memory."""
    servers = bench.pair(EVENTUAL, baseline=SHARDED_IN_MEMORY)
    for server in servers:
        bench.repeat(server, f"SET key:{{}} {VALUE}", 100_000)
    _compare(bench, servers, "GET key:{100000}", {"throughput": at_least(0.9)})


def _replica_pairs(nodes):
    """Returns the anti-entropy status of each replica on `nodes` with each of its peers."""
    return [pair for node in nodes for replica in node.status()["replicas"]
            for pair in replica.get("peer_replicas", [])]


def _sizes(server):
    return {call(node.port, "DBSIZE") for node in server.nodes}


def _wait_converged(server):
    wait_until("the replicas converge", lambda: len(_sizes(server)) == 1 and all(
        pair["queued_keys"] == 0 and pair.get("anti_entropy_age_ms") is not None
        for pair in _replica_pairs(server.nodes)), TIMEOUT)


@suite.section(Versus.QUORATE)
def repair(bench):
    """Anti-entropy after a replica missed 100 writes and the hints were lost."""
    keys = bench.options.repair_keys

    def measure(program):
        server = bench.fleet.start(program, EVENTUAL)
        *others, stale = server.nodes
        bench.repeat(server, f"SET key:{{}} {VALUE}", keys)
        _wait_converged(server)
        stale.stop()
        bench.repeat(server, "SET other:{} new", MISSED_WRITES)
        # The hinted handoff queues are in memory, so a restart discards them.
        for node in others:
            node.stop()
        for node in others:
            node.restart()
        before = sum(pair["keys_compared"] for pair in _replica_pairs(others))
        stale.restart()
        seconds = wait_until("the replica is repaired", lambda: len(_sizes(server)) == 1, TIMEOUT)
        _wait_converged(server)
        compared = sum(pair["keys_compared"] for pair in _replica_pairs(server.nodes)) - before
        return {"time": seconds, "keys compared": compared * 100 / keys}

    bench.add_each(f"{keys:,} keys", {"time": "s", "keys compared": "%"}, measure,
                   {"time": at_most(5), "keys compared": at_most(1)})


@suite.section(Versus.QUORATE)
def split(bench):
    """Time to converge after 10,000 writes on each side of a network partition."""
    def measure(program):
        # The two sides never run at the same time, which has the effect of a network partition.
        server = bench.fleet.start(program, EVENTUAL)
        *left, right = server.nodes
        right.stop()
        bench.repeat(server, "SET left:{} left", WRITES_PER_SIDE)
        for node in left:
            node.stop()
        right.restart()
        bench.repeat(replace(server, nodes=[right]), "SET right:{} right", WRITES_PER_SIDE)
        for node in left:
            node.restart()
        return {"time": wait_until("all nodes have all keys",
                                   lambda: _sizes(server) == {2 * WRITES_PER_SIDE}, TIMEOUT)}

    bench.add_each(f"{WRITES_PER_SIDE:,} writes per side", {"time": "s"}, measure,
                   {"time": at_most(5)})
