"""Partitions that split and merge, and one partition that holds all data."""

import re
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from .. import queues, resp
from ..load import Load
from ..report import at_least, at_most
from ..servers import SYNCED, Topology
from ..suite import Suite, Versus, positive
from ..system import wait_until
from .cores import usable_cores
from .resize import grow

TIMEOUT = 600  # seconds
# A low limit lets 200,000 keys stand for a large table.
SPREAD_KEYS = 200_000
SPREADING = "splits: { spread_above: 8MiB }\ntables: [{ index: 1, placement: queue }]"

suite = Suite(rounds=3, seconds=2.0)
suite.option("--large-keys", type=positive(int), default=12_000_000,
             help="keys in one partition, each of which takes about 180 bytes")


def _partitions(server):
    """Returns the partitions of the first table."""
    return re.findall(r"^  partition (\d+):", server.admin("partitions").split("\nTable")[0], re.M)


def _wait_until_spread(server):
    wait_until("the table splits", lambda: len(_partitions(server)) > 1, TIMEOUT)
    before = None
    while before != (before := _partitions(server)):
        time.sleep(12)  # a split needs two surveys
        server.admin("moves", "wait")


@suite.section(Versus.FIXED)
def placement(bench):
    """BullMQ in its own placement beside a spread table, on seven nodes; baseline: three nodes."""
    if not queues.install(bench.report, "node", "npm"):
        return
    servers = [bench.fleet.start(bench.ours, Topology(nodes=nodes, extra=SPREADING)) for nodes in (7, 3)]
    bench.fill(servers, SPREAD_KEYS)
    _wait_until_spread(servers[0])

    def start(server):
        leader = int(re.findall(r"led by node (\d+)", server.admin("partitions"))[-1])
        targets = [f"{server.node_port(leader - 1)}/1"] * 3
        return queues.start_producer(bench, [*queues.NODE, queues.JOBS / "bullmq_loop.js", "redis", *targets])

    bench.compare_actions("BullMQ", servers, list(map(start, servers)), {"server CPU": at_most(1.2)})


@suite.section(Versus.FIXED)
def growth(bench):
    """The largest deviation of a node's data from the mean, after three nodes have grown to nine."""
    server = bench.fleet.start(bench.ours, Topology(extra=SPREADING))
    bench.fill([server], SPREAD_KEYS)
    for _ in range(2):
        grow(bench, server)
        _wait_until_spread(server)
    sizes = [sum(one["bytes"] for one in node.status()["replicas"]) for node in server.nodes]
    deviation = max(abs(100 * size * len(sizes) / sum(sizes) - 100) for size in sizes)
    bench.report.add("3 to 9 nodes", "deviation", "%", [deviation], goal=at_most(10))


@suite.section(Versus.FIXED)
def ceiling(bench):
    """The cores that a node with 8 workers could use, after two minutes of uniform SETs.

    The trigger is lowered, because 24 workers cannot saturate their threads on a small machine.
    """
    server = bench.fleet.start(bench.ours, Topology(workers=8, extra="splits: { cpu_percent: 3 }"))
    load, end = Load(clients=192, pipeline=16, keys=100_000, all_nodes=True), time.monotonic() + 120
    ceilings = []
    while time.monotonic() < end:
        before = [node.thread_cpu() for node in server.nodes]
        bench.generate(server, load)
        ceilings.append(min(map(usable_cores, before, [node.thread_cpu() for node in server.nodes])))
    bench.report.add("at the start", "ceiling", "cores", ceilings[:bench.options.rounds])
    bench.report.add(f"with {len(_partitions(server))} partitions", "ceiling", "cores",
                     ceilings[-bench.options.rounds:], goal=at_least(7))


def _longest_write_ms(server, *command):
    """Returns the highest latency of consecutive writes while an `admin` command runs."""
    longest = 0
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(server.admin, *command)
        while not running.done():
            start = time.monotonic()
            resp.call(server.port, "SET", f"probe:{int(start * 1e6) % 16}", "v")
            longest = max(longest, time.monotonic() - start)
        running.result()
    server.admin("moves", "wait")
    return 1000 * longest


def _wait_for_snapshots(server):
    wait_until("the snapshots are complete",
               lambda: not any(file.suffix == ".part" for file in server.data_files()), TIMEOUT)


@suite.section(Versus.REDIS)
def large(bench):
    """A restart, a snapshot, a split and a merge of one partition with --large-keys."""
    keys, servers = bench.options.large_keys, bench.pair(SYNCED)
    server = servers[0]
    server.admin("partitions", "pause")
    bench.fill(servers, keys, 140)
    _wait_for_snapshots(server)

    def restart(node):
        node.stop(kill=True)
        start = time.monotonic()
        node.restart()
        # A node of Quorate can forward reads before its own replica is up to date.
        if "http" in node.ports:
            node.wait_ready(lambda: node.http("/readyz"))
        return [time.monotonic() - start]

    bench.report.add("restart", "time", "s", *[restart(one.nodes[-1]) for one in servers], at_most(1))
    servers[1].nodes[0].stop(kill=True)
    load = Load("get:50,set:50", keys=keys, value_size=140)
    measure = bench.side(server, replace(load, pipeline=None, extra=("--rate", 5_000)))
    at_rest, = bench.interleave(measure)
    server.admin("snapshot")
    bench.add_runs("snapshot / at rest", *bench.interleave(measure), at_rest, goals={"p99": at_most(2)})
    _wait_for_snapshots(server)
    for change in ("split", "merge"):
        pause = _longest_write_ms(server, "partitions", change, *_partitions(server))
        bench.report.add(change, "longest write", "ms", [pause], goal=at_most(50))
