"""Search: vectors against faiss's exact index, and queries and writes against baselines on the same build.

The packages of Redis lack its search module, so there is no peer. The section `vectors` needs a Python with faiss-cpu.
"""

import itertools
import random
import statistics
import struct
import threading
import time
from functools import partial

from ..report import at_most
from ..resp import Client, encode
from ..servers import IN_MEMORY, SYNCED
from ..suite import Suite, Versus
from ..system import Failure
from .commands import Driver

DIMENSIONS, NEAREST, TAGS = 384, 10, 100
VECTOR_INDEX = f"FT.CREATE i SCHEMA tag TAG v VECTOR FLAT 6 TYPE FLOAT32 DIM {DIMENSIONS} DISTANCE_METRIC L2".split()
PLAIN_INDEX = "FT.CREATE i SCHEMA tag TAG n NUMERIC".split()

suite = Suite(rounds=5, seconds=0.5, keys=100_000)


def _start(bench, topology, index, documents):
    """Returns a driver of a new server, whose index is complete."""
    server = bench.fleet.start(bench.ours, topology)
    driver = Driver(server, Client(server.port), None)
    driver.send([encode(*index)] if index else [])
    while chunk := [encode("HSET", *document) for document in itertools.islice(documents, 10_000)]:
        driver.send(chunk)
    driver.send([encode("FT.SEARCH", "i", "*", "LIMIT", 0, 0)] if index else [])
    return driver


def _cpu(bench, driver, request, count, seed):
    """Returns the leader's CPU time in microseconds for one `request(rng)`, which is sent in groups of `count`."""
    rng, end, before, sent = random.Random(seed), time.monotonic() + bench.options.seconds, driver.cpu(), 0
    while time.monotonic() < end:
        driver.send([encode(*request(rng)) for _ in range(count)])
        sent += count
    return (driver.cpu() - before) / sent / 1000


def _vector(rng):
    return struct.pack(f"{DIMENSIONS}f", *(rng.random() for _ in range(DIMENSIONS)))


def _nearest(vectors, condition, rng):
    query = f"{condition}=>[KNN {NEAREST} @v $v]"
    return "FT.SEARCH", "i", query, "NOCONTENT", "PARAMS", 2, "v", rng.choice(vectors), "DIALECT", 2


def _with_vectors(bench):
    rng = random.Random(1)
    vectors = [_vector(rng) for _ in range(bench.options.keys)]
    documents = ((f"doc:{at}", "tag", f"t{at % TAGS}", "v", vector) for at, vector in enumerate(vectors))
    return _start(bench, IN_MEMORY, VECTOR_INDEX, documents), vectors


@suite.section(Versus.FIXED)
def vectors(bench):
    """The 10 nearest vectors of 384 dimensions: over one thread of faiss, and with a filter over none."""
    try:
        import faiss
        import numpy
    except ImportError as error:
        raise Failure("this section needs faiss: run it with a Python that has the package faiss-cpu") from error
    (driver, stored), exact = _with_vectors(bench), faiss.IndexFlatL2(DIMENSIONS)
    faiss.omp_set_num_threads(1)
    matrix = numpy.frombuffer(b"".join(stored), numpy.float32).reshape(-1, DIMENSIONS)
    exact.add(matrix)
    found = driver.client.call(*_nearest(stored[:1], "*", random))[1:]
    if found != [f"doc:{at}".encode() for at in exact.search(matrix[:1], NEAREST)[1][0]]:
        raise Failure("Quorate and faiss have found different neighbours")

    def with_faiss(seed):
        rows, before = random.Random(seed).sample(range(len(stored)), 20), time.thread_time()
        for row in rows:
            exact.search(matrix[row:row + 1], NEAREST)
        return (time.thread_time() - before) / len(rows) * 1e6

    every, some = (partial(_cpu, bench, driver, partial(_nearest, stored, one), 5) for one in ("*", "@tag:{t7}"))
    ours, theirs, filtered = bench.interleave(every, with_faiss, some)
    bench.report.add("top 10, over faiss", "CPU", "us", ours, theirs, goal=at_most(1))
    bench.report.add("with a filter of 1%, over none", "CPU", "us", filtered, ours, goal=at_most(0.02))


@suite.section(Versus.FIXED)
def tags(bench):
    """A tag that 10 documents have, among a million documents over 10,000."""
    def side(count):
        # A tag's documents are spread over the whole index.
        documents = ((f"doc:{at}", "tag", f"t{at % (count // 10)}", "n", at) for at in range(count))
        return partial(_cpu, bench, _start(bench, IN_MEMORY, PLAIN_INDEX, documents),
                       lambda rng: ("FT.SEARCH", "i", f"@tag:{{t{rng.randrange(count // 10)}}}"), 100)

    bench.report.add("selective tag", "CPU", "us", *bench.interleave(side(1_000_000), side(10_000)), goal=at_most(1.5))


@suite.section(Versus.FIXED)
def writes(bench):
    """Pipelined writes of a tag and a number, with an index over none."""
    def document(rng):
        return f"doc:{rng.randrange(bench.options.keys)}", "tag", f"t{rng.randrange(TAGS)}", "n", rng.randrange(10**6)

    def side(index):
        documents = (document(random) for _ in range(bench.options.keys))
        return partial(_cpu, bench, _start(bench, SYNCED, index, documents), lambda rng: ("HSET", *document(rng)), 1000)

    bench.report.add("HSET", "leader CPU", "us", *bench.interleave(side(PLAIN_INDEX), side(None)), goal=at_most(2))


@suite.section(Versus.FIXED)
def bystander(bench):
    """One client's GET beside another's vector searches, over the same at rest."""
    driver, stored = _with_vectors(bench)

    def latency(is_busy, seed):
        is_over, rng, times = threading.Event(), random.Random(seed), []

        def search():
            while is_busy and not is_over.is_set():
                driver.client.call(*_nearest(stored, "*", rng))

        searcher = threading.Thread(target=search)
        searcher.start()
        with Client(driver.server.port) as client:
            for _ in range(500):
                time.sleep(0.001)
                begun = time.perf_counter()
                client.call("GET", "other")
                times.append((time.perf_counter() - begun) * 1e6)
        is_over.set()
        searcher.join()
        return statistics.quantiles(times, n=100)[-1]

    bench.report.add("GET", "p99", "us", *bench.interleave(partial(latency, True), partial(latency, False)), goal=at_most(2))
