"""Moves of replicas: their rate beside Valkey's slot migration, and their effect on clients."""

import csv
import itertools
import json
import math
import statistics
import time
from dataclasses import replace
from pathlib import Path

from .. import plots, programs, resp
from ..load import Load
from ..report import Goal, at_least, at_most
from ..servers import SYNCED, Topology
from ..suite import Suite, Versus, positive
from ..system import REPOSITORY, Failure, wait_until

MIB = 1 << 20
MOVE_TIMEOUT = 1800  # seconds
KEY_SIZE = 16
SMALL_MIB = 16  # the data of the sections that do not depend on its size
_NODE_IDS = itertools.count(4)  # a cluster never reuses an id

suite = Suite(rounds=3, seconds=5.0)
suite.option("--mib", type=positive(int), default=2048, help="size of the keys and values in MiB")
suite.option("--partitions", type=positive(int), default=60, help="number of partitions")
suite.option("--valkey", default="valkey-server", metavar="PATH", help="Valkey 9 or later")
suite.option("--svg", type=Path, default=REPOSITORY / "bench/results/resize.svg", metavar="FILE",
             help="the chart of section clients")


def _join(fleet, server):
    """Starts another Quorate node, with a configuration file of its own."""
    number, ports = next(_NODE_IDS), fleet.reserve_ports(*server.nodes[0].ports)
    entry = json.dumps({"id": number, "host": "127.0.0.1", **ports})
    config = server.directory / f"node-{number}.yaml"
    config.write_text(server.config.read_text().replace("nodes: [", f"nodes: [{entry}, "))
    command = [server.program.path, "--role", "node", "--id", number, "--config", config,
               "--threads", 1, "--join", f"127.0.0.1:{server.nodes[0].ports['peer']}"]
    server.nodes.append(fleet.spawn("quorate", command, ports))
    server.nodes[-1].number = number


def _wait_for_moves(server):
    for node in server.nodes:
        node.wait_ready()
    server.admin("moves", "wait")


def _move_with_quorate(bench, keys, value_size):
    """Adds a second node, and returns the number of keys that moved and the seconds taken."""
    topology = Topology(nodes=1, replicas=1, partitions=bench.options.partitions,
                        extra="moves: { rate: 1TiB }")
    server = bench.fleet.start(bench.ours, topology)
    bench.fill([server], keys, value_size)
    start = time.monotonic()
    _join(bench.fleet, server)
    _wait_for_moves(server)
    seconds = time.monotonic() - start
    return sum(replica["items"] for replica in server.nodes[1].status()["replicas"]), seconds


def _move_with_valkey(bench, valkey, keys, value_size):
    """Like `_move_with_quorate`, for half of the slots. Both nodes sync their append-only files."""
    server = bench.fleet.new_server(valkey)
    for number in range(2):
        ports, directory = bench.fleet.reserve_ports("client", "peer"), server.directory / f"{number}"
        directory.mkdir()
        node = bench.fleet.spawn("valkey", [
            valkey.path, "--port", ports["client"], "--bind", "127.0.0.1", "--dir", directory,
            "--cluster-enabled", "yes", "--cluster-port", ports["peer"], "--save", "",
            "--appendonly", "yes", "--appendfsync", "always"], ports)
        node.wait_ready(lambda: resp.call(node.port, "PING"))
        server.nodes.append(node)
    source, target = server.nodes
    resp.call(source.port, "CLUSTER", "ADDSLOTSRANGE", 0, resp.SLOTS - 1)
    resp.call(source.port, "CLUSTER", "MEET", "127.0.0.1", target.port, target.ports["peer"])
    wait_until("the cluster is up", lambda: all(
        b"cluster_state:ok" in resp.call(node.port, "CLUSTER", "INFO") for node in server.nodes))
    bench.fill([server], keys, value_size)
    start = time.monotonic()
    resp.call(source.port, "CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", 0, resp.SLOTS // 2 - 1,
              "NODE", resp.call(target.port, "CLUSTER", "MYID"))
    wait_until("the slots have moved",
               lambda: len(resp.call(target.port, "CLUSTER", "SLOTS")) == 2, MOVE_TIMEOUT)
    return resp.call(target.port, "DBSIZE"), time.monotonic() - start


