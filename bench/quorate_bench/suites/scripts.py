"""Lua scripts on 60 partitions."""

import itertools
import random
import selectors
import time
from functools import partial

from ..load import Load
from ..report import at_least
from ..resp import SLOTS, call, connect, encode, key, slot
from ..servers import SPREAD
from ..suite import Suite, Versus
from ..system import Failure

SCRIPT = """
local count
for _, key in ipairs(KEYS) do
  count = redis.call('INCR', key)
  redis.call('EXPIRE', key, ARGV[1])
end
return count
"""
ADD_JOB = """
local id = redis.call('INCR', KEYS[1])
redis.call('HSET', 'jobs:' .. id, 'state', 'waiting')
return redis.call('LPUSH', KEYS[2], id)
"""
TTL = 3600

suite = Suite(rounds=3, seconds=1.0, keys=30_000, clients=50)


def _load_script(servers, script):
    """Loads a script on all servers and returns its SHA-1."""
    return [call(server.port, "SCRIPT", "LOAD", script) for server in servers][0].decode()


def _closed_loop(options, server, requests, reply_lines, pipeline):
    """Sends prepared requests the way the generator does, and returns the number completed."""
    requests, completed, pending_lines = itertools.cycle(requests), 0, {}

    def send(stream):
        stream.sendall(b"".join(itertools.islice(requests, pipeline)))
        pending_lines[stream] = reply_lines * pipeline

    with selectors.DefaultSelector() as selector:
        for _ in range(options.clients):
            send(selector.register(connect(server.port), selectors.EVENT_READ).fileobj)
        end = time.monotonic() + options.seconds
        while selector.get_map():
            ready = selector.select(60)
            if not ready:
                raise Failure(f"{server.program} sent no reply for 60 s")
            for stream in (one.fileobj for one, _ in ready):
                replies = stream.recv(65536)
                if not replies or b"-" in replies:
                    raise Failure(f"{server.program} replied {replies[replies.find(b'-'):][:200]}")
                pending_lines[stream] -= replies.count(b"\n")
                if pending_lines[stream]:
                    continue
                completed += pipeline
                if time.monotonic() < end:
                    send(stream)
                else:
                    selector.unregister(stream)
                    stream.close()
    return completed


def _compare_with_multi(bench, groups, goal):
    """Runs the script on one group of keys after another. The baseline is MULTI."""
    servers, width = bench.pair(SPREAD), len(groups[0])
    sha = _load_script(servers, SCRIPT)
    scripts = [encode("EVALSHA", sha, width, *keys, TTL) for keys in groups], 1
    bodies = (b"".join(encode("INCR", one) + encode("EXPIRE", one, TTL) for one in keys)
              for keys in groups)
    # The reply lines are OK, EXEC's array header, and QUEUED and a result for each command.
    transactions = [encode("MULTI") + body + encode("EXEC") for body in bodies], 2 + 4 * width
    for pipeline in (1, 16):
        loops = [partial(_closed_loop, bench.options, server, *requests, pipeline) for
                 server, requests in zip(servers, [scripts, scripts if bench.peer else transactions])]
        bench.compare_actions(f"P={pipeline}", servers, loops, {"throughput": at_least(goal)})


def _shuffled_keys(count):
    return [key(number) for number in random.Random(1).sample(range(count), count)]


@suite.section(Versus.SELF)
def synced(bench):
    """EVALSHA on one key, on three synced nodes; baseline: MULTI with the same commands."""
    _compare_with_multi(bench, [[name] for name in _shuffled_keys(bench.options.keys)], 0.8)


@suite.section(Versus.SELF)
def spread(bench):
    """EVALSHA on one key of each of three synced nodes; baseline: MULTI."""
    by_node = [[], [], []]
    for name in _shuffled_keys(bench.options.keys):
        by_node[slot(name) * 3 // SLOTS].append(name)  # each node leads a third of the slots
    _compare_with_multi(bench, list(zip(*by_node)), 0.6)


@suite.section(Versus.SELF)
def new_keys(bench):
    """EVALSHA that creates a numbered key on each call, on three synced nodes; baseline: SET."""
    servers = bench.pair(SPREAD)
    command = f"EVALSHA {_load_script(servers, ADD_JOB)} 2 jobs:id jobs:wait"
    for clients in (1, bench.options.clients):
        bench.compare(f"c={clients}", servers, Load(command=command, clients=clients, pipeline=1),
                      baseline=Load("set", clients=clients, pipeline=1))
