"""Counts the instructions that Quorate's nodes execute per operation, using callgrind.

One connection sends pipelines to node 1 and waits for the replies. After a warm-up, the counters
are read before and after each window, which is a fixed number of operations. Three measures make
the result depend little on the machine's speed and load:

1. Valgrind slows down a node about 50 times, so native/slow_clock.c slows down its clocks as much.
   Otherwise timers would be up to a third of a count, and would cut batches short.
2. The client and all nodes share one CPU under SCHED_BATCH, and the data is on tmpfs. The nodes
   then receive their messages in nearly the same order and batches in every run.
3. The result is the median of the windows, which ignores occasional maintenance work.
"""

import contextlib
import os
import re
import shutil
import signal
import statistics
from dataclasses import dataclass, replace
from hashlib import sha1
from pathlib import Path
from tempfile import TemporaryDirectory

from . import programs, resp
from .resp import encode, key
from .servers import IN_MEMORY, SHARDED_IN_MEMORY, SYNCED, Fleet, Topology
from .system import Failure, output_of

KEYS = 10_000  # written before the measurement; operations cycle through them
HASHES = 100  # of 10 fields each
VALUE = b"value:0123456789"
OK, VALUE_REPLY = b"+OK\r\n", b"$16\r\n" + VALUE + b"\r\n"
SCRIPT = b"redis.call('SET', KEYS[1], ARGV[1]) return redis.call('GET', KEYS[1])"
SCRIPT_SHA = sha1(SCRIPT).hexdigest()
# No election, snapshot or lock timeout may happen, however slowly valgrind runs.
LONG_TIMEOUTS = """replication: { election_timeout: 60s, heartbeat: 2s, snapshot_after: 8GiB }
limits: { lock_wait: 60s, failover_wait: 60s }"""


# Each of these functions returns request number `n` and its expected reply.
def get(n, _pairs):
    return encode("GET", key(n % KEYS)), VALUE_REPLY


def overwrite(n, _pairs):
    return encode("SET", key(n % KEYS), VALUE), OK


def insert(n, _pairs):
    return encode("SET", key(KEYS + n), VALUE), OK


def hset(n, _pairs):
    added = n < HASHES * 10
    return encode("HSET", f"hash:{n % HASHES:011}", f"field:{n // HASHES % 10}", VALUE), \
        b":%d\r\n" % added


def evalsha(n, _pairs):
    return encode("EVALSHA", SCRIPT_SHA, 1, key(n % KEYS), VALUE), VALUE_REPLY


def mset(n, pairs):
    first, second = pairs[n % len(pairs)]
    return encode("MSET", first, VALUE, second, VALUE), OK


@dataclass(frozen=True)
class Workload:
    title: str
    request: object
    topology: Topology
    window: dict  # operations per window, by pipeline depth
    active_nodes: int = 1  # nodes 1 to this number take part and are counted


WORKLOADS = {
    "get": Workload("GET of an existing key, on one node in memory.",
                    get, IN_MEMORY, {1: 10_000, 16: 40_000}),
    "set": Workload("SET of an existing key, on one node in memory.",
                    overwrite, IN_MEMORY, {1: 10_000, 16: 40_000}),
    "set-new": Workload("SET of a new key, including the growth of the table.",
                        insert, IN_MEMORY, {1: 10_000, 16: 40_000}),
    "hset": Workload("HSET of an existing field in a hash of 10 fields.",
                     hset, IN_MEMORY, {1: 10_000, 16: 24_000}),
    "evalsha": Workload("EVALSHA of a script that sets and gets one key.",
                        evalsha, IN_MEMORY, {1: 2_000, 16: 6_400}),
    "set-replicated": Workload("SET on three synced replicas; node 1 leads.",
                               overwrite, replace(SYNCED, partitions=1), {1: 2_000, 16: 16_000}, 3),
    "mset": Workload("MSET of keys led by nodes 1 and 2, on three synced replicas.",
                     mset, replace(SYNCED, partitions=3), {1: 1_000, 16: 3_200}, 3),
    "mset-memory": Workload("MSET of keys on nodes 1 and 2, unreplicated and in memory.", mset,
                            replace(SHARDED_IN_MEMORY, partitions=3), {1: 2_000, 16: 8_000}, 2),
}


@dataclass(frozen=True)
class Effort:
    """The length of a measurement."""

    windows: int = 11
    window_divisor: int = 1  # shortens the workload's windows
    warm_up: int = 4_000  # operations


def count_allocations(profile):
    """Returns the number of heap allocations and reallocations in the text of a callgrind profile."""
    # A profile gives each function's name once, and afterwards only its number.
    allocators = re.findall(r"^c?fn=\((\d+)\) \S*__rust_(?:alloc|alloc_zeroed|realloc)$", profile,
                            re.MULTILINE)
    calls = re.findall(r"^cfn=\((\d+)\).*\ncalls=(\d+)", profile, re.MULTILINE)
    return sum(int(times) for function, times in calls if function in allocators)


def require_valgrind():
    for tool in ("valgrind", "vgdb"):
        if shutil.which(tool) is None:
            raise Failure(f"{tool} is not installed: install the valgrind package")


