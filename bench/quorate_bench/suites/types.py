"""The memory of hashes, lists, sets, sorted sets and streams, and the cost of blocking pops."""

import selectors
import time
from functools import partial

from ..report import at_least, at_most
from ..resp import connect, encode
from ..servers import IN_MEMORY, SYNCED
from ..suite import Suite, Versus, names, positive
from ..system import Failure

VALUE = "v" * 16


def _elements(count, shape):
    return " ".join(shape.format(n=n, value=VALUE) for n in range(count))


# Each repetition adds one small hash, or one element to a large collection. {} is a counter.
COLLECTIONS = {
    "hashes": f"HSET user:{{}} {_elements(10, 'field:{n} {value}')}",
    "hash": "HSET large field:{} {}",
    "set": "SADD large member:{}",
    "zset": "ZADD large {} member:{}",
    "list": "RPUSH large element:{}",
    "stream": "XADD large * field {}",
}

suite = Suite(rounds=3, seconds=0.5, clients=50)
suite.option("--tests", type=names(COLLECTIONS), metavar="NAME,...",
             help="a subset of the collections in section memory")
suite.option("--members", type=positive(int), default=1_000_000, help="size of a large collection")
suite.option("--hashes", type=positive(int), default=100_000, help="number of small hashes")


def _chosen(bench, tests):
    return {name: test for name, test in tests.items() if name in (bench.options.tests or tests)}


@suite.section(Versus.REDIS)
def memory(bench):
    """Resident memory of --hashes small hashes, and of one large collection of each type."""
    for name, command in _chosen(bench, COLLECTIONS).items():
        count = bench.options.hashes if name == "hashes" else bench.options.members

        def measure(program):
            # A new server each time, because a collection could reuse the previous one's memory.
            server = bench.fleet.start(program, IN_MEMORY)
            bench.repeat(server, "SET first {}", 1)
            before = server.resident()
            bench.repeat(server, command, count)
            return {"memory per element": (server.resident() - before) / count}

        bench.add_each(name, {"memory per element": "B"}, measure,
                       {"memory per element": at_most(0.7)})


class _Looper:
    """A connection that cycles through (request, lines in its reply) pairs."""

    def __init__(self, port, *steps):
        self.stream, self.steps, self.received = connect(port), list(steps), b""

    def send(self):
        self.stream.sendall(self.steps[0][0])

    def receive(self):
        """Reads once. Returns True, and advances to the next step, if the reply is complete."""
        piece = self.stream.recv(4096)
        self.received += piece
        if not piece or self.received.startswith((b"-", b"$-1")):
            raise Failure(f"{self.steps[0][0]!r} received {self.received!r}")
        if self.received.count(b"\r\n") < self.steps[0][1]:
            return False
        self.received = b""
        self.steps.append(self.steps.pop(0))
        return True


def _reply_rate(seconds, consumers, producers=()):
    """Returns the consumers' replies per second. Producers send only while consumers wait."""
    with selectors.DefaultSelector() as selector:
        for looper in (*consumers, *producers):
            selector.register(looper.stream, selectors.EVENT_READ, looper)
            looper.send()
        is_producer, idle, produced, consumed = set(producers), [], len(producers), 0
        start = time.monotonic()
        while (elapsed := time.monotonic() - start) < seconds:
            for key, _ in selector.select(1):
                if not key.data.receive():
                    continue
                if key.data in is_producer:
                    idle.append(key.data)
                else:
                    consumed += 1
                    key.data.send()
            while idle and produced - consumed < len(producers):
                produced += 1
                idle.pop().send()
    for looper in (*consumers, *producers):
        looper.stream.close()
    return consumed / elapsed


@suite.section(Versus.SELF)
def blocking(bench):
    """BLPOP on two synced nodes, LPUSH on the third; baseline: pairs of LPUSH and RPOP."""
    seconds, clients = bench.options.seconds, bench.options.clients

    def consumers(server, *steps):
        return [_Looper(server.node_port(1 + n % 2), *steps) for n in range(clients)]

    def blpop(server, seed):
        pop, push = encode("BLPOP", f"jobs:{seed}", 0), encode("LPUSH", f"jobs:{seed}", "job")
        return _reply_rate(seconds, consumers(server, (pop, 5)),
                           [_Looper(server.port, (push, 1)) for _ in range(max(1, clients // 2))])

    def pairs(server, seed):
        push, pop = encode("LPUSH", f"pairs:{seed}", "job"), encode("RPOP", f"pairs:{seed}")
        return _reply_rate(seconds, consumers(server, (push, 1), (pop, 2))) / 2

    ours, theirs = bench.pair(SYNCED)
    rates = bench.interleave(partial(blpop, ours), partial(blpop if bench.peer else pairs, theirs))
    bench.report.add(f"c={clients}", "throughput", "jobs/s", *rates, goal=at_least(0.5))
