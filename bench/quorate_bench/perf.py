"""Counts the kernel events of a running process with `perf stat`.

The tracepoints need root, or `kernel.perf_event_paranoid = -1` and a readable tracefs.
"""

import contextlib
import os
import re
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


def _stat(events):
    return ["perf", "stat", "--field-separator", ",", "--event", ",".join(events.values())]


def is_usable():
    """Returns whether perf is installed and may count all EVENTS."""
    try:
        output_of([*_stat(EVENTS), "true"], 60)
    except (OSError, Failure):
        return False
    return True


def parse(text, events=EVENTS):
    """Returns the count of each of the events in perf's output. Raises Failure if one is missing."""
    rows = [line.split(",") for line in text.splitlines()]
    counts = {row[2]: int(row[0]) for row in rows if len(row) > 2 and row[0].isdigit()}
    if missing := [event for event in events.values() if event not in counts]:
        raise Failure(f"perf did not count {missing[0]}:\n{text.strip()}")
    return {name: counts[event] for name, event in events.items()}


@contextlib.contextmanager
def counting(pid, events=EVENTS):
    """Yields a dict that receives the counts of all threads of a process when the block ends."""
    # perf takes a while to attach. It acknowledges the command `enable` once it is counting.
    control = ["--delay", "-1", "--control", "fd:0,1"]
    with subprocess.Popen([*_stat(events), *control, "--pid", str(pid)], text=True, stdin=subprocess.PIPE,
                          stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        counts = {}
        try:
            print("enable", file=process.stdin, flush=True)
            process.stdout.readline()
            yield counts
        finally:
            process.send_signal(signal.SIGINT)
        counts.update(parse(process.stderr.read(), events))


@contextlib.contextmanager
def allocation_events(binary):
    """Yields events for the heap allocations and reallocations of a Rust program. They are uprobes."""
    symbols = re.findall(r"(\S*__rust_(alloc|alloc_zeroed|realloc))$", output_of(["nm", binary]), re.MULTILINE)
    if not symbols:
        raise Failure(f"{binary} has no symbols for its allocator: use a build that is not stripped")
    group = f"quorate_{os.getpid()}"
    try:
        for symbol, name in symbols:
            output_of(["perf", "probe", "--no-demangle", "--exec", binary, f"{group}:{name}={symbol}"])
        yield {name: f"{group}:{name}" for _, name in symbols}
    finally:
        subprocess.run(["perf", "probe", "--quiet", "--del", f"{group}:*"], check=False)
