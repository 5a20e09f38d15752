"""Measures eviction: miss ratios beside Redis's policies, and the cost of evicting."""

import itertools
import lzma
import random
import re
import statistics
import struct
from dataclasses import replace
from pathlib import Path

from .. import resp
from ..load import Load
from ..report import at_least, at_most
from ..servers import IN_MEMORY, SYNCED
from ..suite import Suite, Versus, numbers, positive

VALUE = b"v" * 1000
# The number of accesses between two corrections of maxmemory.
CORRECTION_INTERVAL = 500

suite = Suite(rounds=5, seconds=2.0, pipelines="1,16", clients=50, keys=200_000, value_size=64)
suite.option("--trace", type=Path, action="append", metavar="FILE",
             help="also replay this file of big-endian 32-bit keys, which may be xz-compressed")
suite.option("--accesses", type=positive(int), default=1_000_000, help="the length of a replay")
suite.option("--percents", type=numbers, default="1,10", help="cache sizes, in percent of the keys")


def read_trace(path, accesses):
    with (lzma.open if path.suffix == ".xz" else open)(path, "rb") as file:
        data = file.read(4 * accesses)
    return struct.unpack(f">{len(data) // 4}I", data[:len(data) // 4 * 4])


def zipf_with_scans(accesses, keys=100_000):
    """Returns accesses from a Zipf 0.99 distribution. Every sixth block of 10,000 is a scan."""
    weights = list(itertools.accumulate(rank ** -0.99 for rank in range(1, keys + 1)))
    generator, scanned, trace = random.Random(1), itertools.cycle(range(keys, 2 * keys)), []
    while len(trace) < accesses:
        trace += generator.choices(range(keys), cum_weights=weights, k=50_000)
        trace += itertools.islice(scanned, 10_000)
    return trace[:accesses]


def used_memory(client):
    return int(re.search(rb"used_memory:(\d+)", client.call("INFO", "memory"))[1])


def replay(server, policy, trace, capacity):
    """Reads each key and writes it after a miss. Returns the miss ratio and the mean resident keys.

    The servers count memory differently, so maxmemory is corrected until each holds `capacity` keys.
    Reads are pipelined in groups of at most 1% of the cache.
    """
    with resp.Client(server.port) as client:
        client.call("CONFIG", "SET", "maxmemory", 0, "maxmemory-policy", policy)
        client.call("FLUSHALL")
        depth, limit, misses, sizes = min(max(capacity // 100, 1), 20), None, 0, []
        since_correction = 0
        for start in range(0, len(trace), depth):
            keys = list(dict.fromkeys(map(resp.key, trace[start:start + depth])))
            lengths = client.pipeline([("STRLEN", key) for key in keys])
            missed = [key for key, length in zip(keys, lengths) if not length]
            client.pipeline([("SET", key, VALUE) for key in missed])
            misses += len(missed)
            since_correction += depth
            if misses >= capacity and (not limit or since_correction >= CORRECTION_INTERVAL):
                sizes.append(client.call("DBSIZE"))
                limit = limit or used_memory(client)
                limit += (capacity - sizes[-1]) * len(VALUE) // 2
                client.call("CONFIG", "SET", "maxmemory", limit)
                since_correction = 0
        return misses / len(trace), statistics.fmean(sizes or [misses])


@suite.section(Versus.REDIS)
def misses(bench):
    """Miss ratio at the same number of resident keys, against allkeys-lru and allkeys-lfu."""
    options, (ours, theirs) = bench.options, bench.pair(IN_MEMORY)
    traces = {"zipf with scans": zipf_with_scans(options.accesses)}
    traces.update({path.name: read_trace(path, options.accesses) for path in options.trace or ()})
    against_lru = []
    for (name, trace), percent in itertools.product(traces.items(), options.percents):
        case, capacity = f"{name}, {percent}%", max(len(set(trace)) * percent // 100, 1)
        own, own_keys = replay(ours, "allkeys-lru", trace, capacity)
        for policy in ("allkeys-lru", "allkeys-lfu"):
            other, other_keys = replay(theirs, policy, trace, capacity)
            bench.report.add(case, f"misses, {policy}", "%", [100 * own], [100 * other], at_most(1))
            bench.report.add(case, "resident keys", "", [own_keys], [other_keys])
            if policy == "allkeys-lru":
                against_lru.append(own / other)
    bench.report.add("mean of all cases", "misses over LRU's", "", [statistics.fmean(against_lru)],
                     goal=at_most(0.95))


def compare_sets(bench, topology):
    """Compares a full cache of --keys keys with a table that keeps its size, and one that grows."""
    options = bench.options
    cache, steady, growing = servers = [bench.fleet.start(bench.ours, topology) for _ in range(3)]
    bench.fill(servers, options.keys, options.value_size)
    with resp.Client(cache.port) as client:
        client.call("CONFIG", "SET", "maxmemory-policy", "allkeys-lru",
                    "maxmemory", used_memory(client))
    for pipeline in options.pipelines:
        load = Load("set", clients=options.clients, pipeline=pipeline, keys=options.keys,
                    value_size=options.value_size)
        new_keys, goals = replace(load, keys=1000 * options.keys), {"throughput": at_least(0.8)}
        bench.compare(f"P={pipeline}, against overwrites", (cache, steady), new_keys, load, goals)
        bench.compare(f"P={pipeline}, against inserts", (cache, growing), new_keys, None, goals)


@suite.section(Versus.FIXED)
def in_memory(bench):
    """SET of new keys into a full cache on one node; baselines: SET without a memory limit."""
    compare_sets(bench, IN_MEMORY)


@suite.section(Versus.FIXED)
def replicated(bench):
    """The same on three synced replicas."""
    compare_sets(bench, SYNCED)
