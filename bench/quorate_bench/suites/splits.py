"""Partitions that split and merge, and one partition that holds all data."""

import contextlib
import itertools
import random
import re
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path

from .. import queues, resp
from ..load import Load
from ..report import at_least, at_most
from ..servers import SYNCED, Topology
from ..suite import Suite, Versus, positive
from ..system import Failure, output_of, wait_until
from .cores import usable_cores
from .resize import grow

TIMEOUT = 600  # seconds
VALUE_BYTES = 140  # in section large
# A low limit lets 200,000 keys stand for a large table.
SPREAD_KEYS = 200_000
SPREADING = "splits: { spread_above: 8MiB }\ntables: [{ index: 1, placement: queue }]"

suite = Suite(rounds=3, seconds=2.0)
suite.option("--large-keys", type=positive(int), default=12_000_000,
             help="keys in one partition, each of which takes about 180 bytes")
suite.option("--cut", action="store_true", help="also cut the network in section failover, with iptables")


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


def _write_gap_ms(port, key):
    """Writes a key for three seconds, and returns the longest time without an acknowledgement."""
    times = [time.monotonic()]
    with resp.Client(port) as client:
        while times[-1] < times[0] + 3:
            time.sleep(0.005)
            with contextlib.suppress(Failure):
                client.call("SET", key, "v")
                times.append(time.monotonic())
    return 1000 * max(later - earlier for earlier, later in zip(times, times[1:]))


def _cut(node, repairs):
    """Drops the packets of a node's sockets, until the ExitStack `repairs` closes."""
    sockets = [line for line in output_of(["ss", "-tanpH"]).splitlines() if f"pid={node.process.pid}," in line]
    ports = ",".join({line.split()[3].rpartition(":")[2] for line in sockets})
    rule = ["INPUT", "-i", "lo", "-p", "tcp", "-m", "multiport", "--ports", ports, "-j", "DROP"]
    output_of(["iptables", "-I", *rule])
    repairs.callback(output_of, ["iptables", "-D", *rule])


@suite.section(Versus.QUORATE)
def failover(bench):
    """The longest gap in the writes of 16 clients on nodes 2 and 3, when node 1 fails."""
    faults = {"kill": lambda node, _: node.process.kill(),
              "hang": lambda node, _: node.process.send_signal(signal.SIGSTOP)}
    faults |= {"cut": _cut} if bench.options.cut else {}
    for name, inject in faults.items():
        def measure(program, seed):
            server = bench.fleet.start(program, SYNCED)
            with contextlib.ExitStack() as repairs, ThreadPoolExecutor(16) as pool:
                gaps = [pool.submit(_write_gap_ms, server.node_port(1 + n % 2), resp.key(n)) for n in range(16)]
                time.sleep(1 + random.Random(seed).random() / 2)  # at any phase of the heartbeats
                inject(server.nodes[0], repairs)
            bench.fleet.stop_all()
            return max(gap.result() for gap in gaps)

        sides = bench.interleave(*(partial(measure, program) for program in bench.programs))
        bench.report.add(name, "longest gap", "ms", *sides)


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
    return 1000 * longest


def _is_writing_snapshots(server):
    return any(file.suffix == ".part" for file in server.data_files())


def _wait_for_snapshots(server):
    """Waits until no snapshot has been written or deleted for ten seconds.

    A virtual disk can stall for a while after a large deletion, which would flatter the next ratio.
    """
    quiet_since = time.monotonic()

    def is_quiet():
        nonlocal quiet_since
        if _is_writing_snapshots(server):
            quiet_since = time.monotonic()
        return time.monotonic() > quiet_since + 10

    wait_until("the snapshots are complete", is_quiet, TIMEOUT)


def _restart(node):
    """Kills a node, and returns the seconds until it has all keys again."""
    node.stop(kill=True)
    start = time.monotonic()
    node.restart()
    # A node of Quorate can forward reads before its own replica is up to date.
    if "http" in node.ports:
        node.wait_ready(lambda: node.http("/readyz"))
    return time.monotonic() - start


def _measure_changes(bench, server):
    """Splits and merges the partition in each round. A merge ends with a snapshot of all keys."""
    load = Load("get:50,set:50", keys=bench.options.large_keys, value_size=VALUE_BYTES)
    measure = bench.side(server, replace(load, pipeline=None, extra=("--rate", 5_000)))
    pauses, during, at_rest = {"split": [], "merge": []}, [], []
    for _ in range(bench.options.rounds):
        for change, times in pauses.items():
            times.append(_longest_write_ms(server, "partitions", change, *_partitions(server)))
            if change == "merge":
                during += bench.interleave(measure)[0]
                if not _is_writing_snapshots(server):
                    raise Failure("the snapshot ended before the measurement: raise --large-keys")
            server.admin("moves", "wait")
            _wait_for_snapshots(server)
        at_rest += bench.interleave(measure)[0]
    for change, times in pauses.items():
        bench.report.add(change, "longest write", "ms", times, goal=at_most(50))
    bench.add_runs("snapshot / at rest", during, at_rest, goals={"p99": at_most(2)})


def _measure_memory(bench, server):
    """Overwrites keys at full speed during a snapshot. A node misses the writes, and then loads that snapshot."""
    writer, _, lagging = server.nodes
    at_rest = [node.resident() / 2**20 for node in (writer, lagging)]
    lagging.stop()
    Path(f"/proc/{writer.process.pid}/clear_refs").write_text("5")  # resets the peak
    load = Load(pipeline=64, keys=bench.options.large_keys, value_size=VALUE_BYTES)
    seeds = itertools.count()
    for _ in range(5):
        bench.generate(server, load, next(seeds))
    for node in server.nodes[:2]:
        resp.call(node.port, "CLUSTER", "SNAPSHOT")
    wait_until("the snapshots begin", lambda: _is_writing_snapshots(server))
    files = [file for file in server.data_files() if file.suffix == ".part"]
    while any(file.exists() for file in files):
        bench.generate(server, load, next(seeds))
    _restart(lagging)
    wait_until("the node installs a snapshot", lambda: "installed snapshot" in lagging.log.read_text(), TIMEOUT)
    for case, node, before in zip(("snapshot under load", "repair"), (writer, lagging), at_rest):
        bench.report.add(case, "peak / at rest", "MiB", [node.proc_field("status", "VmHWM") / 1024], [before])


@suite.section(Versus.REDIS)
def large(bench):
    """A restart, splits, merges, snapshots and a repair of one partition with --large-keys."""
    ours, theirs = servers = bench.pair(SYNCED)
    ours.admin("partitions", "pause")
    bench.fill(servers, bench.options.large_keys, VALUE_BYTES)
    _wait_for_snapshots(ours)
    bench.report.add("restart", "time", "s", *[[_restart(one.nodes[-1])] for one in servers], at_most(1))
    theirs.nodes[0].stop(kill=True)
    _measure_changes(bench, ours)
    _measure_memory(bench, ours)
