#!/usr/bin/env python3
"""Write amplification: bytes that a node writes to its disk / bytes of keys and values that clients
write, while a table with three synced replicas is overwritten at random."""

import argparse
import contextlib
import json
import signal
import sys
from pathlib import Path

from durable import Ask, DurableFleet, status
from peers import SIGNALS, Failure, called

GOAL = 4
FULL_MIB = 2048
STEPS = 4  # of one pass over the table: the room on disk is looked at after each


def written(cluster):
    """Of each node: bytes that the kernel has written for it, and bytes of its log's batches."""
    figures = []
    for node, process in enumerate(cluster.processes):
        lines = Path(f"/proc/{process.pid}/io").read_text().splitlines()
        disk = int(dict(line.split(": ") for line in lines)["write_bytes"])
        figures.append((disk, status(cluster.port + node)["now"]["log_bytes"]))
    return figures


def room(cluster):
    """Bytes of a node's files, on average."""
    total = 0
    for file in cluster.folder.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            total += file.stat().st_size
    return total / len(cluster.processes)


def measure(options):
    ask = Ask(options.clients, options.pipeline, value_size=options.value_size)
    item, table = ask.key_size + ask.value_size, options.mib << 20
    options.keys = table // item
    extra = ""
    if options.mib < FULL_MIB:
        # The defaults, in proportion.
        extra = (f"replication: {{ segment: {table // 32}, snapshot_after: {table // 8}, "
                 f"retain: {table // 128} }}")
    with DurableFleet(options) as fleet:
        cluster = fleet.quorate_cluster("cluster", extra=extra)

        def write(requests, *more):
            command = [*ask.command(options, cluster), "--requests", str(requests), *more]
            summary = json.loads(called(command, options.limit))
            if summary["errors"]:
                print(f"  not counted: {summary['errors']} errors, as {summary['first_error']}")
            return (summary["ops"] - summary["errors"]) * item

        print(f"{options.keys:,} keys of {item} B, {ask.name}: filled, and overwritten once",
              flush=True)
        write(options.keys, "--prefill")
        before, asked, most = written(cluster), 0, 0
        for step in range(options.passes * STEPS):
            asked += write(options.keys // STEPS, "--seed", str(100 + step))
            most = max(most, room(cluster))
        ratios = [[(late - early) / asked for early, late in zip(*node)]
                  for node in zip(before, written(cluster))]
    for node, (disk, log) in enumerate(ratios, 1):
        print(f"node {node}: {disk:.2f} bytes a byte, of which the log's batches are {log:.2f}")
    worst = max(disk for disk, _ in ratios)
    if worst < 1:
        raise Failure("the kernel counts no writes here: set TMPDIR to a folder on a disk")
    print(f"clients wrote {asked >> 20:,} MiB; a node's files took up to {most / table:.2f} tables")
    print(f"write amplification {worst:.2f}, goal <= {GOAL}{'' if worst <= GOAL else '  MISSED'}")


def main():
    parser = argparse.ArgumentParser(prog="bench/amplification.sh", description=__doc__)
    add = parser.add_argument
    add("--mib", type=int, default=FULL_MIB, help="the table's keys and values (2048)")
    add("--value-size", type=int, default=1024, help="(1024)")
    add("--passes", type=int, default=3, help="how often the table is overwritten (3)")
    add("--clients", type=int, default=50, help="(50)")
    add("--pipeline", type=int, default=16, help="(16)")
    add("--quorate", default="target/release/quorate", help="the binary")
    add("--base", type=int, default=27000, help="ports are looked for from here (27000)")
    add("--limit", type=int, default=1800, help="seconds that one load may take (1800)")
    options = parser.parse_args()
    if options.mib < 32 or options.passes < 1:
        parser.error("the table has 32 MiB at least, and there must be a pass")
    options.quorate = options.generator = str(Path(options.quorate).resolve())
    for number in SIGNALS:
        # On the way out the Fleet stops what it started.
        signal.signal(number, lambda *_: sys.exit("told to stop"))
    try:
        measure(options)
    except (Failure, OSError) as failure:
        sys.exit(f"error: {failure}")


if __name__ == "__main__":
    main()
