"""Runs the clients of job queues, which are in jobs/.

A producer reads a duration in seconds from its standard input, keeps a fixed number of empty jobs
in flight for that long, and prints how many have completed.
"""

import shutil
import subprocess
from pathlib import Path

from .system import REPOSITORY, TARGET, Failure, output_of

JOBS = Path(__file__).resolve().parent / "jobs"
FRAMEWORKS = TARGET / "frameworks"
PYTHON = FRAMEWORKS / "venv/bin/python"
NODE = ["env", f"NODE_PATH={FRAMEWORKS / 'node_modules'}", "node"]


def install(report, *programs):
    """Installs the frameworks. Returns false, with a note, if one of the programs is missing."""
    if missing := [name for name in programs if not shutil.which(name)]:
        report.note(f"skipped, because {' and '.join(missing)} could not be found")
        return False
    output_of([REPOSITORY / "tests/install.sh", "frameworks"])
    return True


def start_producer(bench, command):
    """Returns a function that runs one round of jobs, and returns their number."""
    producer = bench.fleet.spawn("producer", command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def produce():
        print(bench.options.seconds, file=producer.process.stdin, flush=True)
        if completed := producer.process.stdout.readline():
            return int(completed)
        raise Failure(f"the producer exited:\n{producer.log_tail()}")

    return produce


def start_pair(bench, command, producer_port, worker_port):
    """Like `start_producer`, for a client whose worker is a separate process."""
    bench.fleet.spawn("worker", [*command, "worker", worker_port])
    return start_producer(bench, [*command, "producer", producer_port])
