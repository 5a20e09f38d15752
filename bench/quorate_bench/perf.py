"""Counts the kernel events of a running process with `perf stat`.

The tracepoints need root, or `kernel.perf_event_paranoid = -1` and a readable tracefs.
"""

import contextlib
import signal
import subprocess

from .system import Failure, output_of

# A packet is one write to a socket. Each hand-off to an idle thread causes a context switch.
EVENTS = {
    "system calls": "raw_syscalls:sys_enter",
    "context switches": "context-switches",
    "packets": "sock:sock_send_length",
    "syncs": "syscalls:sys_enter_fdatasync",
}

_STAT = ["perf", "stat", "--field-separator", ",", "--event", ",".join(EVENTS.values())]


def is_usable():
    """Returns whether perf is installed and may count all EVENTS."""
    try:
        output_of([*_STAT, "true"], 60)
    except (OSError, Failure):
        return False
    return True


def parse(text):
    """Returns the count of each of the EVENTS in perf's output. Raises Failure if one is missing."""
    rows = [line.split(",") for line in text.splitlines()]
    counts = {row[2]: int(row[0]) for row in rows if len(row) > 2 and row[0].isdigit()}
    if missing := [event for event in EVENTS.values() if event not in counts]:
        raise Failure(f"perf did not count {missing[0]}:\n{text.strip()}")
    return {name: counts[event] for name, event in EVENTS.items()}


@contextlib.contextmanager
def counting(pid):
    """Yields a dict that receives the counts of all threads of a process when the block ends."""
    # perf takes a while to attach. It acknowledges the command `enable` once it is counting.
    control = ["--delay", "-1", "--control", "fd:0,1"]
    with subprocess.Popen([*_STAT, *control, "--pid", str(pid)], text=True, stdin=subprocess.PIPE,
                          stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        counts = {}
        try:
            print("enable", file=process.stdin, flush=True)
            process.stdout.readline()
            yield counts
        finally:
            process.send_signal(signal.SIGINT)
        counts.update(parse(process.stderr.read()))
