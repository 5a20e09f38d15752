"""The soak test: under a constant load, no resource of a cluster may keep growing.

The load repeats in cycles of one minute, and the amount of live data is constant. Names are never reused, whether of
keys, fields, channels, consumers, scripts, users or partitions. Any map that does not forget a name therefore grows.

Each cycle splits and merges a partition, restarts node 3, and ends with a pause in which the resources are sampled.
Nodes 1 and 2 and the proxy never restart, because a restart would hide their leaks.

The allocator counts every internal map in `quorate_memory_bytes`, so a new map needs no entry here.

QUORATE_SOAK_MINUTES is the number of cycles (60). The samples go to the CSV file that QUORATE_SOAK_CSV names.
"""

import concurrent.futures
import contextlib
import csv
import json
import os
import re
import socket
import statistics
import subprocess
import time
import urllib.request
from pathlib import Path

import redis
from nodes import TIMEOUT, running

KIB, MIB = 1 << 10, 1 << 20
CYCLES = int(os.environ.get("QUORATE_SOAK_MINUTES", 60))
STEPS, STEP_SECONDS, PAUSE_SECONDS = 900, 0.05, 15
VALUE_BYTES = (30, 900, 5_000, 200, 12_000, 60)  # each for a sixth of a cycle
KEPT = 500  # the number of steps for which a key or an element lives
CONFIG = """
tables: [{ index: 1, mode: eventual, replicas: 3 }]
archive: { url: archive, retention: 2m }
"""

# The growth that is not yet a leak, by resource: a fraction of its earlier level, plus an amount. Memory and
# descriptors return to a floor in each pause. The others rise and fall as logs are collected.
ALLOWED = {
    "tables": (0.05, 64 * KIB),
    "other": (0, MIB),  # It also has caches that fill and start again.
    "clients": (0, 64 * KIB),
    "peers": (0.25, MIB),
    "log": (0.25, MIB),
    "receipts": (0.25, 64 * KIB),
    "resident": (0.1, 4 * MIB),
    "descriptors": (0, 1),
    "threads": (0, 1),
    "keys": (0, 10),
    "disk": (0.25, 0),
    "files": (0.25, 2),
}

# Tokio's pool for the archiver's file I/O keeps the size of its busiest moment, which may come at any time. The
# test therefore checks its maximum size instead of its growth. The archiver has up to 16 requests in flight.
POOLED_THREADS_MAX = 24

CONSUME = """
local read = redis.call('XREADGROUP', 'GROUP', 'workers', ARGV[1], 'STREAMS', KEYS[1], '>')
for _, entry in ipairs(read[1][2]) do redis.call('XACK', KEYS[1], 'workers', entry[1]) end
return redis.call('XGROUP', 'DELCONSUMER', KEYS[1], 'workers', ARGV[1])
"""


def writes(n, value):
    """Returns the commands of step `n`, which also remove what step `n - KEPT` has added."""
    old = n - KEPT
    return [
        ("INCR", "steps"),
        ("SET", f"expiring:{n}", value, "PX", 3_000),
        ("SET", f"string:{n}", value), ("DEL", f"string:{old}"),
        ("MSET", f"a:{n}", n, f"b:{n}", n, f"c:{n}", n), ("UNLINK", f"a:{old}", f"b:{old}", f"c:{old}"),
        ("HSET", "hash", n, value), ("HDEL", "hash", old),
        ("HSETEX", "expiring-fields", "PX", 3_000, "FIELDS", 1, n, n),
        ("HSET", f"session:{n}", "user", n, "cart", value[:100]), ("PEXPIRE", f"session:{n}", 3_000),
        ("LPUSH", "list", value), ("LTRIM", "list", 0, KEPT - 1),
        ("LPUSH", f"queue:{n}", n), ("BLMOVE", f"queue:{n}", f"active:{n}", "LEFT", "LEFT", 1), ("LPOP", f"active:{n}"),
        ("SADD", "set", f"member:{n}"), ("SREM", "set", f"member:{old}"), ("SUNIONSTORE", "copy", "set"),
        ("ZADD", "zset", n, f"member:{n}"), ("ZREMRANGEBYSCORE", "zset", "-inf", old),
        ("GEOADD", "places", n % 170, n % 80, n), ("ZREM", "places", old),
        ("PFADD", "visitors", n), ("SETBIT", "bits", n % 10_000, n % 2),
        ("XADD", "stream", "MAXLEN", KEPT, "*", "job", value), ("EVAL", CONSUME, 1, "stream", f"consumer:{n}"),
        ("EVAL", f"return redis.call('STRLEN', 'string:{n}')", 0),
        ("MULTI",), ("RENAME", f"a:{n}", f"moved:{n}"), ("RENAME", f"moved:{n}", f"a:{n}"),
        ("PUBLISH", f"channel:{n}", n), ("EXEC",),
    ]


