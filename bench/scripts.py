#!/usr/bin/env python3
"""Scripts, and the job queues that live on them: ratios from interleaved runs.

How ratios are made and what they are worth is told in bench/README.md.

Sections (--only):
  memory    EVALSHA of INCR and EXPIRE on one key, one node in memory / redis-server
  overhead  CPU of a script that does nothing, less that of an EXISTS
  synced    the script of `memory` on three synced nodes / MULTI with the same commands
  spread    the same over keys of three partitions
  bullmq    jobs added and processed / redis-server, synced and in memory
  celery    tasks sent, run and their results read / redis-server, synced and in memory
"""

import argparse
import binascii
import itertools
import os
import random
import selectors
import shutil
import socket
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

from durable import DurableFleet, Report, asked, in_turn, measured, run_sections
from peers import GRACE, NODES, Failure, Server, called, names
from values import encoded

HERE = Path(__file__).resolve().parent
INSTALLED = Path(os.environ.get("CARGO_TARGET_DIR", "target")).resolve() / "frameworks"
SCRIPT = """
local count
for _, key in ipairs(KEYS) do
  count = redis.call('INCR', key)
  redis.call('EXPIRE', key, ARGV[1])
end
return count
"""
TTL = "3600"

GOALS = {
    ("memory", "P=1", "throughput"): ("least", 0.9),
    ("memory", "P=16", "throughput"): ("least", 1.2),
    ("overhead", "quorate", "CPU a call"): ("most", 2.0),
}
for _case in ("P=1", "P=16"):
    GOALS["synced", _case, "throughput"] = ("least", 0.8)
    GOALS["spread", _case, "throughput"] = ("least", 0.6)
for _section in ("bullmq bull", "bullmq {bull}", "celery"):
    GOALS[_section, "synced", "throughput"] = ("least", 0.7)
    GOALS[_section, "memory", "throughput"] = ("least", 1.0)


# ------------------------------------------------------------------------------------ measurements


def loaded(server, script):
    """Loads a script, and returns its digest."""
    reply = asked(server.port, encoded("SCRIPT", "LOAD", script)).decode()
    if not reply.startswith("$40"):
        raise Failure(f"{server.name} answered SCRIPT LOAD with {reply.strip()}")
    return reply.split()[1]


def generated(options, server, command, pipeline, seed):
    words = [options.quorate, "--role", "bench", "--json", "--port", str(server.port)]
    words += ["--command", command, "--pipeline", str(pipeline), "--clients", str(options.clients)]
    words += ["--duration", f"{int(options.seconds * 1000)}ms", "--seed", str(seed)]
    return measured(options, server, words)


def compare(options, report, section, case, *sides):
    """A side is a server, and a function that puts a load on it and counts the operations."""

    def run(server, load, _seed):
        before, began = server.cpu(), time.monotonic()
        operations = load()
        return operations / (time.monotonic() - began), (server.cpu() - before) / operations

    runs = in_turn(options, *[partial(run, *side) for side in sides])
    for n, (metric, unit) in enumerate([("throughput", "op/s"), ("server CPU", "ns/op")]):
        report.add(section, case, metric, *[[one[n] for one in side] for side in runs], unit)


def closed_loop(options, server, requests, lines, pipeline):
    """Asks as the generator does, for chosen keys. The replies to a request have `lines` lines."""
    requests, operations, awaited = itertools.cycle(requests), 0, {}

    def send(client):
        client.sendall(b"".join(itertools.islice(requests, pipeline)))
        awaited[client] = lines * pipeline

    with selectors.DefaultSelector() as selector:
        for _ in range(options.clients):
            client = socket.create_connection(("127.0.0.1", server.port))
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            selector.register(client, selectors.EVENT_READ)
            send(client)
        end = time.monotonic() + options.seconds
        while selector.get_map():
            ready = selector.select(GRACE)
            if not ready:
                raise Failure(f"{server.name} does not answer")
            for key, _ in ready:
                client = key.fileobj
                replies = client.recv(65536)
                if not replies or b"-" in replies:
                    raise Failure(f"{server.name} answered {replies[replies.find(b'-'):][:200]}")
                awaited[client] -= replies.count(b"\n")
                if awaited[client]:
                    continue
                operations += pipeline
                if time.monotonic() < end:
                    send(client)
                else:
                    selector.unregister(client)
                    client.close()
    return operations


def beside_multi(options, report, section, groups):
    """The script beside MULTI, each on one group of keys after the other."""

    def transaction(keys):
        commands = b"".join(encoded("INCR", key) + encoded("EXPIRE", key, TTL) for key in keys)
        return encoded("MULTI") + commands + encoded("EXEC")

    width = len(groups[0])
    with DurableFleet(options) as fleet:
        cluster = fleet.quorate_cluster("three nodes")
        digest = loaded(cluster, SCRIPT)
        scripts = [encoded("EVALSHA", digest, str(width), *keys, TTL) for keys in groups]
        transactions = [transaction(keys) for keys in groups]
        for pipeline in (1, 16):
            load = partial(closed_loop, options, cluster, pipeline=pipeline)
            # OK and the length of EXEC's reply; QUEUED and a result for each command.
            compare(options, report, section, f"P={pipeline}", (cluster, partial(load, scripts, 1)),
                    (cluster, partial(load, transactions, 2 + 4 * width)))


