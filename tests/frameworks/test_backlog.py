"""BullMQ removes a backlog in one script, on small nodes with default settings."""

import pathlib
import subprocess

import pytest
from nodes import running
from trial import TIMEOUT, need

CLIENT = pathlib.Path(__file__).parents[2] / "bench/quorate_bench/jobs/bullmq_backlog.js"


@pytest.fixture(scope="module")
def cluster():
    with running(3, "sync", extra="process_memory: 512MiB\n", partitions=None) as small:
        yield small


@pytest.mark.parametrize("operation", ["drain", "clean", "trim"])
def test_backlog_of_20000_jobs_is_removed(cluster, operation):
    need(CLIENT.name)
    command = ["node", CLIENT, str(cluster.client_ports[1]), operation, "20000"]
    steps = subprocess.run(command, input="\n" * 3, capture_output=True, text=True, timeout=TIMEOUT)
    assert steps.stdout.split() == ["filled", "removed", "checked"], steps.stderr
