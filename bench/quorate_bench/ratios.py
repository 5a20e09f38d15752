"""The part of results.md that shows the CSV files of `bench/run leader` and `bench/run commands`."""

import csv
import math

from .plots import BOLD, END, GRID, INK, MARGIN, MIDDLE, SMALL, document, table, text
from .system import Failure

# The cases are fixed, so that a new measurement cannot drop an unfavourable result.
CASES = {
    "SET c=1 P=1": "SET, 1 client",
    "SET c=8 P=1": "SET, 8 clients",
    "SET c=50 P=1": "SET, 50 clients",
    "SET c=200 P=16": "SET, 200 clients, pipeline of 16",
    "MSET c=50 P=16": "MSET of 2 keys, 50 clients, pipeline of 16",
    "YCSB B c=50 P=1": "YCSB B (95% reads), 50 clients",
    "bank c=50 P=1": "Bank transfers with WATCH, 50 clients",
    "BullMQ on the leader": "BullMQ",
    "BullMQ on all nodes": "BullMQ, with its clients on all nodes",
}
# Each is (section, case, label, peer, the peer's set-up).
OTHERS = [
    *((queue.lower(), "on the leader", queue, "redis", "") for queue in ("Sidekiq", "Celery", "RQ")),
    ("spread", "MSET c=50 P=16", "MSET across 60 partitions, pipeline of 16", "redis", ""),
    *((peer, case, CASES[case], peer, set_up) for peer, set_up, cases in [
        ("valkey", "", ["SET c=50 P=1", "SET c=200 P=16"]),
        ("etcd", "", ["SET c=1 P=1", "SET c=50 P=1"]),
        ("floor", ": three processes that only copy and sync requests", ["SET c=50 P=1", "SET c=200 P=16"]),
    ] for case in cases),
    ("postgresql", "BullMQ on the leader", "BullMQ", "postgres", " with two standbys and a quorum commit"),
]
NAMES = {"redis": "Redis", "valkey": "Valkey", "etcd": "etcd", "postgres": "PostgreSQL"}
SHAPES = {"small": "10 elements", "large": "100,000 elements"}
SLOWEST = 5  # the number of commands that the page names for each shape

# In pixels. The plot extends from LEFT to RIGHT.
LEFT, RIGHT, ROW = 330, 660, 22
FASTER, SLOWER = "#54aeff", "#f0883e"


def describe(directory):
    """Writes ratios.svg, and returns the lines for results.md. A missing CSV file has no section."""
    lines = []
    if rows := _read(directory / "leader.csv"):
        picture, lines = _leader(rows)
        (directory / "ratios.svg").write_text(picture, encoding="utf-8")
    if rows := _read(directory / "commands.csv"):
        lines += _commands(rows)
    return lines


def _read(path):
    rows = list(csv.DictReader(path.read_text().splitlines())) if path.exists() else []
    if len({(row["binary"], row["cores"]) for row in rows}) > 1:
        raise Failure(f"{path.name} mixes builds or machines: measure again")
    return rows


def _find(rows, section, case, peer):
    """Returns the throughput row of a case, which must compare Quorate with `peer`."""
    for row in rows:
        if ((row["section"], row["case"], row["metric"]) == (section, case, "throughput")
                and row["binary"].startswith("quorate") and row["peer"].startswith(peer)):
            return row
    raise Failure(f"leader.csv has no result against {peer} for {section}, {case}: "
                  "install that program, and run all sections of `bench/run leader`")


def _settings(row):
    return {name: float(value) for name, value in (word.split("=") for word in row["settings"].split())}


def _ratio(row):
    return "{:.2f}× ({:.2f}–{:.2f})".format(*(float(row[column]) for column in ("ratio", "min", "max")))


def _peer(row):
    name, _, version = row["peer"].partition(" ")
    return f"{NAMES[name]} {version.split()[0]}" if name in NAMES else "The floor"


