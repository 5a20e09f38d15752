"""The leader's CPU time for every data command, over that of one synced Redis 8.

commands.txt has the requests. The suite fails if the command table has a data command without one.
"""

import itertools
import re
import statistics
import time
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from ..report import at_most
from ..resp import Client, encode
from ..servers import SYNCED
from ..suite import Suite, Versus
from ..system import Failure

REQUESTS = Path(__file__).with_suffix(".txt")
PIPELINE = 100
REQUESTS_MAX = 1000  # between two readings of the CPU time
DATA_CATEGORIES = {b"@" + name for name in
                   b"keyspace string bitmap hash list set sortedset stream hyperloglog geo scripting".split()}
END = b"end of the pipeline"

suite = Suite(rounds=3, seconds=0.03)
suite.option("--commands", type=lambda text: text.upper().split(","), metavar="NAME,...",
             help="measure only these commands")


@dataclass(frozen=True)
class Row:
    """A line of commands.txt."""

    request: str
    prepare: str
    is_small: bool

    @property
    def name(self):
        return self.request.split()[0]

    @property
    def keys(self):
        """The kinds of filled key that the row uses."""
        return set(re.findall(r"(\w+):", f"{self.prepare} {self.request}")) - {"tmp", "new"}


def parse(text):
    """Returns the rows of commands.txt, and the names of the skipped commands."""
    rows, skipped = [], set()
    for line in text.splitlines():
        if line.startswith("skip:"):
            skipped.update(line.upper().split()[1:])
        elif line and not line.startswith("#"):
            prepare, _, request = line.removeprefix("small: ").rpartition(" > ")
            rows.append(Row(request, prepare, line.startswith("small:")))
    return rows, skipped


def missing(table, rows, skipped, wanted=DATA_CATEGORIES):
    """Returns the data commands in the reply to COMMAND that are neither measured nor skipped."""
    data = {name.decode().upper() for name, _, flags, _, _, _, categories, *_ in table
            if {b"write", b"readonly"} & set(flags) and wanted & set(categories)}
    return sorted(data - skipped - {row.name for row in rows})


@dataclass(frozen=True)
class Shape:
    """The number of keys of each kind, and of elements in each. A string has that many bytes."""

    keys: int
    elements: int

    def fits(self, row):
        return self == SMALL or not row.is_small

    def filling(self, kind, key):
        """Returns the commands that create a key."""
        first = self.elements // 2 * kind.endswith("2")
        members = [(at, f"m{at:06}") for at in range(first + 1, first + self.elements + 1)]
        if kind in ("string", "number"):
            return [("SET", key, 1 if kind == "number" else "a" * self.elements)]
        if kind == "stream":
            return [*(("XADD", key, at, "f", member) for at, member in members),
                    ("XGROUP", "CREATE", key, "g", 0), ("XREADGROUP", "GROUP", "g", "c", "STREAMS", key, ">")]
        command, words = {
            "list": ("RPUSH", lambda at, member: [member]),
            "set": ("SADD", lambda at, member: [member]),
            "hll": ("PFADD", lambda at, member: [member]),
            "hash": ("HSET", lambda at, member: [member, at]),
            "zset": ("ZADD", lambda at, member: [at, member]),
            "lex": ("ZADD", lambda at, member: [0, member]),
            "geo": ("GEOADD", lambda at, member: [10 + at * 0.7548776662 % 1, 50 + at * 0.5698402910 % 1, member]),
        }[kind.rstrip("2")]
        return [(command, key, *(word for one in members[at:at + 1000] for word in words(*one)))
                for at in range(0, len(members), 1000)]


SMALL, LARGE = Shape(keys=REQUESTS_MAX, elements=10), Shape(keys=1, elements=100_000)


