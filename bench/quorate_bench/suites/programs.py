"""Long scripts, and pipelines of transactions and pops.

CPU times are those of the leader alone, because Redis has no followers.
"""

import random
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from functools import partial

from .. import queues
from ..report import at_most
from ..resp import Client, encode
from ..servers import SPREAD, SYNCED
from ..suite import Suite, Versus, numbers
from ..system import Failure

CLEAR_PREFIX = """
local cursor, deleted = '0', 0
repeat
  local page = redis.call('SCAN', cursor, 'MATCH', ARGV[1], 'COUNT', 1000)
  cursor = page[1]
  for _, key in ipairs(page[2]) do deleted = deleted + redis.call('DEL', key) end
until cursor == '0'
return deleted
"""
EDIT_COLLECTIONS = """
redis.call('ZADD', KEYS[1], ARGV[1], ARGV[2])
return redis.call('HSET', KEYS[2], ARGV[2], ARGV[1])
"""
UNITS = {"leader CPU": "us", "time": "us"}
PIPELINE = 100

suite = Suite(rounds=3)
suite.option("--jobs", type=numbers, default="50000,500000", help="the backlogs of BullMQ")


def _measure(server, action, operations=1, nodes=1):
    """Calls `action`, and returns its cost for each operation on the first `nodes` nodes."""
    def cpu():
        return sum(node.cpu() for node in server.nodes[:nodes])

    before, start = cpu(), time.monotonic_ns()
    action()
    return {"leader CPU": (cpu() - before) / operations / 1000,
            "time": (time.monotonic_ns() - start) / operations / 1000}


def _compare(bench, case, servers, measure, goal):
    sides = bench.interleave(*[partial(measure, server) for server in servers])
    bench.report.add_rounds(case, UNITS, *sides, goals={"leader CPU": at_most(goal)})


def _send_all(client, commands):
    commands = list(commands)
    for first in range(0, len(commands), 1000):
        client.pipeline(commands[first:first + 1000])


def _settle(server):
    """Waits until the work that follows a bulk load, such as a snapshot, has ended."""
    while True:
        before = server.nodes[0].cpu()
        time.sleep(0.3)
        if server.nodes[0].cpu() - before < 30_000_000:
            return