def _leader(rows):
    local, cloud = ({label: _find(rows, section, case, "redis") for case, label in CASES.items()}
                    for section in ("local", "cloud"))
    sample = next(iter(cloud.values()))
    settings = _settings(sample)
    simulated = (f"syncs of {settings['sync_us'] / 1000:g} ms, and a round trip of "
                 f"{settings['round_trip_us'] / 1000:g} ms between the nodes")
    rounds = f"Median and range of {settings['rounds']:g} alternating rounds of {settings['seconds']:g} s."
    picture = _draw(
        f"Throughput of three Quorate nodes, divided by that of one synced {_peer(sample)}",
        {"A fast local disk": local, f"A simulated cloud: {simulated}": cloud},
        [rounds, f"{sample['binary']}, with default settings. Redis has appendfsync always.",
         f"All servers and clients share one machine with {sample['cores']} cores."])

    def other(section, case, label, peer, set_up):
        row = _find(rows, section, case, peer)
        return [label, _peer(row) + set_up, _ratio(row)]

    return picture, [
        "### Beside one synced Redis", "",
        "![Throughput of Quorate divided by that of Redis, on a fast disk and in a simulated cloud](ratios.svg)", "",
        f"Quorate's throughput divided by Redis's, so more is better. {rounds} The cloud is **simulated**, with "
        f"{simulated}. Each sync of either system sleeps instead of reaching the disk.", "",
        *table(["Work", "Fast local disk", "Simulated cloud"],
               ([label, _ratio(local[label]), _ratio(cloud[label])] for label in CASES.values())),
        "Further comparisons on the fast local disk:", "",
        *table(["Work", "Beside", "Ratio"], (other(*one) for one in OTHERS)),
        f"The rows are in [leader.csv](leader.csv), measured with {sample['binary']}.", ""]


def _commands(rows):
    def cells(section):
        own = [row for row in rows if row["section"] == section and row["metric"] == "leader CPU"]
        if not own:
            raise Failure(f"commands.csv has no section {section}: run all of `bench/run commands`")
        own.sort(key=lambda row: -float(row["ratio"]))
        mean = math.exp(sum(math.log(float(row["ratio"])) for row in own) / len(own))
        slowest = (f"`{row['case'].split()[0]}` {float(row['ratio']):.2f}×" for row in own[:SLOWEST])
        return [SHAPES[section], str(len(own)), f"{mean:.2f}×", ", ".join(slowest)]

    return ["### Every command", "",
            f"The leader's CPU time for each form of each data command, divided by that of {_peer(rows[0])}, "
            "so less is better. The requests arrive in pipelines of up to 100.", "",
            *table(["Size of a value", "Forms", "Geometric mean", "Slowest"], map(cells, SHAPES)),
            f"The rows are in [commands.csv](commands.csv), measured with {rows[0]['binary']}.", ""]


def _draw(title, groups, notes):
    """Returns an SVG document with one bar for each row of `groups`, a dict of dicts by label."""
    rows = [row for bars in groups.values() for row in bars.values()]
    # On a logarithmic axis, half and double the throughput have bars of equal length.
    lowest = min(-1, math.floor(math.log2(min(float(row["min"]) for row in rows))))
    highest = max(1, math.ceil(math.log2(max(float(row["max"]) for row in rows))))
    powers = range(lowest, highest + 1)

    def position(ratio):
        return LEFT + (RIGHT - LEFT) * (math.log2(ratio) - lowest) / (highest - lowest)

    parts = [text(MARGIN, 30, title, f'font-size="17" {BOLD}'),
             text(position(1) - 8, 56, "← slower", END), text(position(1) + 8, 56, "faster →")]
    y = 50
    for heading, bars in groups.items():
        y += ROW + 8
        parts.append(text(MARGIN, y, heading, BOLD))
        parts += [f'<path d="M{position(2 ** power):.1f} {y + 8}v{ROW * len(bars)}" '
                  f'stroke="{GRID if power else INK}"/>' for power in powers]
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
                text(RIGHT + 14, y, _ratio(row))]
    y += ROW + 2
    parts += [text(position(2 ** power), y, f"{2 ** power:g}×", MIDDLE) for power in powers]
    y += 8
    for note in notes:
        y += 17
        parts.append(text(MARGIN, y, note, SMALL))
    return document(parts, y + MARGIN)
