"""Shared settings, journal and driver loops for the Python apps."""

import concurrent.futures
import contextlib
import itertools
import json
import math
import os
import random
import sys
import threading
import time

HOST = os.environ["APP_HOST"]
PORTS = dict(enumerate(json.loads(os.environ["APP_PORTS"]), 1))
SENTINELS = [(HOST, port) for port in json.loads(os.environ.get("APP_SENTINELS", "[]"))]
NODE = int(os.environ["APP_NODE"])
DB = int(os.environ.get("APP_DB", 0))
JOURNAL = os.environ["APP_JOURNAL"]
KILLS = json.loads(os.environ["APP_KILLS"])
# Average seconds between a client's steps. The pause leaves CPU time for the nodes.
PACE = 0.03
# Seconds until a client's locks and jobs are released. Only tests with kills need a short lease.
LEASE = 3 if KILLS else 600


def url(node=NODE):
    return f"redis://{HOST}:{PORTS[node]}/{DB}"


def note(event, node=NODE, **fields):
    """Appends a line in one write, so that the lines of several processes do not mix."""
    line = json.dumps({"event": event, "time": time.time(), "node": node, **fields})
    with open(JOURNAL, "ab", buffering=0) as journal:
        journal.write(f"{line}\n".encode())


@contextlib.contextmanager
def noting_errors():
    try:
        yield
    except Exception as error:
        note("error", text=repr(error))


def main(**roles):
    roles[sys.argv.pop()]()


def at_every_node(step):
    """Calls `step(node, number)` repeatedly, in one thread per node, until stdin closes."""
    ended = threading.Event()

    def client(node):
        for number in itertools.count():
            if ended.wait(random.uniform(0, 2 * PACE)):
                return
            with noting_errors():
                step(node, number)

    with concurrent.futures.ThreadPoolExecutor(len(PORTS)) as threads:
        threads.map(client, PORTS)
        sys.stdin.read()
        ended.set()


def repeat(step):
    """Calls `step` until the process is killed, and records each success."""
    while True:
        time.sleep(0.1)
        began = time.time()
        with noting_errors():
            step()
            note("worked", began=began)


def repeat_jobs(file, is_done):
    """Enqueues one job after another, and records each result.

    A failure can lose a job, so the next one is enqueued after at most a second.
    """
    pending = {}
    while True:
        time.sleep(0.1)
        with noting_errors():
            if (now := time.time()) > max(pending, default=0) + 1:
                pending[now] = file()
            for began in sorted(pending, reverse=True):
                if is_done(pending[began]):
                    note("worked", began=began)
                    pending = {time: job for time, job in pending.items() if time > began}
                    break


def contend(lock_of, acquire):
    """Competes for `lock_of(node, name, lease)`. `acquire(lock)` waits at most one second."""
    kept = lock_of(1, "kept", 600)
    assert kept.acquire(blocking=False)

    def step(node, _):
        note("tried", node, granted=lock_of(node, "kept", 600).acquire(blocking=False))
        lock, asked = lock_of(node, "turns", LEASE), time.time()
        if acquire(lock):
            entered = time.time()
            time.sleep(PACE)  # The work that the lock guards.
            note("held", node, asked=asked, lease=LEASE, entered=entered, left=time.time())
            lock.release()

    at_every_node(step)
    kept.extend(600)
    kept.release()
    note("tried after release", granted=lock_of(2, "kept", 600).acquire(blocking=False))


def produce(file, result):
    """Executes the test's commands. A job that fails to enqueue is not retried."""
    handles = {}
    for order, job in map(str.split, sys.stdin):
        if order == "result":
            note("result", job=job, value=result(handles[job]))
            continue
        # Round up to a whole second, which is the resolution of RQ's scheduler.
        due = math.ceil(time.time() + 0.5) if job.startswith("delayed") else None
        with noting_errors():
            handles[job] = file(job, due)
            note("filed", job=job, due=due)


def work(job):
    """Runs one job."""
    if job.startswith("flaky") and not os.path.exists(job):
        note("failed", job=job)
        os.mkdir(job)
        raise RuntimeError("the first attempt fails")
    note("ran", job=job)
    return job.upper()


def keep_filing(file):
    """Enqueues numbered jobs until standard input closes."""
    ended = threading.Event()
    threading.Thread(target=lambda: (sys.stdin.read(), ended.set()), daemon=True).start()
    for number in itertools.count():
        if ended.wait(2 * PACE):
            return
        with noting_errors():
            file(job := f"plain-{number}")
            note("filed", job=job)