def visits(n):
    """Returns the requests of clients that leave without cleaning up."""
    return [
        f"SUBSCRIBE channel:{n + 1}\r\nPSUBSCRIBE pattern:{n}*\r\nSSUBSCRIBE shard:{n}\r\n",
        f"CLIENT SETNAME client:{n}\r\nBLPOP absent:{n} other:{n} 0\r\n",
        f"XREAD BLOCK 0 STREAMS absent:{n} $\r\n",
        f"WATCH absent:{n} string:{n}\r\nMULTI\r\nSET absent:{n} 1\r\n",
        f"HELLO 3\r\nCLIENT TRACKING ON\r\nGET absent:{n}\r\nGET string:{n}\r\n",
        f"HELLO 3\r\nCLIENT TRACKING ON BCAST PREFIX prefix:{n}\r\n",
        f"SET visit:{n} 1 PX 1000\r\nSCAN 0\r\n*3\r\n$3\r\nSET\r\n$100000\r\nunfinished",
    ]


class Load:
    """The clients. Any error fails the test, because none of them is connected to node 3."""

    def __init__(self, cluster, proxy):
        self.ports = [*cluster.client_ports[:2], proxy]
        self.clients = [redis.Redis(port=port, socket_timeout=TIMEOUT) for port in self.ports]
        self.eventual = cluster.connect(2, db=1)
        self.steps = 0
        self.clients[0].xgroup_create("stream", "workers", mkstream=True)

    def run_cycle(self):
        begun, visitors = time.monotonic(), []
        for step in range(STEPS):
            n = self.steps = self.steps + 1
            value = os.urandom(VALUE_BYTES[step * len(VALUE_BYTES) // STEPS])
            commands = writes(n, value)
            with self.clients[n % len(self.clients)].client() as client:
                client.connection.send_packed_command(client.connection.pack_commands(commands))
                replies = [client.connection.read_response() for _ in commands]
            assert replies[0] == n, "a write was lost or repeated"
            self.eventual.pipeline(transaction=False).set(n, value[:100]).delete(n - KEPT).execute()
            visitors.append(socket.create_connection(("127.0.0.1", self.ports[n % len(self.ports)])))
            visitors[-1].sendall(visits(n)[n % len(visits(n))].encode())
            if len(visitors) > 20:
                visitors.pop(0).close()
            time.sleep(max(0, begun + step * STEP_SECONDS - time.monotonic()))
        for visitor in visitors:
            visitor.close()


def admin(cluster, *arguments):
    command = [os.environ["QUORATE_BINARY"], "admin", "--config", cluster.file, "--yes", "--json", *arguments]
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=6 * TIMEOUT)
    assert done.returncode == 0, f"{arguments}: {done.stdout} {done.stderr}"
    return json.loads(done.stdout)


def administer(cluster, cycle):
    """Makes the operator's changes of one cycle."""

    def partitions():
        return [one["id"] for one in admin(cluster, "partitions")["partitions"] if 0 in one["tables"]]

    with cluster.connect(1) as client:
        client.execute_command("ACL", "SETUSER", f"user{cycle}", "on", "nopass", "+ping")
        cluster.connect(2, username=f"user{cycle}", password="any").ping()
        client.execute_command("ACL", "DELUSER", f"user{cycle}")
        client.function_load(f"#!lua name=lib{cycle}\nredis.register_function('f{cycle}', function() return 1 end)")
        client.fcall(f"f{cycle}", 0)
        client.function_delete(f"lib{cycle}")
    admin(cluster, "partitions", "split", *partitions())
    time.sleep(5)
    admin(cluster, "transfer-leader", partitions()[0], 3)
    time.sleep(5)
    if cycle % 2:
        cluster.kill(3)
    else:
        cluster.processes[3].terminate()
        assert cluster.processes[3].wait(TIMEOUT) == 0
    time.sleep(3)
    cluster.start(3)
    cluster.wait_ready()
    time.sleep(10)
    admin(cluster, "partitions", "merge", *partitions())


def process_usage(pid):
    resident = int(re.search(r"VmRSS:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1])
    names = []
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # It has just exited.
            names.append((thread / "comm").read_text())
    pooled = sum(name.startswith("tokio-") for name in names)
    assert pooled <= POOLED_THREADS_MAX, names
    descriptors = len(os.listdir(f"/proc/{pid}/fd"))
    return {"resident": resident * KIB, "threads": len(names) - pooled, "descriptors": descriptors}


def directory_usage(directory):
    sizes = []
    # Unlike Path.rglob, os.walk skips a directory that is deleted during the walk.
    for parent, directories, files in os.walk(directory):
        for name in directories + files:
            try:
                sizes.append(os.stat(os.path.join(parent, name)).st_size)
            except FileNotFoundError:  # It has just been collected.
                pass
    return {"disk": sum(sizes), "files": len(sizes)}


def sample(cluster):
    """Returns the current usage of each resource, by names such as `node1 disk`."""
    usage = {"archive": directory_usage(cluster.directory / "archive"), "proxy": process_usage(cluster.proxy_pid)}
    for node, process in cluster.processes.items():
        with urllib.request.urlopen(f"http://127.0.0.1:{cluster.http_ports[node - 1]}/metrics") as page:
            metrics = page.read().decode()
        memory = dict(re.findall(r'^quorate_memory_bytes\{use="(\w+)"\} (\S+)', metrics, re.M))
        del memory["overhead"]  # It is part of the resident memory.
        usage[f"node{node}"] = {
            **{use: float(amount) for use, amount in memory.items()},
            "receipts": float(re.search(r"^quorate_receipts_bytes (\S+)", metrics, re.M)[1]),
            "keys": sum(map(float, re.findall(r"^quorate_keys\{.*\} (\S+)", metrics, re.M))),
            **process_usage(process.pid),
            **directory_usage(cluster.directory / "data" / f"node-{node}"),
        }
    return {f"{owner} {name}": int(amount) for owner, own in usage.items() for name, amount in own.items()}


def growing(samples):
    """Describes each resource that is higher in the last third than in the second. The first is a warm-up."""
    third, findings = len(samples) // 3, []
    for name in samples[0]:
        before, after = (statistics.median(one[name] for one in part)
                         for part in (samples[-2 * third:-third], samples[-third:]))
        fraction, amount = ALLOWED[name.split()[1]]
        if after > before * (1 + fraction) + amount:
            findings.append(f"{name} has grown from {before:,.0f} to {after:,.0f}")
    return findings


def test_a_leak_of_64_bytes_in_each_step_is_reported():
    samples = [{"node1 other": MIB + 64 * STEPS * cycle, "node1 disk": MIB * (cycle % 7)} for cycle in range(60)]
    assert [finding.partition(" has")[0] for finding in growing(samples)] == ["node1 other"]


def test_resources_level_off():
    samples = []
    with (
        running(replicas=3, durability="sync", partitions=None, extra=CONFIG) as cluster,
        cluster.proxy() as proxy,
        concurrent.futures.ThreadPoolExecutor(1) as operator,
        open(os.environ.get("QUORATE_SOAK_CSV", os.devnull), "w", buffering=1) as file,
    ):
        admin(cluster, "partitions", "pause")
        load, rows = Load(cluster, proxy), csv.writer(file)
        for cycle in range(CYCLES):
            changes = operator.submit(administer, cluster, cycle)
            load.run_cycle()
            changes.result()
            time.sleep(PAUSE_SECONDS)
            samples.append(sample(cluster))
            rows.writerows([samples[-1].keys()] * (cycle == 0) + [samples[-1].values()])
        admin(cluster, "status", "--verify")
    assert not growing(samples)
