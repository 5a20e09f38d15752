"""Moves of replicas: their rate beside Valkey's slot migration, and their effect on clients."""

import csv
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
from ..system import REPOSITORY, Failure, output_of, wait_until

MIB = 1 << 20
MOVE_TIMEOUT = 1800  # seconds
KEY_SIZE = 16

suite = Suite(rounds=3, seconds=5.0)
suite.option("--mib", type=positive(int), default=2048, help="size of the keys and values in MiB")
suite.option("--valkey", default="valkey-server", metavar="PATH", help="Valkey 9 or later")
suite.option("--svg", type=Path, default=REPOSITORY / "bench/results/resize.svg", metavar="FILE",
             help="the chart of section clients")


def _admin(server, *arguments):
    output_of([server.program.path, "--role", "admin", "--config", server.config, *arguments])


def _join(fleet, server):
    """Starts another Quorate node, with a configuration file of its own."""
    number, ports = len(server.nodes) + 1, fleet.reserve_ports("client", "peer", "http")
    entry = json.dumps({"id": number, "host": "127.0.0.1", **ports})
    config = server.directory / f"node-{number}.yaml"
    config.write_text(server.config.read_text().replace("nodes: [", f"nodes: [{entry}, "))
    command = [server.program.path, "--role", "node", "--id", number, "--config", config,
               "--threads", 1, "--join", f"127.0.0.1:{server.nodes[0].ports['peer']}"]
    server.nodes.append(fleet.spawn("quorate", command, ports))


def _wait_for_moves(server):
    for node in server.nodes:
        node.wait_ready()
    _admin(server, "moves", "wait")


def _move_with_quorate(bench, keys, value_size):
    """Adds a second node, and returns the number of keys that moved and the seconds taken."""
    topology = Topology(nodes=1, replicas=1, extra="moves: { rate: 1TiB }")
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


@suite.section(Versus.FIXED)
def clients(bench):
    """GET and SET at half of the peak rate, while three nodes grow to six and shrink again."""
    options, value_size = bench.options, 1024
    server = bench.fleet.start(bench.ours, SYNCED)
    keys = options.mib * MIB // (KEY_SIZE + value_size)
    bench.fill([server], keys, value_size)
    load = Load("get:50,set:50", keys=keys, value_size=value_size, all_nodes=True)
    peak = bench.generate(server, load)["ops_per_second"]
    load = replace(load, pipeline=None, extra=("--rate", round(peak / 2)))

    command = [bench.generator.path, "--role", "bench", "--csv", "-",
               *load.arguments(server, 2 * MOVE_TIMEOUT, seed=2)]
    output = server.directory / "seconds.csv"
    with open(output, "w") as file:
        generator = bench.fleet.spawn("generator", command, stdout=file)
    start = time.monotonic()
    time.sleep(options.seconds)
    times = {"3 to 6 nodes": time.monotonic() - start}
    for _ in range(3):
        _join(bench.fleet, server)
    _wait_for_moves(server)
    times["6 to 3 nodes"] = time.monotonic() - start
    _admin(server, "decommission", 4, 5, 6)
    times["done"] = time.monotonic() - start
    time.sleep(options.seconds)
    if generator.process.poll() is not None:
        raise Failure(f"the load generator exited early:\n{generator.log_tail()}")
    generator.stop()

    rows = [{name: float(value) for name, value in row.items()}
            for row in csv.DictReader(output.read_text().splitlines())]
    first, middle, last = times.values()
    at_rest, moving = rows[:int(first)], rows[int(first):math.ceil(last)]
    p99 = [[statistics.median(row["p99_us"] for row in phase)] for phase in (moving, at_rest)]
    case, add = f"{round(peak / 2):,} op/s", bench.report.add
    add(case, "p99 moving / at rest", "us", *p99, at_most(2))
    for name, phase in (("at rest", at_rest), ("moving", moving)):
        add(case, f"longest wait {name}", "ms", [max(row["max_us"] for row in phase) / 1000])
    failures = sum(row[name] for row in rows for name in ("errors", "unknown", "disconnects"))
    add(case, "errors", "requests", [failures], goal=Goal("<=", 0))
    add(case, "3 to 6 nodes", "s", [middle - first])
    add(case, "6 to 3 nodes", "s", [last - middle])
    panels = {"Operations per second": [row["ok"] for row in rows],
              "p99 latency in ms": [row["p99_us"] / 1000 for row in rows]}
    note = (f"{options.mib:,} MiB in three synced replicas, at half of the peak load. All processes "
            f"share {bench.report.conditions['cores']} cores.")
    options.svg.write_text(plots.curves("A cluster grows and shrinks under load", note, panels, times))
