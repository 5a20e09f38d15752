"""Moving data between Redis and three synced replicas: import, follow and export.

All data is in TMPDIR, which should be on a real disk: a sync on tmpfs costs nothing.
"""

import os
import re
import time
from functools import partial

from .. import programs
from ..load import Load
from ..report import at_least, at_most
from ..resp import call
from ..servers import IN_MEMORY, SYNCED, Fleet
from ..suite import Suite, Versus, positive
from ..system import Failure, wait_until

BATCH = 50_000  # keys or elements per script call
CATCH_UP_TIMEOUT = 600  # seconds

# Of every 20 keys, 12 are strings, 3 hashes, 2 lists, and one each a set, sorted set and stream.
MIXED = """
for n = tonumber(ARGV[1]), tonumber(ARGV[2]) do
  local key, kind, text = string.format('mixed:%010d', n), n % 20, redis.sha1hex(n)
  local a, b, c, d = text:sub(1, 10), text:sub(11, 20), text:sub(21, 30), text:sub(31, 40)
  if kind < 2 then redis.call('SET', key, text, 'EX', 86400)
  elseif kind < 12 then redis.call('SET', key, text)
  elseif kind < 15 then redis.call('HSET', key, 'id', n, 'a', a, 'b', b, 'c', c, 'd', d)
  elseif kind < 17 then redis.call('RPUSH', key, n, a, b, c, d)
  elseif kind < 18 then redis.call('SADD', key, n, a, b, c, d)
  elseif kind < 19 then redis.call('ZADD', key, 1, n, 2, a, 3, b, 4, c, 5, d)
  else redis.call('XADD', key, '1-1', 'id', n, 'text', text) end
end"""
ONE_HASH = """
for n = tonumber(ARGV[1]), tonumber(ARGV[2]) do
  redis.call('HSET', 'large', n, redis.sha1hex(n))
end"""

suite = Suite(rounds=3, seconds=1.5, keys=2_000_000)
suite.option("--members", type=positive(int), default=10_000_000,
             help="fields of the large hash in section memory")
suite.option("--source", default="redis-server", metavar="PATH",
             help="the redis-server or valkey-server on the other side")


def _start_source(bench):
    program = programs.locate(bench.options.source)
    if program.is_quorate:
        raise Failure("--source must be a redis-server or a valkey-server")
    bench.report.set_peer(program)
    return bench.fleet.start(program, IN_MEMORY)


def _save(source, script, count):
    """Replaces the source's data with the output of `script`, and returns its RDB file."""
    call(source.port, "FLUSHALL")
    for first in range(0, count, BATCH):
        call(source.port, "EVAL", script, 0, first, min(first + BATCH, count) - 1)
    call(source.port, "SAVE")
    return source.directory / "data/dump.rdb"


def _spawn_admin(fleet, cluster, *arguments):
    return fleet.spawn("admin", [cluster.program.path, "--role", "admin", "--yes",
                                 "--config", cluster.config, *arguments])


def _admin(fleet, cluster, *arguments):
    """Runs an admin command, and returns its duration and its peak resident memory."""
    start = time.monotonic()
    admin = _spawn_admin(fleet, cluster, *arguments)
    _, status, usage = os.wait4(admin.process.pid, 0)
    admin.process.returncode = os.waitstatus_to_exitcode(status)
    if admin.process.returncode != 0:
        raise Failure(f"admin {arguments[0]} failed:\n{admin.log_tail()}")
    return {"time": time.monotonic() - start, "peak memory": usage.ru_maxrss / 1024}


def _check_keys(server, expected):
    if (found := call(server.port, "DBSIZE")) != expected:
        raise Failure(f"{server.program} has {found} keys, expected {expected}")


def _import(bench, file, keys, _seed=None):
    """Imports a file into a new cluster."""
    with Fleet(bench.ours) as fleet:
        cluster = fleet.start(bench.ours, SYNCED)
        result = _admin(fleet, cluster, "import", file)
        _check_keys(cluster, keys)
        return result


@suite.section(Versus.FIXED)
def load(bench):
    """admin import of mixed keys, against redis-server loading the same file."""
    source, keys = _start_source(bench), bench.options.keys
    file, node = _save(source, MIXED, keys), source.nodes[0]

    def restart(_seed):
        node.stop(kill=True)
        node.restart()
        _check_keys(source, keys)
        # The server's own figure excludes its startup and our polling. Its unit is 1 ms.
        seconds = re.findall(r"DB loaded from disk: ([\d.]+)", node.log.read_text())[-1]
        return {"time": max(float(seconds), 0.001)}

    ours, theirs = bench.interleave(partial(_import, bench, file, keys), restart)
    case = f"{keys:,} keys"
    bench.report.add_rounds(case, {"time": "s"}, ours, theirs, {"time": at_most(4)})
    bench.report.add_rounds(case, {"peak memory": "MiB"}, ours, None, {"peak memory": at_most(256)})


@suite.section(Versus.FIXED)
def follow(bench):
    """Pipelined SETs through redis-server and admin follow; baseline: sent to the cluster."""
    source, cluster = _start_source(bench), bench.fleet.start(bench.ours, SYNCED)
    # The source is faster than the follower, and must buffer the difference.
    call(source.port, "CONFIG", "SET", "client-output-buffer-limit", "replica 0 0 0")
    follower = _spawn_admin(bench.fleet, cluster, "follow", f"redis://127.0.0.1:{source.port}")
    sets = Load(clients=200, pipeline=16, keys=100_000)

    def catch_up(marker):
        def has_arrived():
            if follower.process.poll() is not None:
                raise Failure(f"admin follow exited:\n{follower.log_tail()}")
            return call(cluster.port, "EXISTS", marker)

        call(source.port, "SET", marker, 1)
        return wait_until("the follower has caught up", has_arrived, CATCH_UP_TIMEOUT)

    def rate(server, seed):
        summary = bench.generate(server, sets, seed)
        if not summary["ops"]:
            raise Failure("no operation completed in a run: increase --seconds")
        seconds = summary["ops"] / summary["ops_per_second"]
        return summary["ops"] / (seconds + (catch_up(f"round:{seed}") if server is source else 0))

    catch_up("start")
    rates = bench.interleave(partial(rate, source), partial(rate, cluster))
    bench.report.add(str(sets), "throughput", "op/s", *rates, goal=at_least(0.8))


@suite.section(Versus.FIXED)
def export(bench):
    """admin export of mixed keys, against redis-server's SAVE."""
    source, keys = _start_source(bench), bench.options.keys
    cluster = bench.fleet.start(bench.ours, SYNCED)
    _admin(bench.fleet, cluster, "import", _save(source, MIXED, keys))
    _check_keys(cluster, keys)
    file = cluster.directory / "export.rdb"

    def ours(_seed):
        file.unlink(missing_ok=True)
        return _admin(bench.fleet, cluster, "export", file)["time"]

    def theirs(_seed):
        start = time.monotonic()
        call(source.port, "SAVE")
        return time.monotonic() - start

    bench.report.add(f"{keys:,} keys", "time", "s", *bench.interleave(ours, theirs),
                     goal=at_most(3))


@suite.section(Versus.FIXED)
def memory(bench):
    """Peak resident memory of admin import, for a file that holds one large hash."""
    source, members = _start_source(bench), bench.options.members
    file = _save(source, ONE_HASH, members)
    source.nodes[0].stop(kill=True)  # leaves its memory to the cluster
    bench.report.add_rounds(f"{members:,} fields", {"peak memory": "MiB"},
                            [_import(bench, file, 1)], None, {"peak memory": at_most(256)})
