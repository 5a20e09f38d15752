"""Failures that an application with default client settings must not see.

Each app increments a counter, pushes consecutive numbers to a list, and pops them with BRPOP. The
counter and the popped numbers must rise by one each time, so every repeated or lost write and every
lost element is `miscounted`.

QUORATE_EVENTS sets the number of failures. Run pytest with -s to see the pauses.
"""

import contextlib
import json
import os
import signal
import statistics
import time

import pytest
import redis
from nodes import running
from trial import APPS, need, supervised

EVENTS = int(os.environ.get("QUORATE_EVENTS", 3))
COUNTED = sorted(path.name for path in APPS.glob("counted_*"))


@contextlib.contextmanager
def counting(directory, sentinel):
    """Yields a trial whose apps use node 2 or the Sentinels, and then checks their journals."""
    for app in COUNTED:
        need(app)
    with running(3, "sync", sentinel, partitions=None) as cluster, supervised(cluster, directory, True) as trial:
        trial.environment = {"APP_SENTINELS": json.dumps(cluster.sentinel_ports)}
        for app in COUNTED:
            trial.start(app, node=2)
        see_work(trial)
        yield trial
        see_work(trial)
        faults = {app: trial.journal(app)["error"] + trial.journal(app)["miscounted"] for app in COUNTED}
        assert faults == {app: [] for app in COUNTED}


def see_work(trial):
    since = time.time()
    for app in COUNTED:
        trial.wait(
            f"{app} works",
            lambda: {step.name for step in trial.journal(app)["worked"] if step.began > since} == {"incr", "pop"},
        )


def make_leader(cluster, node):
    """Returns whether a node leads, and otherwise requests that. The leader would follow the clients."""
    if cluster.leads(node):
        return True
    for leader in filter(cluster.leads, cluster.processes):
        with cluster.connect(leader) as client, contextlib.suppress(redis.ResponseError):
            client.execute_command("CLUSTER", "TRANSFER", 0, node)
    return False


def longest_pause(trial, since):
    """Returns the longest time between two increments of ioredis that ended after `since`."""
    steps = trial.journal("counted_ioredis.js")["worked"]
    return max(step.time - step.began for step in steps if step.name == "incr" and step.time > since)


@pytest.mark.parametrize("fault", ["KILL", "STOP"])
def test_clients_of_a_surviving_node_see_no_failure_of_the_leader(fault, tmp_path):
    pauses = []
    with counting(tmp_path, sentinel=False) as trial:
        cluster = trial.cluster
        for _ in range(EVENTS):
            trial.wait("node 1 leads", lambda: make_leader(cluster, 1))
            see_work(trial)
            failed = time.time()
            if fault == "KILL":
                cluster.kill(1)
            else:
                cluster.processes[1].send_signal(signal.SIGSTOP)
            see_work(trial)
            pauses.append(round(1000 * longest_pause(trial, failed)))
            if fault == "KILL":
                cluster.start(1)
            else:
                cluster.processes[1].send_signal(signal.SIGCONT)
            cluster.wait_ready()
        print(f"pauses after SIG{fault}, in ms: median {statistics.median(pauses)}, all {sorted(pauses)}")


def test_clients_of_the_sentinels_see_no_rolling_restart(tmp_path):
    with counting(tmp_path, sentinel=True) as trial:
        cluster = trial.cluster
        for event in range(EVENTS):
            process = cluster.processes.pop(node := event % 3 + 1)
            process.terminate()
            assert process.wait(60) == 0
            see_work(trial)
            cluster.start(node)
            cluster.wait_ready()
            see_work(trial)
