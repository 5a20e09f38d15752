"""Draws the README's chart of throughput ratios from existing CSV results.

Measure first, with Redis 8 as redis-server in the PATH:

  bench/run leader
  bench/run durable --only mset --against redis-server
"""

import argparse
import csv
import math
from pathlib import Path

from .plots import GRID, INK, MARGIN, document, text
from .system import REPOSITORY, Failure

# The cases are fixed, so that a new measurement cannot drop an unfavourable result.
# Each group is (title, peer, suite, {(section, case): label}).
WRITES = {"SET c=1 P=1": "SET, 1 client", "SET c=50 P=1": "SET, 50 clients",
          "SET c=200 P=16": "SET, 200 clients, pipeline of 16",
          "MSET c=50 P=16": "MSET of 2 keys, 50 clients, pipeline of 16"}


def _writes(section, first, end):
    return {(section, case): label for case, label in list(WRITES.items())[first:end]}


GROUPS = [
    ("One Redis {version} with appendfsync always", "redis", "leader", {
        **_writes("writes", 0, 4),
        ("bank", "c=50"): "Bank transfers with WATCH",
        ("bullmq", "BullMQ on the leader"): "BullMQ",
        ("sidekiq", "on the leader"): "Sidekiq",
        ("celery", "on the leader"): "Celery",
        ("rq", "on the leader"): "RQ"}),
    ("Redis {version} again, if Quorate has 60 partitions instead of one", "redis", "durable", {
        ("mset", "2 keys c=50 P=16"): WRITES["MSET c=50 P=16"]}),
    ("One Valkey {version} with appendfsync always", "valkey", "leader", _writes("valkey", 1, 3)),
    ("Three members of etcd {version}", "etcd", "leader", _writes("etcd", 0, 2)),
    ("PostgreSQL {version} with two standbys and a quorum commit", "postgres", "leader", {
        ("postgresql", "BullMQ on the leader"): "BullMQ"}),
    ("The floor: three processes that only copy and sync requests", "floor", "leader", _writes("floor", 1, 3)),
]
SUITES = list(dict.fromkeys(suite for _, _, suite, _ in GROUPS))

# In pixels. The plot extends from LEFT to RIGHT.
LEFT, RIGHT, ROW = 330, 660, 24
FASTER, SLOWER = "#54aeff", "#f0883e"


def add_subcommand(subparsers):
    parser = subparsers.add_parser("chart", help=__doc__.splitlines()[0], description=__doc__,
                                   formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--results", type=Path, default=REPOSITORY / "bench/results", metavar="DIR",
                        help="the directory of the CSV files (default: bench/results)")
    parser.add_argument("--output", type=Path, default=REPOSITORY / "docs/pictures/benchmark.svg",
                        metavar="FILE", help="default: docs/pictures/benchmark.svg")
    parser.set_defaults(run=run)


def run(options, _build):
    results = {suite: list(csv.DictReader((options.results / f"{suite}.csv").read_text().splitlines()))
               for suite in SUITES}
    options.output.write_text(draw(results), encoding="utf-8")
    print(f"the chart is in {options.output}")
    return 0


def find(results, peer, suite, section, case):
    """Returns the throughput row of a case, which must compare Quorate with `peer`."""
    for row in results[suite]:
        if ((row["section"], row["case"], row["metric"]) == (section, case, "throughput")
                and row["binary"].startswith("quorate") and row["peer"].startswith(peer)):
            return row
    raise Failure(f"{suite}.csv has no result against {peer} for {section}, {case}: "
                  "run the commands in `bench/run chart --help`")


def draw(results):
    """Returns the SVG document, given the CSV rows of each suite."""
    groups = [(title, suite, {label: find(results, peer, suite, *case) for case, label in cases.items()})
              for title, peer, suite, cases in GROUPS]
    rows = [row for _, _, bars in groups for row in bars.values()]
    conditions, peers = {(row["binary"], row["cores"]) for row in rows}, {row["peer"] for row in rows}
    if len(conditions) > 1 or len(peers) > len({peer for _, peer, _, _ in GROUPS}):
        raise Failure(f"the results mix builds or machines: {conditions}, {peers}; measure again")
    (binary, cores), = conditions

    # On a logarithmic axis, half and double the throughput have bars of equal length.
    lowest = min(-1, math.floor(math.log2(min(float(row["min"]) for row in rows))))
    highest = max(1, math.ceil(math.log2(max(float(row["max"]) for row in rows))))

    def position(ratio):
        return LEFT + (RIGHT - LEFT) * (math.log2(ratio) - lowest) / (highest - lowest)

    parts = [text(MARGIN, 30, "Throughput of three synced Quorate nodes, divided by that of:",
                  'font-size="17" font-weight="bold"'),
             text(position(1) - 8, 56, "← slower", 'text-anchor="end"'),
             text(position(1) + 8, 56, "faster →")]
    y = 56
    for title, _, bars in groups:
        y += ROW + 4
        version = next(iter(bars.values()))["peer"].split()[1]
        parts.append(text(MARGIN, y, title.format(version=version), 'font-weight="bold"'))
        for power in range(lowest, highest + 1):
            parts.append(f'<path d="M{position(2 ** power):.1f} {y + 8}v{ROW * len(bars)}" '
                         f'stroke="{GRID if power else INK}"/>')
        for label, row in bars.items():
            y += ROW
            ratio, low, high = (float(row[column]) for column in ("ratio", "min", "max"))
            start, end = sorted((position(1), position(ratio)))
            parts += [
                text(MARGIN + 12, y, label),
                f'<rect x="{start:.1f}" y="{y - 12}" width="{end - start:.1f}" height="16" '
                f'fill="{FASTER if ratio >= 1 else SLOWER}"/>',
                f'<path d="M{position(low):.1f} {y - 8}v8m0 -4H{position(high):.1f}m0 -4v8" '
                f'stroke="{INK}" fill="none"/>',
                text(RIGHT + 14, y, f"{ratio:.2f}× ({low:.2f}–{high:.2f})")]
    y += ROW
    parts += [text(position(2 ** power), y, f"{2 ** power:g}×", 'text-anchor="middle"')
              for power in range(lowest, highest + 1)]
    settings = {suite: row["settings"] for _, suite, bars in groups for row in bars.values()}
    y += 8
    for line in ["Bars show the median of alternating rounds; whiskers show the minimum and maximum.",
                 f"{binary}, default settings with one worker thread per node. Clients use the leader.",
                 f"All servers and the load generator share one machine with {cores} cores.",
                 *(f"bench/run {suite}: {values}" for suite, values in settings.items())]:
        y += 17
        parts.append(text(MARGIN, y, line, 'font-size="12"'))
    return document(parts, y + MARGIN)