@suite.section(Versus.REDIS)
def bullmq(bench):
    """BullMQ's drain, clean and trimming of a backlog, for each removed job."""
    if not queues.install(bench.report, "node", "npm"):
        return

    def measure(operation, jobs, server, _seed):
        command = [*queues.NODE, queues.JOBS / "bullmq_backlog.js", server.port, operation, jobs]
        client = bench.fleet.spawn("bullmq", command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

        def step(expected):
            print(file=client.process.stdin, flush=True)
            if client.process.stdout.readline().strip() != expected:
                raise Failure(f"BullMQ failed on {server.program}:\n{client.log_tail()}")

        step("filled")
        _settle(server)
        run = _measure(server, partial(step, "removed"), jobs)
        step("checked")
        return run

    for jobs in bench.options.jobs:
        servers = bench.pair(SYNCED)
        for operation in ("drain", "clean", "trim"):
            _compare(bench, f"{operation} {jobs}", servers, partial(measure, operation, jobs), 1.2)
        bench.fleet.stop_all()


@suite.section(Versus.REDIS)
def prefix(bench):
    """A script that deletes a thirtieth of the keys with SCAN and DEL, for each deleted key."""
    def measure(count, server, _seed):
        with Client(server.port) as client:
            _send_all(client, (("SET", f"old:{n}", n) for n in range(count)))
            _settle(server)

            def clear():
                if (deleted := client.call("EVAL", CLEAR_PREFIX, 0, "old:*")) != count:
                    raise Failure(f"{server.program} deleted {deleted} of {count} keys")

            # With several partitions, every node is a leader.
            return _measure(server, clear, count, nodes=3 if partitions else 1)

    for partitions, keys, goal in [(None, 300_000, 1.2), (12, 100_000, 5), (12, 300_000, 5)]:
        servers = bench.pair(replace(SYNCED, partitions=partitions))
        bench.fill(servers, keys - keys // 30)
        case = f"{keys} keys" + (f", {partitions} partitions" if partitions else "")
        _compare(bench, case, servers, partial(measure, keys // 30), goal)
        bench.fleet.stop_all()


def _pipelines(server, requests, lines, times=200):
    """Sends `requests` several times, and waits for `lines` lines of replies each time."""
    with Client(server.port) as client:
        def exchange():
            for _ in range(times):
                client.stream.sendall(requests)
                replies = b""
                while replies.count(b"\n") < lines:
                    replies += client.replies.read1()
                    if b"-" in replies:
                        raise Failure(f"{server.program} replied {replies[-200:]!r}")

        return _measure(server, exchange, times * PIPELINE)


@suite.section(Versus.REDIS)
def pipelines(bench):
    """100 pipelined transactions on one key, and 100 pipelined BLPOPs, for each."""
    servers = bench.pair(SYNCED)
    transaction = encode("MULTI") + encode("INCR", "n") + encode("EXPIRE", "n", 60) + encode("EXEC")
    _compare(bench, "MULTI", servers,
             lambda server, _: _pipelines(server, transaction * PIPELINE, 6 * PIPELINE), 1)

    def pop(server, _seed):
        with Client(server.port) as client:
            _send_all(client, [("RPUSH", "jobs", *range(PIPELINE))] * 200)
        return _pipelines(server, encode("BLPOP", "jobs", 0) * PIPELINE, 5 * PIPELINE)

    _compare(bench, "BLPOP", servers, pop, 1.2)


@suite.section(Versus.REDIS)
def collections(bench):
    """A script with ZADD and HSET on collections of 100,000 elements, 100 in a pipeline."""
    servers, size = bench.pair(SYNCED), 100_000
    for server in servers:
        with Client(server.port) as client:
            sha = client.call("SCRIPT", "LOAD", EDIT_COLLECTIONS)
            _send_all(client, (("EVALSHA", sha, 2, "z", "h", n, f"m{n}") for n in range(size)))

    def measure(server, seed):
        calls = [encode("EVALSHA", sha, 2, "z", "h", (n * 7919 + seed) % size, f"m{n * 104729 % size}")
                 for n in range(200 * PIPELINE)]
        with Client(server.port) as client:
            batches = [(b"".join(calls[at:at + PIPELINE]), b":0\r\n" * PIPELINE)
                       for at in range(0, len(calls), PIPELINE)]
            return _measure(server, partial(client.exchange, batches), len(calls))

    _compare(bench, "P=100", servers, measure, 1.2)


@suite.section(Versus.REDIS)
def pause(bench):
    """The longest wait of an INCR on another key, while a script makes a million writes."""
    def measure(write, server, _seed):
        with Client(server.port) as script, Client(server.port) as other, ThreadPoolExecutor() as pool:
            script.call("FLUSHALL")
            _settle(server)
            running = pool.submit(script.call, "EVAL", f"for n = 1, 1e6 do redis.call({write}) end", 1, "z")
            longest = 0
            while not running.done():
                start = time.monotonic()
                other.call("INCR", "other")
                longest = max(longest, time.monotonic() - start)
                time.sleep(0.002)
            running.result()
        return {"longest wait": longest * 1000}

    servers = bench.pair(SYNCED)
    for case, write in [("ZADD", "'ZADD', KEYS[1], n, n"), ("SET EX", "'SET', n, n, 'EX', 1000")]:
        sides = bench.interleave(*[partial(measure, write, server) for server in servers])
        bench.report.add_rounds(case, {"longest wait": "ms"}, *sides)


@suite.section(Versus.REDIS)
def across(bench):
    """Requests on two or three random keys of 60 partitions, from 20 clients, for each request."""
    def multi(one, other, _):
        return encode("MULTI") + encode("INCR", one) + encode("INCR", other) + encode("EXEC")

    increments = "redis.call('INCR', KEYS[1]) return redis.call('INCR', KEYS[2])"
    # Each case has a function of two unused or numeric keys and two sets, and the lines of its reply.
    cases = {
        "MSET": (lambda one, other, _: encode("MSET", one, 1, other, 1), 1),
        "MULTI": (multi, 6),
        "EVAL": (lambda one, other, _: encode("EVAL", increments, 2, one, other), 1),
        "MSETNX": (lambda one, other, _: encode("MSETNX", f"new{one}", 1, f"new{other}", 1), 1),
        "COPY": (lambda one, _, sets: encode("COPY", sets[0], f"copy{one}", "REPLACE"), 1),
        "SUNIONSTORE": (lambda one, _, sets: encode("SUNIONSTORE", f"copy{one}", *sets), 1),
    }
    servers, sets = bench.pair(SPREAD), [f"set{n}" for n in range(500)]
    for server in servers:
        with Client(server.port) as client:
            _send_all(client, (("SADD", key, *(f"{key}:{n}" for n in range(20))) for key in sets))

    def measure(request, lines, server, seed):
        rng, rounds = random.Random(seed), 150
        with ExitStack() as stack:
            clients = [stack.enter_context(Client(server.port)) for _ in range(20)]

            def exchange():
                for _ in range(rounds):
                    for client in clients:
                        client.stream.sendall(request(*rng.sample(range(100_000), 2), rng.sample(sets, 2)))
                    for reply in (client.replies.readline() for client in clients for _ in range(lines)):
                        if reply.startswith(b"-"):
                            raise Failure(f"{server.program} replied {reply!r}")

            return _measure(server, exchange, rounds * len(clients), nodes=3)

    for case, (request, lines) in cases.items():
        sides = bench.interleave(*[partial(measure, request, lines, server) for server in servers])
        bench.report.add_rounds(case, UNITS, *sides)
