"""Errors, subprocesses and polling."""

import os
import shlex
import subprocess
import time
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
TARGET = REPOSITORY / os.environ.get("CARGO_TARGET_DIR", "target")


class Failure(Exception):
    """An error that ends the current section. Its message is shown to the user."""


def output_of(command, timeout=None, **options):
    """Runs a command and returns its standard output. Raises Failure unless it succeeds."""
    command = [str(word) for word in command]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=timeout,
                              stdin=subprocess.DEVNULL, **options)
    except subprocess.TimeoutExpired:
        raise Failure(f"timed out after {timeout:.0f} s: {' '.join(command)}") from None
    if done.returncode != 0:
        raise Failure(f"exit status {done.returncode}: {' '.join(command)}\n{done.stderr.strip()}")
    return done.stdout


def wait_until(description, condition, timeout=60):
    """Polls `condition` until it is true, and returns the elapsed seconds."""
    start = time.monotonic()
    while not condition():
        if time.monotonic() - start > timeout:
            raise Failure(f"timed out after {timeout} s waiting until {description}")
        time.sleep(max(0.01, (time.monotonic() - start) / 50))  # keeps the result within 2%
    return time.monotonic() - start


def describe_machine(run_script, directory):
    """Returns a machine's processors, its load, and the file system of `directory`.

    `run_script` runs a shell script on that machine and returns its output.
    """
    cores, load, file_system, *model = run_script(
        f"nproc; cut -d' ' -f1 /proc/loadavg; df -PT {shlex.quote(str(directory))} | "
        "awk 'NR == 2 { print $2 }'; sed -n 's/^model name[^:]*: //p' /proc/cpuinfo").splitlines()
    return (f"{cores} cores{f' ({model[0]})' if model else ''}, data on {file_system}, "
            f"load average {load} at the start")