@suite.section(Versus.FIXED)
def rate(bench):
    """Half of the data moves from one idle node to a new one, without a rate limit."""
    valkey = programs.locate(bench.options.valkey)
    bench.report.set_peer(valkey)
    for value_size in (16 << 10, 64):
        size = KEY_SIZE + value_size
        keys = bench.options.mib * MIB // size

        def measure(move, *arguments):
            moved, seconds = move(bench, *arguments, keys, value_size)
            bench.fleet.stop_all()
            return moved * size / MIB / seconds

        rounds = [(measure(_move_with_quorate), measure(_move_with_valkey, valkey))
                  for _ in range(bench.options.rounds)]
        bench.report.add(f"{value_size:,} B values", "rate", "MiB/s", *zip(*rounds), at_least(1))


def _filled_cluster(bench, mib):
    """Returns three synced nodes with `mib` of data, and a load of GET and SET for them."""
    value_size = 1024
    server = bench.fleet.start(bench.ours, replace(SYNCED, partitions=bench.options.partitions))
    keys = mib * MIB // (KEY_SIZE + value_size)
    bench.fill([server], keys, value_size)
    return server, Load("get:50,set:50", keys=keys, value_size=value_size, all_nodes=True)


def grow(bench, server):
    """Adds three nodes, and waits until they have their replicas."""
    for _ in range(3):
        _join(bench.fleet, server)
    _wait_for_moves(server)


def _shrink(server):
    server.admin("decommission", *(node.number for node in server.nodes[3:]))
    del server.nodes[3:]


def _start_load(bench, server, load, rate):
    """Starts a load at a fixed rate. Returns a function that stops it and returns its seconds."""
    load = replace(load, pipeline=None, extra=("--rate", rate))
    command = [bench.generator.path, "--role", "bench", "--csv", "-",
               *load.arguments(server, 2 * MOVE_TIMEOUT, seed=2)]
    output = server.directory / "seconds.csv"
    with open(output, "w") as file:
        generator = bench.fleet.spawn("generator", command, stdout=file)

    def stop():
        if generator.process.poll() is not None:
            raise Failure(f"the load generator exited early:\n{generator.log_tail()}")
        generator.stop()
        return [{name: float(value) for name, value in row.items()}
                for row in csv.DictReader(output.read_text().splitlines())]

    return stop


def _failures(rows):
    return sum(row[name] for row in rows for name in ("errors", "unknown", "disconnects"))


