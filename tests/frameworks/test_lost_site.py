"""Loses the whole site of a BullMQ application, and continues it from the archive.

The application works on the primary during splits, merges and kills. It then continues on a restored
cluster or on a promoted standby, where each waiting job must run exactly once.
"""

import os
import shutil
import subprocess
import time

import pytest
from nodes import running
from test_migration import APP, UNFINISHED, Application
from trial import TIMEOUT, need, supervised


def admin(cluster, *arguments):
    command = [os.environ["QUORATE_BINARY"], "admin", "--yes", "--config", cluster.file, *arguments]
    subprocess.run(command, check=True, timeout=TIMEOUT)


@pytest.mark.parametrize("is_promoted", [False, True], ids=["restore", "promote"])
def test_waiting_jobs_run_once_at_the_new_site(tmp_path, is_promoted):
    need(APP)
    archive = tmp_path / "archive"
    settings = f"archive:\n  url: {archive}\n"
    with (running(3, "sync", extra=settings) as primary,
          running(3, "sync", extra=f"{settings}  standby: true\n" * is_promoted) as other,
          supervised(primary, tmp_path, kills=False) as trial):
        old = Application(trial, [primary.client_ports[2]] * 3)
        for node in (1, 2):
            old.wait_for(old.file(3), "ran")
            trial.wait("all jobs have finished", lambda: not primary.connect(3).exists(*UNFINISHED))
            with trial.without(node):
                pass
        with primary.repartitioning():
            old.wait_for(old.file(10), "ran")
        trial.stop(*old.workers)
        waiting = old.file(5)
        old.wait_for(waiting, "filed")
        trial.finish(old.producer)
        now_ms = time.time() * 1000
        trial.wait("the jobs are archived",
                   lambda: any((primary.status(node)["archive"]["newest"] or 0) > now_ms for node in primary.processes))
        for node in list(primary.processes):
            primary.kill(node)
        shutil.rmtree(primary.directory / "data")

        admin(other, *(["promote"] if is_promoted else ["restore", archive]))
        earlier = len(old.journal["ran"])
        new = Application(trial, other.client_ports)
        new.wait_for(waiting, "ran")
        trial.wait("all jobs have finished", lambda: not other.connect(1).exists(*UNFINISHED))

    assert sorted(run.job for run in new.journal["ran"][earlier:]) == sorted(waiting)
