"""Applications that list the Sentinels of both sites follow the primary, and are never restarted.

The primary moves to the other site and back. Then its site goes silent, and the standby is promoted.
Run pytest with -s to see how long each client takes to resume.
"""

import collections
import contextlib
import json
import re
import signal
import time

import redis
from nodes import running
from protected import eventually
from test_failover import WORKERS
from test_lost_site import admin
from trial import APPS, need, supervised

COUNTED = "switchover_bullmq.js"
# The clients' pauses between their attempts. After a lost site, their own timeouts add to that.
PLANNED_SECONDS_MAX = 10
LOST_SECONDS_MAX = 20


def test_applications_follow_a_switchover_a_switch_back_and_a_lost_site(tmp_path):
    apps = sorted({COUNTED, *(path.name for path in APPS.glob("failover_*"))} - {"failover_haproxy.py"})
    for app in apps:
        need(app)
    settings = f"archive:\n  url: {tmp_path / 'archive'}\n"
    with (running(3, "sync", sentinel=True, extra=settings) as east,
          running(3, "sync", sentinel=True, extra=f"{settings}  standby: true\n") as west,
          supervised(east, tmp_path, kills=True) as trial):
        ports = east.sentinel_ports + west.sentinel_ports
        trial.environment = {"APP_FAULT": "STOP", "APP_SENTINELS": json.dumps(ports)}
        for app in apps:
            for role in ["producer"] + ["worker"] * (app in WORKERS | {COUNTED}):
                trial.start(app, role)
        sentinel = redis.Sentinel([("127.0.0.1", port) for port in ports], socket_timeout=0.5)
        journal = trial.journal(COUNTED)

        def resume(event, seconds_max):
            since = time.time()
            for app in apps:
                def ends():
                    return [step.time for step in trial.journal(app)["worked"] if step.began > since]

                trial.wait(f"{app} works after {event}", lambda: len(ends()) >= 3)
                print(f"{app} resumed {min(ends()) - since:.1f} s after {event}")
                assert min(ends()) - since < seconds_max, f"{app} resumed late after {event}"

        def run_all_jobs():
            filed = {note.job for note in journal["worked"]}
            trial.wait("each job has run", lambda: filed <= {note.job for note in journal["ran"]})

        resume("the start", float("inf"))
        for old, new in (east, west), (west, east):
            assert {port for _, port in sentinel.discover_slaves("mymaster-standby")} == set(new.client_ports)
            admin(old, "demote")
            admin(new, "promote")
            resume("a switchover", PLANNED_SECONDS_MAX)
            sentinel.master_for("mymaster").set("site", new.client_ports[0])
            eventually("the old site follows", lambda: replica_has_write_of(sentinel, new))
        run_all_jobs()
        runs = collections.Counter(note.job for note in journal["ran"])
        assert [job for job, count in runs.items() if count > 1] == []
        for app in apps:
            # These would show a write to the old site, or a read from the standby.
            wrong = re.compile("READONLY|LOADING|AssertionError")
            assert [note.text for note in trial.journal(app)["error"] if wrong.search(note.text)] == [], app

        try:
            for process in east.processes.values():
                process.send_signal(signal.SIGSTOP)
            admin(west, "promote")
            resume("the loss of a site", LOST_SECONDS_MAX)
            assert sentinel.slave_for("mymaster-standby").get("site"), "a reader falls back to the primary"
        finally:
            for process in east.processes.values():
                process.send_signal(signal.SIGCONT)
        trial.wait("the old site is fenced", lambda: east.status(1)["archive"]["role"] == "fenced")
        resume("the return of the lost site", LOST_SECONDS_MAX)


def replica_has_write_of(sentinel, primary):
    with contextlib.suppress(redis.BusyLoadingError):
        return int(sentinel.slave_for("mymaster-standby").get("site") or 0) == primary.client_ports[0]
