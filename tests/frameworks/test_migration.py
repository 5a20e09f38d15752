"""Moves a running BullMQ application from Redis to Quorate with `admin follow` and `admin cutover`.

The application starts on Redis, and works there while the cluster loads the snapshot and follows.
The workers shut down gracefully before the cut-over, as in a deployment, while the producer goes on
filing jobs. The application then restarts on the cluster. Every job must run exactly once.
"""

import collections
import contextlib
import itertools
import json
import os
import shutil
import subprocess

import pytest
import redis
from nodes import free_ports, is_free
from trial import TIMEOUT, begin, need

APP = "queue_bullmq.js"
KINDS = ["plain", "flaky", "delayed", "joined"]
UNFINISHED = [f"bull:jobs:{state}" for state in ("wait", "active", "delayed", "waiting-children", "failed")]


@contextlib.contextmanager
def background(command, log):
    with log.open("ab") as output:
        process = subprocess.Popen(command, cwd=log.parent, stdout=output, stderr=output)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


class Application:
    """A producer and two workers, which connect to the given ports."""

    numbers = itertools.count()

    def __init__(self, trial, ports):
        trial.environment["APP_PORTS"] = json.dumps(ports)
        self.trial = trial
        self.journal = trial.journal(APP)
        self.producer = trial.start(APP, "producer", 1)
        self.workers = [trial.start(APP, "worker", node) for node in (2, 3)]

    def file(self, each):
        jobs = [f"{kind}-{next(self.numbers)}" for kind in KINDS * each]
        for job in jobs:
            self.producer.submit("file", job)
        return set(jobs)

    def wait_for(self, jobs, event):
        self.trial.wait(f"jobs are '{event}'", lambda: jobs <= {note.job for note in self.journal[event]})


def test_every_job_runs_once_across_the_cut_over(tmp_path):
    need(APP)
    if not shutil.which("redis-server"):
        pytest.skip("SKIPPED: no redis-server")
    (port,) = free_ports(1)
    url = f"redis://127.0.0.1:{port}"
    server = ["redis-server", "--port", str(port), "--bind", "127.0.0.1", "--save", ""]
    server += ["--repl-diskless-sync-delay", "0"]
    with begin(tmp_path, kills=False) as trial, background(server, tmp_path / "redis.log"):
        binary = os.path.abspath(os.environ["QUORATE_BINARY"])
        admin = [binary, "--role", "admin", "--yes", "--config", trial.cluster.file]
        trial.wait("Redis listens", lambda: not is_free(port))
        source = redis.Redis(port=port, socket_timeout=TIMEOUT)
        old = Application(trial, [port] * 3)
        old.wait_for(old.file(2), "ran")

        # Jobs in every state reach the cluster through both the snapshot and the command stream.
        jobs = old.file(5)
        with background([*admin, "follow", url], tmp_path / "follow.log") as follower:
            trial.wait("the follower is attached", lambda: source.info()["connected_slaves"])
            jobs |= old.file(5)
            old.wait_for(jobs, "ran")
            jobs |= old.file(5)
            old.wait_for(jobs, "filed")
            trial.stop(*old.workers)
            waiting = old.file(3)
            old.wait_for(waiting, "filed")
            trial.finish(old.producer)
            subprocess.run([*admin, "cutover", url], check=True, timeout=TIMEOUT)
            assert follower.wait(TIMEOUT) == 0
        subprocess.run([*admin, "compare", url], check=True, timeout=TIMEOUT)
        assert not waiting & {run.job for run in old.journal["ran"]}

        new = Application(trial, trial.cluster.client_ports)
        new.wait_for(jobs | waiting | new.file(2), "ran")
        target = trial.cluster.connect(1)
        trial.wait("all jobs have finished", lambda: not target.exists(*UNFINISHED))

    journal = new.journal
    assert not journal["error"]
    runs = collections.Counter(run.job for run in journal["ran"])
    assert runs == collections.Counter(note.job for note in journal["filed"])
    due = {note.job: note.due for note in journal["filed"] if note.due}
    assert not [run for run in journal["ran"] if run.time < due.get(run.job, 0)]