def count(program, name, pipelines, effort, dumps=None):
    """Runs a workload on new nodes. Returns the instructions per operation by (pipeline, node).

    Nodes are numbered from 1, and node "all" is their sum. With `dumps`, each node's profile of
    one more window is saved in that directory.
    """
    require_valgrind()
    workload, results = WORKLOADS[name], {}
    tmpfs = "/dev/shm" if "TMPDIR" not in os.environ and os.access("/dev/shm", os.W_OK) else None
    with _one_cpu(), TemporaryDirectory() as build_directory, Fleet(program, tmpfs) as fleet:
        cluster = _Cluster(fleet, program, workload, Path(build_directory))
        with resp.Client(cluster.server.port) as client:
            client.exchange(resp.pipelined([overwrite(n, ()) for n in range(KEYS)], 100))
            if workload.request is evalsha:
                client.call("SCRIPT", "LOAD", SCRIPT)
            cluster.slow_down_clocks()
            for pipeline in pipelines:
                size = workload.window[pipeline] // effort.window_divisor
                client.exchange(cluster.batches(effort.warm_up, pipeline))
                windows = [cluster.measure(client, size, pipeline) for _ in range(effort.windows)]
                for number, node in enumerate(zip(*windows), 1):
                    results[pipeline, number] = statistics.median(node)
                results[pipeline, "all"] = statistics.median(map(sum, windows))
                if dumps:
                    cluster.profile(client, size, pipeline, dumps / f"{name}-p{pipeline}")
        if cluster.read_leaders() != cluster.leaders:
            raise Failure(f"{name}: a partition changed its leader during the measurement")
    return results


@contextlib.contextmanager
def _one_cpu():
    """Confines this process and its new children to one CPU, without preemption on wake-up."""
    cpus, policy = os.sched_getaffinity(0), os.sched_getscheduler(0)
    os.sched_setaffinity(0, {max(cpus)})
    if policy == os.SCHED_OTHER:
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    try:
        yield
    finally:
        os.sched_setaffinity(0, cpus)
        if policy == os.SCHED_OTHER:
            os.sched_setscheduler(0, policy, os.sched_param(0))


class _Cluster:
    """The nodes of one workload, running under callgrind."""

    def __init__(self, fleet, program, workload, build_directory):
        self.workload, self.directory, self.sent = workload, fleet.directory, 0
        self.vgdb_prefix = f"--vgdb-prefix={fleet.directory}/vgdb"
        # The fleet's directory is in /dev/shm, which may be mounted with noexec.
        slow_clock = programs.native("slow_clock", build_directory, "-shared", "-fPIC")
        valgrind = ["env", f"LD_PRELOAD={slow_clock}",
                    "valgrind", "--tool=callgrind", "--fair-sched=yes", self.vgdb_prefix,
                    "--vgdb-poll=500", f"--callgrind-out-file={fleet.directory}/callgrind-%p"]
        self.server = fleet.start(program, replace(workload.topology, extra=LONG_TIMEOUTS), valgrind)
        self.nodes = self.server.nodes[:workload.active_nodes]
        for node in self.server.nodes:
            # 64 keys reach every partition.
            node.wait_ready(lambda: [resp.call(node.port, "EXISTS", key(n)) for n in range(64)])
            # Under valgrind, some batches would be slow enough to be logged.
            resp.call(node.port, "CONFIG", "SET", "slowlog-log-slower-than", 60_000_000)
        self.leaders = self.read_leaders()
        # An MSET writes one key that node 1 leads and one that node 2 leads.
        self.pairs = list(zip(*(
            [name for name in map(key, range(KEYS)) if self.leaders[resp.slot(name)] == node.port]
            for node in self.server.nodes[:2])))

    def read_leaders(self):
        """Returns the client port of each slot's leader."""
        clients = {node.ports["cluster_client"]: node.port for node in self.server.nodes}
        ranges = resp.call(next(iter(clients)), "CLUSTER", "SLOTS")
        return {slot: clients[leader[1]] for first, last, leader, *_ in ranges
                for slot in range(first, last + 1)}

    def batches(self, operations, pipeline):
        """Returns the workload's next operations, encoded."""
        numbers = range(self.sent, self.sent + operations)
        self.sent += operations
        return resp.pipelined([self.workload.request(n, self.pairs) for n in numbers], pipeline)

    def slow_down_clocks(self):
        for node in self.server.nodes:
            node.process.send_signal(signal.SIGUSR2)

    def measure(self, client, operations, pipeline):
        """Runs one window and returns each node's instructions per operation."""
        batches = self.batches(operations, pipeline)
        before = [self._read_counter(node) for node in self.nodes]
        client.exchange(batches)
        return [(self._read_counter(node) - start) / operations
                for node, start in zip(self.nodes, before)]

    def profile(self, client, operations, pipeline, prefix):
        """Runs one window and saves each node's profile for callgrind_annotate."""
        prefix.parent.mkdir(parents=True, exist_ok=True)
        batches = self.batches(operations, pipeline)
        for node in self.nodes:
            self._monitor(node, "zero")
        client.exchange(batches)
        for number, node in enumerate(self.nodes, 1):
            self._monitor(node, "dump")
            dump, = self.directory.glob(f"callgrind-{node.process.pid}.*")
            shutil.move(dump, f"{prefix}-node{number}.callgrind")

    def _read_counter(self, node):
        """Returns the instructions that all threads of a node have executed."""
        status = self._monitor(node, "status", "internal")
        threads = re.findall(r"^events-\d+: (\d+)", status, re.MULTILINE)
        if not threads:
            raise Failure(f"callgrind reported no instruction count: {status[:200]!r}")
        return sum(map(int, threads))

    def _monitor(self, node, *command):
        # --max-invoke-ms=0 turns off ptrace, which containers may forbid. slow_clock.c wakes a node
        # often enough for valgrind to notice the command.
        return output_of(["vgdb", self.vgdb_prefix, f"--pid={node.process.pid}",
                          "--max-invoke-ms=0", *command], 120)