def jobs(options, report, section, command):
    """A job queue's producer and worker. On three nodes they ask different ones."""
    called([str(HERE.parent / "tests/install.sh"), "frameworks"], options.limit)
    os.environ["NODE_PATH"] = str(INSTALLED / "node_modules")

    def side(fleet, server):
        far = server.port + (len(server.processes) > 1)
        fleet.start(Server("worker", far), [*command, "worker", str(far)], f"worker-{far}")
        producer = subprocess.Popen([*command, "producer", str(server.port)], text=True,
                                    stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        fleet.processes.insert(0, producer)

        def load():
            print(options.seconds, file=producer.stdin, flush=True)
            done = producer.stdout.readline()
            if not done:
                raise Failure(f"the producer at {server.name} has ended")
            return int(done)

        return server, load

    for case in options.shapes:
        with DurableFleet(options) as fleet:
            if case == "synced":
                servers = fleet.quorate_cluster("three nodes"), fleet.redis_durable("always")
            else:
                servers = fleet.quorate(), fleet.redis()
            compare(options, report, section, case, *[side(fleet, server) for server in servers])


# ---------------------------------------------------------------------------------------- sections


def memory(options, report):
    report.title("EVALSHA of INCR and EXPIRE: one node in memory / redis-server")
    with DurableFleet(options) as fleet:
        servers = fleet.quorate(), fleet.redis()
        for server in servers:
            digest = loaded(server, SCRIPT)
        command = f"EVALSHA {digest} 1 key:{{{options.keys}}} {TTL}"
        for pipeline in (1, 16):
            sides = [partial(generated, options, server, command, pipeline) for server in servers]
            report.runs("memory", f"P={pipeline}", *in_turn(options, *sides))


def overhead(options, report):
    report.title("EVALSHA of 'return 1' less EXISTS, both with one key; P=16")
    key = f"key:{{{options.keys}}}"
    with DurableFleet(options) as fleet:
        for server in (fleet.quorate(), fleet.redis()):
            commands = f"EVALSHA {loaded(server, 'return 1')} 1 {key}", f"EXISTS {key}"
            sides = [partial(generated, options, server, command, 16) for command in commands]
            more = [(a.cpu - b.cpu) / 1000 for a, b in zip(*in_turn(options, *sides))]
            report.add("overhead", server.name, "CPU a call", more, None, "us")


def shuffled_keys(options):
    return [f"key:{n:012}" for n in random.Random(1).sample(range(options.keys), options.keys)]


def synced(options, report):
    report.title("EVALSHA / MULTI, of INCR and EXPIRE on one key; three synced nodes")
    beside_multi(options, report, "synced", [[key] for key in shuffled_keys(options)])


def spread(options, report):
    report.title("EVALSHA / MULTI, of INCR and EXPIRE on a key of each of three synced nodes")
    # Each node leads a third of the slots.
    by_node = [[] for _ in range(NODES)]
    for key in shuffled_keys(options):
        by_node[binascii.crc_hqx(key.encode(), 0) % 16384 * NODES // 16384].append(key)
    beside_multi(options, report, "spread", list(zip(*by_node)))


def bullmq(options, report):
    report.title("BullMQ's jobs / on redis-server, with the default prefix and with a hash tag")
    if not (shutil.which("node") and shutil.which("npm")):
        print("  left out: there is no node or no npm")
        return
    for prefix in options.prefixes:
        jobs(options, report, f"bullmq {prefix}", ["node", HERE / "jobs_bullmq.js", prefix])


def celery(options, report):
    report.title("Celery's tasks / on redis-server")
    jobs(options, report, "celery", [INSTALLED / "venv/bin/python", HERE / "jobs_celery.py"])


SECTIONS = {one.__name__: one for one in (memory, overhead, synced, spread, bullmq, celery)}


def arguments():
    parser = argparse.ArgumentParser(prog="bench/scripts.sh", description=__doc__,
                                     formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--only", type=names(SECTIONS), metavar="SECTION,..", help="default all")
    add("--shapes", type=names(["synced", "memory"]), default="synced,memory",
        help="what the job queues run on (%(default)s)")
    add("--prefixes", type=names(["bull", "{bull}"]), default="bull,{bull}",
        help="of BullMQ's keys (%(default)s)")
    add("--rounds", type=int, default=3, help="rounds after the warm-up (3)")
    add("--seconds", type=float, default=1.0, help="of each run (1)")
    add("--keys", type=int, default=30_000, help="(30000)")
    add("--clients", type=int, default=50, help="connections that call scripts (50)")
    add("--quorate", default="target/release/quorate", help="the binary")
    add("--base", type=int, default=27000, help="ports are looked for from here (27000)")
    add("--limit", type=int, default=900, help="seconds after which it gives up (900)")
    add("--csv", type=Path, default=Path("bench/results/scripts.csv"), help="where ratios are kept")
    options = parser.parse_args()
    if options.rounds < 1 or options.seconds <= 0:
        parser.error("there must be a round, and it must take time")
    options.quorate = str(Path(options.quorate).resolve())
    return options


if __name__ == "__main__":
    sys.exit(run_sections(arguments(), Report(GOALS), SECTIONS))
