"""JSON documents and Bloom filters, against hashes on the same build.

The packages of Redis lack its modules, so there is no peer. modules.txt has a request for every command.
"""

import json
from functools import partial
from pathlib import Path

from ..report import at_most
from ..resp import Client, encode
from ..servers import IN_MEMORY, SYNCED
from ..suite import Suite, Versus
from ..system import Failure
from .commands import Driver, Row, Shape, choose_count, missing, parse

REQUESTS = Path(__file__).with_suffix(".txt")
CATEGORIES = {b"@json", b"@bloom"}
KILOBYTE, TEN_MEGABYTES = 10, 100_000  # in records of about 100 bytes

suite = Suite(rounds=5, seconds=0.2, keys=100_000)


def record(at):
    return {"id": at, "name": f"customer {at:06}", "active": True, "tags": ["new", "eu"], "score": 0.5,
            "city": "Oslo"}


def document(records):
    return json.dumps({f"m{at:06}": record(at) for at in range(1, records + 1)}, separators=(",", ":"))


class ModuleShape(Shape):
    """Adds the kinds `json`, an object of records, and `bloom`."""

    def filling(self, kind, key):
        if kind == "json":
            return [("JSON.SET", key, "$", document(self.elements))]
        if kind == "bloom":
            return [("BF.MADD", key, *(f"m{at:06}" for at in range(1, self.elements + 1)))]
        return super().filling(kind, key)


def _compare(bench, server, case, sides, goal=None):
    """Reports the ratio of the leader's CPU times for two sides, each a row and a number of elements."""
    def measure(row, elements, seed):
        # All sides use the same tables, so each run fills them again.
        driver = Driver(server, client, ModuleShape(keys=1, elements=elements))
        client.call("FLUSHALL")
        driver.reset(row)
        return driver.measure(row, choose_count(driver, row), bench.options.seconds, seed)

    with Client(server.port) as client:
        times = bench.interleave(*[partial(measure, *side) for side in sides])
    bench.report.add(case, "leader CPU", "us", *times, goal=goal)


def _row(request):
    return Row(request, "", False)


@suite.section(Versus.SELF)
def field(bench):
    """One field of a document of 10 MB over one of 1 KB, and that over a hash."""
    server = bench.fleet.start(bench.ours, SYNCED)
    for ours, of_hash in [("JSON.SET json:{k} $.{m}.id {t}", "HSET hash:{k} {m} {t}"),
                          ("JSON.GET json:{k} $.{m}.id", "HGET hash:{k} {m}")]:
        name, small = ours.split()[0], (_row(ours), KILOBYTE)
        _compare(bench, server, f"{name}, 10 MB over 1 KB", [(_row(ours), TEN_MEGABYTES), small], at_most(2))
        _compare(bench, server, f"{name} over {of_hash[:4]}", [small, (_row(of_hash), KILOBYTE)], at_most(1.5))


@suite.section(Versus.SELF)
def commands(bench):
    """Every command on 100,000 records or items, over the same on 10."""
    server, (rows, skipped) = bench.fleet.start(bench.ours, SYNCED), parse(REQUESTS.read_text())
    with Client(server.port) as client:
        if names := missing(client.call("COMMAND"), rows, skipped, CATEGORIES):
            raise Failure(f"modules.txt has no request for {', '.join(names)}")
    for row in rows:
        _compare(bench, server, row.name, [(row, TEN_MEGABYTES), (row, KILOBYTE)])


@suite.section(Versus.SELF)
def memory(bench):
    """The resident memory that documents of 1 KB add, over their text."""
    text, keys = document(KILOBYTE), bench.options.keys
    server = bench.fleet.start(bench.ours, IN_MEMORY)
    before = server.resident()
    with Client(server.port) as client:
        Driver(server, client, None).send([encode("JSON.SET", f"doc:{at}", "$", text) for at in range(keys)])
    bench.report.add(f"{keys:,} documents of {len(text):,} bytes", "memory", "bytes",
                     [server.resident() - before], [keys * len(text)], goal=at_most(1.2))