@suite.section(Versus.FIXED)
def clients(bench):
    """GET and SET at half of the peak rate, while three nodes grow to six and shrink again."""
    options, (server, load) = bench.options, _filled_cluster(bench, bench.options.mib)
    founders = replace(server, nodes=list(server.nodes))
    # Six nodes that share one machine are slower than three, so the lower peak counts.
    peak = bench.generate(founders, load)["ops_per_second"]
    grow(bench, server)
    rate = round(min(peak, bench.generate(founders, load)["ops_per_second"]) / 2)
    _shrink(server)

    stop, start, times = _start_load(bench, founders, load, rate), time.monotonic(), {}
    for name, step in (("3 to 6 nodes", lambda: grow(bench, server)),
                       ("6 to 3 nodes", lambda: _shrink(server))):
        time.sleep(options.seconds)
        times[name] = time.monotonic() - start
        step()
        times[f"{name[5]} nodes"] = time.monotonic() - start
    time.sleep(options.seconds)
    rows = stop()

    growth, six, shrink, three = times.values()
    moving = rows[int(growth):math.ceil(six)] + rows[int(shrink):math.ceil(three)]
    at_rest = {3: rows[:int(growth)], 6: rows[math.ceil(six):int(shrink)]}
    case, add = f"{rate:,} op/s", bench.report.add
    for nodes, phase in at_rest.items():
        p99 = [[statistics.median(row["p99_us"] for row in one)] for one in (moving, phase)]
        add(case, f"p99 moving / {nodes} nodes at rest", "us", *p99, at_most(2))
    for name, phase in (("at rest", at_rest[3] + at_rest[6]), ("moving", moving)):
        add(case, f"longest wait {name}", "ms", [max(row["max_us"] for row in phase) / 1000])
    add(case, "errors", "requests", [_failures(rows)], goal=Goal("<=", 0))
    add(case, "3 to 6 nodes", "s", [six - growth])
    add(case, "6 to 3 nodes", "s", [three - shrink])
    panels = {"Operations per second": [row["ok"] for row in rows],
              "p99 latency in ms": [row["p99_us"] / 1000 for row in rows]}
    note = (f"{options.mib:,} MiB in three synced replicas of {options.partitions} partitions, at half "
            f"of the peak load. All processes share {bench.report.labels['cores']} cores.")
    marks = {name: times[name] for name in ("3 to 6 nodes", "6 to 3 nodes")} | {"done": three}
    options.svg.write_text(plots.curves("A cluster grows and shrinks under load", note, panels, marks))


@suite.section(Versus.FIXED)
def handover(bench):
    """Three nodes grow to six and shrink again with little data, so only the handovers delay clients."""
    server, load = _filled_cluster(bench, SMALL_MIB)
    stop = _start_load(bench, replace(server, nodes=list(server.nodes)), load, 1000)
    grow(bench, server)
    _shrink(server)
    rows, add = stop(), bench.report.add
    add("1,000 op/s", "longest wait", "ms", [max(row["max_us"] for row in rows) / 1000],
        goal=Goal("<=", 50))
    add("1,000 op/s", "errors", "requests", [_failures(rows)], goal=Goal("<=", 0))


@suite.section(Versus.FIXED)
def balance(bench):
    """Three nodes grow to fifteen, one at a time. Compares each node's keys with the mean."""
    server, _ = _filled_cluster(bench, SMALL_MIB)
    while len(server.nodes) < 15:
        _join(bench.fleet, server)
        _wait_for_moves(server)
        keys = [sum(one["items"] for one in node.status()["replicas"]) for node in server.nodes]
        deviation = max(abs(count / statistics.mean(keys) - 1) for count in keys)
        bench.report.add(f"{len(keys)} nodes", "largest deviation", "%", [100 * deviation],
                         goal=Goal("<=", 10))


@suite.section(Versus.FIXED)
def restart(bench):
    """Each of three nodes restarts in turn, while the next node's clients run at half of its peak."""
    (server, load), rows, seconds = _filled_cluster(bench, bench.options.mib), [], 0
    rate = round(bench.generate(server, replace(load, all_nodes=False))["ops_per_second"] / 2)
    for index, node in enumerate(server.nodes):
        stop = _start_load(bench, replace(server, nodes=[server.nodes[index - 1]]), load, rate)
        start = time.monotonic()
        node.stop()
        node.restart()
        wait_until("the cluster is healthy", lambda: _is_healthy(server), MOVE_TIMEOUT)
        seconds += time.monotonic() - start
        # The node takes its leaderships back after five seconds.
        time.sleep(max(8, bench.options.seconds))
        rows += stop()
    case, add = f"{rate:,} op/s", bench.report.add
    add(case, "three restarts", "s", [seconds], goal=Goal("<=", 60))
    add(case, "longest wait", "ms", [max(row["max_us"] for row in rows) / 1000], goal=Goal("<=", 200))
    add(case, "errors", "requests", [_failures(rows)], goal=Goal("<=", 0))


def _is_healthy(server):
    try:
        server.admin("status")
    except Failure:
        return False
    return True
