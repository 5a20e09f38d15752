"""Clients that know only the Sentinel addresses, or HAProxy's, continue when their node fails.

All clients connect from one address, so the Sentinels give them the same node. That node then
fails, and stays down. Run pytest with -s to see how long each client takes to resume.
"""

import json
import pathlib
import re
import shutil
import signal
import socket
import subprocess
import time

import pytest
import redis
from nodes import Cluster, free_ports, running
from protected import eventually
from trial import APPS, need, supervised

WORKERS = {"failover_bullmq.js", "failover_celery.py", "failover_rq.py"}
# The cluster recovers in about a second, which the simulator's scenarios assert. The rest is the
# clients' own timeouts. The slowest is Celery's worker, with three socket timeouts in a row.
RESUME_SECONDS_MAX = 10
PAGE = pathlib.Path(__file__).parents[2] / "docs/using/failover.md"


@pytest.fixture
def haproxy(tmp_path):
    """Yields a function that starts HAProxy with the manual's configuration and returns its port."""
    if not shutil.which("haproxy"):
        pytest.skip("SKIPPED: no haproxy")
    processes = []

    def start(cluster, first):
        # HAProxy gives its first client to its first server.
        order = sorted(range(3), key=lambda index: index + 1 != first)
        [port] = free_ports(1)
        ports = {"6379": port}
        for number, index in enumerate(order, 1):
            ports[f"700{number}"] = cluster.client_ports[index]
            ports[f"720{number}"] = cluster.http_ports[index]
        text = re.search(r"```haproxy\n(.*?)```", PAGE.read_text(), re.S)[1]
        file = tmp_path / "haproxy.cfg"
        file.write_text(re.sub(r"\b\d{4}\b", lambda word: str(ports.get(word[0], word[0])), text))
        processes.append(subprocess.Popen(["haproxy", "-db", "-f", file]))
        return port

    yield start
    for process in processes:
        process.kill()
        process.wait()


@pytest.fixture
def isolated(tmp_path):
    """Yields the Sentinel port of a node of another cluster, which reaches none of its peers."""
    (tmp_path / "isolated").mkdir()
    cluster = Cluster(tmp_path / "isolated", 3, "sync", sentinel=True)
    cluster.start(1)
    try:
        port = cluster.sentinel_ports[0]
        eventually("a listener", lambda: socket.create_connection(("127.0.0.1", port))).close()
        yield port
    finally:
        cluster.kill(1)


@pytest.mark.parametrize(
    ("fault", "sentinel"),
    [("KILL", "first"), ("STOP", "first"), ("STOP", "last"), ("TERM", "second")],
)
def test_clients_resume_on_another_node(fault, sentinel, haproxy, request, tmp_path):
    """`sentinel` is the position of the failing node in the clients' list of Sentinels.

    If it is second, the first is a Sentinel without a quorum, which every client must skip.
    """
    apps = sorted(path.name for path in APPS.glob("failover_*"))
    for app in apps:
        need(app)
    with running(3, "sync", sentinel=True) as cluster, supervised(cluster, tmp_path, True) as trial:
        with redis.Redis("127.0.0.1", cluster.sentinel_ports[0]) as client:
            _, port = client.sentinel_get_master_addr_by_name("mymaster")
        node = cluster.client_ports.index(port) + 1
        own = cluster.sentinel_ports[node - 1]
        ports = sorted(cluster.sentinel_ports, key=lambda port: (port == own) == (sentinel == "last"))
        if sentinel == "second":
            ports.insert(0, request.getfixturevalue("isolated"))
        trial.environment = {
            "APP_FAULT": fault,
            "APP_PROXY": str(haproxy(cluster, node)),
            "APP_SENTINELS": json.dumps(ports),
        }
        for app in apps:
            for role in ["producer"] + ["worker"] * (app in WORKERS):
                trial.start(app, role, node % 3 + 1)

        def work_after(since):
            """Waits for steps that began after `since`, and returns when each app's first ended."""

            def ends(app):
                return [step.time for step in trial.journal(app)["worked"] if step.began > since]

            for app in apps:
                trial.wait(f"{app} works", lambda: len(ends(app)) >= 3)
            return {app: min(ends(app)) for app in apps}

        work_after(0)
        work_after(time.time())
        process = cluster.processes.pop(node)
        try:
            trial.killed.append(node)
            failed = time.time()
            process.send_signal(signal.Signals[f"SIG{fault}"])
            if fault != "STOP":
                assert process.wait(60) == (0 if fault == "TERM" else -signal.SIGKILL)
            # A stopping node still serves, so only the time after its exit counts.
            failed = time.time() if fault == "TERM" else failed
            for app, end in work_after(time.time()).items():
                print(f"{app} resumed {end - failed:.1f} s after SIG{fault} ({sentinel} Sentinel)")
                assert end - failed < RESUME_SECONDS_MAX, f"{app} resumed late"
        finally:
            process.kill()
            process.wait()