class Driver:
    """A connection to one server, which keeps an unchanged copy of every key in table 2."""

    def __init__(self, server, client, shape):
        self.server, self.client, self.shape = server, client, shape
        self.filled, self.serial, self.dump = set(), itertools.count(10**6), b""

    def send(self, commands):
        """Sends encoded commands in pipelines. Parsing their replies would take longer than the server does."""
        for first in range(0, len(commands), PIPELINE):
            self.client.stream.sendall(b"".join(commands[first:first + PIPELINE]) + encode("ECHO", END))
            replies = bytearray(b"\r\n")
            while not replies.endswith(END + b"\r\n"):
                replies += self.client.replies.read1(1 << 20) or b"\r\n-the connection is closed"
                if error := re.search(rb"\r\n-(\w{3,} [^\r]*)", replies[:4096]):
                    raise Failure(f"{self.server.program} replied {error[1].decode()!r} to {commands[first][:80]!r}")

    def reset(self, row):
        """Leaves table 0 with only the keys that a row uses, as they were first filled."""
        def keys(of):
            return [(kind, f"{kind}:{number}") for kind in of for number in range(self.shape.keys)]

        kinds = row.keys | ({"set"} if "{dump}" in row.request or not row.keys else set())
        commands = [("SELECT", 1), ("FLUSHDB", "SYNC"), ("SELECT", 0), ("FLUSHDB", "SYNC"), ("SELECT", 2)]
        for kind, key in keys(kinds - self.filled):
            commands += self.shape.filling(kind, key)
        self.filled |= kinds
        commands += [("COPY", key, key, "DB", 0) for _, key in keys(kinds)]
        self.send([encode(*command) for command in [*commands, ("SELECT", 0)]])
        self.dump = self.client.call("DUMP", "set:0")

    def requests(self, template, serials):
        def words(number, serial):
            position = (number * 7919 + serials[0]) % self.shape.elements + 1
            values = {"n": number, "t": serial, "k": number % self.shape.keys, "i": position, "m": f"m{position:06}"}
            return [self.dump if word == "{dump}" else word.format_map(values) for word in template.split()]

        return [encode(*words(*one)) for one in enumerate(serials) if template]

    def cpu(self):
        # The kernel adds a thread's running time to its process only when the thread sleeps.
        time.sleep(0.001)
        return self.server.nodes[0].cpu()

    def run(self, row, count):
        """Sends a row's request `count` times. Returns the leader's CPU time for them in nanoseconds."""
        serials = list(itertools.islice(self.serial, count))
        self.send(self.requests(row.prepare, serials))
        requests, before = self.requests(row.request, serials), self.cpu()
        self.send(requests)
        return self.cpu() - before

    def measure(self, row, count, seconds, _seed):
        """Returns the CPU time of one request in microseconds."""
        end, times = time.monotonic() + seconds, [self.run(row, count)]
        while time.monotonic() < end:
            times.append(self.run(row, count))
        return statistics.mean(times) / count / 1000


def choose_count(driver, row):
    """Returns the number of requests that takes at least 3 ms of CPU time, with their preparation."""
    def cost():
        before = driver.cpu()
        driver.run(row, count)
        return driver.cpu() - before

    count = 1
    # One run may include background work, such as freeing the keys of the previous row.
    while count < REQUESTS_MAX and any(cost() < 3_000_000 for _ in range(3)):
        count *= 10
    return count


def compare(bench, shape):
    rows, skipped = parse(REQUESTS.read_text())
    servers, ratios = bench.pair(SYNCED), {}
    with ExitStack() as stack:
        drivers = [Driver(server, stack.enter_context(Client(server.port)), shape) for server in servers]
        if bench.ours.is_quorate and (names := missing(drivers[0].client.call("COMMAND"), rows, skipped)):
            raise Failure(f"commands.txt has no request for {', '.join(names)}")
        for row in rows:
            if not shape.fits(row) or row.name not in (bench.options.commands or [row.name]):
                continue
            for driver in drivers:
                driver.reset(row)
            count = min(choose_count(driver, row) for driver in drivers)
            sides = bench.interleave(*[partial(driver.measure, row, count, bench.options.seconds)
                                       for driver in drivers])
            case = re.sub(r":\{[knt]\}", "", row.request)
            bench.report.add(case, "leader CPU", "us", *sides, goal=at_most(1.2))
            ratios[row] = statistics.median(ours / theirs for ours, theirs in zip(*sides))
    if not ratios:
        raise Failure("no row has one of the chosen commands")
    bench.report.add("all rows", "geometric mean", "", [statistics.geometric_mean(ratios.values())], goal=at_most(0.7))


@suite.section(Versus.REDIS)
def small(bench):
    """1,000 keys with 10 elements each, in pipelines of 100."""
    compare(bench, SMALL)


@suite.section(Versus.REDIS)
def large(bench):
    """One key with 100,000 elements, in pipelines of up to 100."""
    compare(bench, LARGE)
