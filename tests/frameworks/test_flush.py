"""Undoes a FLUSHALL while the applications run, as docs/operating/recovery.md describes.

Sessions are merged into their live table. A queue, which has its own placement, is restored into a
spare table and drained there.
"""

import collections
import contextlib
import os
import subprocess
import time

import pytest
from nodes import running
from test_lost_site import admin
from test_migration import APP, UNFINISHED, Application
from trial import TIMEOUT, need, supervised

SESSIONS = "store_connect_redis.js"
JOBS, SPARE = 1, 9


@contextlib.contextmanager
def begin(directory):
    settings = f"archive:\n  url: {directory / 'archive'}\ntables:\n  - {{ index: {JOBS}, placement: jobs }}\n"
    with running(3, "sync", extra=settings) as cluster, supervised(cluster, directory, kills=False) as trial:
        trial.environment["APP_DB"] = str(JOBS)
        yield trial


def restore(trial, *options):
    """Restores the state before the flush, once the archive has it."""
    archive = trial.directory / "archive"
    history = [os.environ["QUORATE_BINARY"], "admin", "history", archive]
    trial.wait("the flush is archived",
               lambda: b"FLUSHALL" in subprocess.run(history, capture_output=True, timeout=TIMEOUT).stdout)
    admin(trial.cluster, "restore", archive, "--before", "flushall", *options)


def restore_queue(trial):
    """Restores the queue into the spare table, which programs use if they start afterwards."""
    restore(trial, "--db", str(JOBS), "--map-db", f"{JOBS}:{SPARE}")
    trial.environment["APP_DB"] = str(SPARE)


def test_bullmq_runs_every_job_from_before_and_after_the_flush(tmp_path):
    need(APP)
    with begin(tmp_path) as trial:
        # The short lease lets the locks of the restored active jobs expire.
        trial.environment["APP_KILLS"] = "true"
        app = Application(trial, trial.cluster.client_ports)
        live, spare = (trial.cluster.connect(1, db=table) for table in (JOBS, SPARE))

        def runs():
            return collections.Counter(run.job for run in app.journal["ran"])

        def submit(jobs, event):
            for job in jobs:
                app.producer.submit("file", job)
            app.wait_for(jobs, event)

        submit({"repeated"}, "ran")
        finished = app.file(2)
        app.wait_for(finished, "ran")
        active = {"hold-1", "hold-2"}
        submit(active, "held")
        waiting = app.file(5)
        app.wait_for(waiting, "filed")
        # The flush arrives among these jobs.
        racing = app.file(10)
        live.flushall()
        app.wait_for(racing, "filed")
        for job in active:
            (tmp_path / job).touch()
        later = app.file(5)
        app.wait_for(active | later, "ran")
        assert not waiting & set(runs())
        assert not live.exists("bull:jobs:repeat"), "the flush has deleted the scheduler"

        later |= app.file(5)
        restore_queue(trial)
        assert spare.exists("bull:jobs:repeat")
        trial.finish(trial.start(APP, "unschedule"))
        drainer = trial.start(APP, "worker", 1)
        later |= app.file(5)
        trial.wait("the spare table is drained", lambda: not spare.exists(*UNFINISHED))
        trial.stop(drainer)
        spare.flushdb()
        later |= app.file(1)
        app.wait_for(later, "ran")
        trial.wait("all jobs have finished", lambda: not live.exists(*UNFINISHED))

    assert set(runs()) == {note.job for note in app.journal["filed"]}
    assert {job for job, count in runs().items() if count > 1} - {"repeated"} == active
    due = {note.job: note.due for note in app.journal["filed"] if note.due}
    assert not [run for run in app.journal["ran"] if run.time < due.get(run.job, 0)]


@pytest.mark.parametrize("app", ["queue_celery.py", "queue_rq.py", "queue_sidekiq.rb"])
def test_waiting_jobs_of_other_queues_are_drained(tmp_path, app):
    need(app)
    with begin(tmp_path) as trial:
        journal, producer = trial.journal(app), trial.start(app, "producer")

        def file(name):
            jobs = [f"{kind}-{name}-{number}" for kind in ("plain", "delayed") for number in range(3)]
            for job in jobs:
                producer.submit("default" if "sidekiq" in app else "file", job)
            trial.wait("the jobs are filed", lambda: set(jobs) <= {note.job for note in journal["filed"]})
            return jobs

        jobs = file("before")
        trial.cluster.connect(1).flushall()
        trial.start(app, "worker", 2)
        jobs += file("after")
        restore_queue(trial)
        trial.start(app, "worker", 3)
        trial.wait("all jobs have run", lambda: len(journal["ran"]) >= len(jobs))

    assert sorted(run.job for run in journal["ran"]) == sorted(jobs)


def test_sessions_from_before_and_after_the_flush_are_valid(tmp_path):
    need(SESSIONS)
    with begin(tmp_path) as trial:
        journal, site = trial.journal(SESSIONS), trial.start(SESSIONS)

        def see_logins():
            since = time.time()
            trial.wait("users log in", lambda: sum(note.time > since for note in journal["written"]) >= 30)

        see_logins()
        trial.cluster.connect(1).flushall()
        see_logins()
        restore(trial, "--db", "0", "--merge")
        see_logins()
        trial.finish(site)

    assert not journal["error"]
    written = {note.key: note.value for note in journal["written"]}
    read = {note.key: note.value for note in journal["read at the end"]}
    wrong = [key for key in written if read[key] != written[key]]
    # The flush may fall between the login and the logout of one user per node. That session returns.
    assert len(wrong) <= 3 and not any(written[key] for key in wrong), wrong
