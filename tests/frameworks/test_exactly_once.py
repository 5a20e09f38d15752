"""Failures that an application with default client settings must not see.

Each `counted` app increments a counter, pushes consecutive numbers to a list, and pops them with BRPOP. The
counter and the popped numbers must rise by one each time, so every repeated or lost write and every
lost element is `miscounted`. Each `default` app is a job queue.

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
from nodes import LOOPBACK, Network, running
from trial import APPS, need, supervised

EVENTS = int(os.environ.get("QUORATE_EVENTS", 3))
COUNTED = sorted(path.name for path in APPS.glob("counted_*"))
QUEUES = sorted(path.name for path in APPS.glob("default_*"))


@contextlib.contextmanager
def begin(directory, apps, route, fault):
    """Yields a trial whose apps use the route "node", "sentinel" or "proxy"."""
    for app in apps:
        need(app)
    if fault == "cut" and os.geteuid() != 0:
        pytest.skip("SKIPPED: network namespaces need root")
    with contextlib.ExitStack() as stack:
        network = stack.enter_context(Network()) if fault == "cut" else None
        cluster = stack.enter_context(running(3, "sync", route == "sentinel", partitions=None, network=network))
        environment = {"APP_SENTINELS": json.dumps(cluster.sentinel_ports)}
        if route == "proxy":
            ports = [stack.enter_context(cluster.proxy())] * 3
            environment |= {"APP_HOST": LOOPBACK, "APP_PORTS": json.dumps(ports)}
        trial = stack.enter_context(supervised(cluster, directory, True))
        trial.environment = environment
        yield trial


@contextlib.contextmanager
def counting(directory, route, fault):
    """Yields a trial with the counting apps, and then checks their journals."""
    with begin(directory, COUNTED, route, fault) as trial:
        for app in COUNTED:
            trial.start(app, node=2)
        see_work(trial)
        yield trial
        see_work(trial)
        faults = {app: trial.journal(app)["error"] + trial.journal(app)["miscounted"] for app in COUNTED}
        assert faults == {app: [] for app in COUNTED}


@contextlib.contextmanager
def failing(cluster, node, fault):
    """Makes a node fail, and afterwards waits until it has recovered."""
    process = cluster.processes[node]
    with contextlib.ExitStack() as repairs:
        repairs.callback(cluster.wait_ready)
        if fault == "cut":
            repairs.enter_context(cluster.network.cutting(node))
        elif fault == "hang":
            process.send_signal(signal.SIGSTOP)
            repairs.callback(process.send_signal, signal.SIGCONT)
        elif fault == "kill":
            cluster.kill(node)
            repairs.callback(cluster.start, node)
        else:
            cluster.processes.pop(node).terminate()
            assert process.wait(60) == 0
            repairs.callback(cluster.start, node)
        yield


def victim(trial, event):
    """Returns the leader, which has the proxy's clients. For every fourth event it returns another node."""
    cluster = trial.cluster
    trial.wait("a node leads", lambda: any(map(cluster.leads, cluster.processes)))
    return max(cluster.processes, key=lambda node: bool(cluster.leads(node)) != (event % 4 == 3))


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


def measure(trial, node, fault):
    """Makes a node fail under the counting apps, and returns their pause in ms."""
    see_work(trial)
    failed = time.time()
    with failing(trial.cluster, node, fault):
        see_work(trial)
        return round(1000 * longest_pause(trial, failed))


def report(what, pauses):
    print(f"pauses {what}, in ms: median {statistics.median(pauses)}, all {sorted(pauses)}")


@pytest.mark.parametrize("fault", ["kill", "hang", "cut"])
def test_clients_of_a_surviving_node_see_no_failure_of_the_leader(fault, tmp_path):
    pauses = []
    with counting(tmp_path, "node", fault) as trial:
        for _ in range(EVENTS):
            trial.wait("node 1 leads", lambda: make_leader(trial.cluster, 1))
            pauses.append(measure(trial, 1, fault))
        report(f"on a surviving node after a {fault}", pauses)


@pytest.mark.parametrize("fault", ["kill", "hang", "cut", "restart"])
def test_clients_of_the_proxy_see_no_failure_of_any_node(fault, tmp_path):
    with counting(tmp_path, "proxy", fault) as trial:
        pauses = [measure(trial, victim(trial, event), fault) for event in range(EVENTS)]
        report(f"through the proxy after a {fault}", pauses)


def test_clients_of_the_sentinels_see_no_rolling_restart(tmp_path):
    with counting(tmp_path, "sentinel", "restart") as trial:
        for event in range(EVENTS):
            measure(trial, event % 3 + 1, "restart")


@pytest.mark.parametrize("app", QUEUES)
def test_every_job_runs_once_through_the_proxy(app, tmp_path):
    with begin(tmp_path, [app], "proxy", "kill") as trial:

        def jobs(event):
            return sorted(note.job for note in trial.journal(app)[event])

        def see_jobs():
            count = len(jobs("ran"))
            trial.wait("jobs run", lambda: len(jobs("ran")) > count + 5)

        # The trial has no record of kills, so it does not restart a worker that exits.
        producer, _ = trial.start(app, "producer"), trial.start(app, "worker")
        for event in range(EVENTS):
            see_jobs()
            with failing(trial.cluster, victim(trial, event), "kill"):
                see_jobs()
        trial.finish(producer)
        trial.wait("all jobs have run", lambda: set(jobs("filed")) <= set(jobs("ran")))
        assert (jobs("ran"), trial.journal(app)["error"]) == (jobs("filed"), [])
