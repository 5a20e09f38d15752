"""Turns saved measurements into charts and results.md."""

import csv
import json
import statistics

from . import plots, ratios
from .plots import milliseconds, table
from .workloads import FAULT_AFTER, FAULTS, WORKLOADS

# A system has not sustained a rate if it completed less than this share of the arrivals.
SUSTAINED = 0.9
FAILED = ["errors", "unknown", "unsent"]


def write(directory):
    """Writes results.md and the charts of the measured sections, and deletes other old charts.

    The page also has the ratios of `leader.csv` and `commands.csv`, if the directory has these files.
    """
    conditions = json.loads((directory / "conditions.json").read_text())
    runs, seconds = _read(directory / "runs.csv"), _read(directory / "seconds.csv")
    lines = ["<!-- Written by bench/run from the CSV files in this directory. Do not edit. -->", "",
             conditions["machines"], "",
             *table(["System", "Version and set-up"], conditions["systems"].items()),
             *ratios.describe(directory)]
    for section, describe in [("throughput", _throughput), ("latency", _latency),
                              ("failover", _failover)]:
        chart = directory / f"{section}.svg"
        chart.unlink(missing_ok=True)
        if section in runs:
            picture, text = describe(runs[section], seconds.get(section), conditions)
            chart.write_text(picture, encoding="utf-8")
            lines += text
    lines.append("The runs of these workloads are in [runs.csv](runs.csv) and [seconds.csv](seconds.csv).")
    (directory / "results.md").write_text("\n".join(lines) + "\n", encoding="utf-8")
    print(f"the results are in {directory}")


def _read(path):
    """Returns the rows of a CSV file by section, case and system."""
    groups = {}
    for row in csv.DictReader(path.read_text().splitlines()):
        section, case, system = (row.pop(label) for label in ("section", "case", "system"))
        row = {name: text if name == "invariant_holds" else float(text) for name, text in row.items()}
        groups.setdefault(section, {}).setdefault(case, {}).setdefault(system, []).append(row)
    return groups


def _title(quantity, conditions):
    return f"{quantity}. Quorate: {conditions['configuration']}"


def _median(runs, name):
    return statistics.median(run[name] for run in runs)


def _rates(runs):
    """Returns the median, minimum and maximum of the successful operations per second."""
    rates = [run["ok"] / run["seconds"] for run in runs]
    return statistics.median(rates), min(rates), max(rates)


def _failures(runs):
    """Returns a remark on the runs' failed operations, so that no table hides them."""
    failed = sum(run["errors"] + run["unknown"] + run["misses"] for run in runs)
    return f"; **{failed:,.0f} failed**" if failed else ""


def _throughput(cases, _seconds, conditions):
    def cell(runs):
        return "{:,.0f} ({:,.0f}–{:,.0f})".format(*_rates(runs)) + _failures(runs)

    note = (f"Closed loop with {conditions['clients']} clients. Median and range of "
            f"{conditions['rounds']} rounds of {conditions['seconds']:g} s.")
    title = _title("Operations per second (more is better)", conditions)
    picture = plots.bars(title, note, {
        WORKLOADS[case]: {system: _rates(runs) for system, runs in systems.items()}
        for case, systems in cases.items()})
    header = ["Workload", *conditions["systems"]]
    lines = ["### YCSB and transfers", "",
             "![Operations per second of each system, for each workload](throughput.svg)", "",
             f"Successful operations per second, on {conditions['keys']:,} YCSB records. {note}", "",
             *table(header, ([case, *map(cell, systems.values())] for case, systems in cases.items()))]
    bank = [run for runs in cases.get("bank", {}).values() for run in runs]
    if bank:
        held = sum(run["invariant_holds"] == "True" for run in bank)
        lines += [f"The bank's invariant held after {held} of {len(bank)} runs.", ""]
    return picture, lines


def _latency(cases, _seconds, conditions):
    def is_sustained(rate, runs):
        return _rates(runs)[0] >= SUSTAINED * int(rate)

    def cell(rate, runs):
        if not is_sustained(rate, runs):
            return f"not sustained: {_rates(runs)[0]:,.0f} per second{_failures(runs)}"
        return " / ".join(milliseconds(_median(runs, name))
                          for name in ("p50_us", "p99_us")) + _failures(runs)

    note = (f"YCSB A at a fixed arrival rate, timed from the intended start. Median of "
            f"{conditions['rounds']} rounds of {conditions['seconds']:g} s.")
    title = _title("Latency (less is better)", conditions)
    picture = plots.latencies(title, note, {
        f"{int(rate):,} operations per second": {
            system: [_median(runs, "p50_us"), _median(runs, "p99_us")]
            if is_sustained(rate, runs) else None for system, runs in systems.items()}
        for rate, systems in cases.items()})
    rows = ([f"{int(rate):,}", *(cell(rate, runs) for runs in systems.values())]
            for rate, systems in cases.items())
    return picture, ["### Latency", "",
                     "![Median and 99th percentile of latency at each rate](latency.svg)", "",
                     f"p50 / p99. {note}", "",
                     *table(["Operations per second", *conditions["systems"]], rows)]


def _failover(cases, seconds, conditions):
    def timeline(runs, rows):
        worst = max(runs, key=lambda run: run["max_us"])
        counts = (f"{worst[name]:,.0f} {name}" for name in FAILED)
        return (f"longest wait {milliseconds(worst['max_us'])}; {', '.join(counts)}",
                [(row["ok"], row["max_us"]) for row in rows
                 if row["round"] == worst["round"] and row["time"] <= duration])

    def cells(runs):
        return [", ".join(milliseconds(run["max_us"]) for run in runs),
                *(", ".join(f"{run[name]:.0f}" for run in runs) for name in FAILED)]

    rate, duration = conditions["failover_rate"], conditions["failover_seconds"]
    note = (f"YCSB A at {rate:,} per second. One node fails after {FAULT_AFTER} s and does not "
            f"return. The chart shows the worst of {conditions['rounds']} runs.")
    panels = {f"Node {fault} ({FAULTS[fault].name})": {
        system: timeline(runs, seconds[fault][system]) for system, runs in systems.items()}
        for fault, systems in cases.items()}
    title = _title("Successful operations in each second", conditions)
    picture = plots.timelines(title, note, panels, rate, FAULT_AFTER)
    rows = ([fault, system, *cells(runs)]
            for fault, systems in cases.items() for system, runs in systems.items())
    header = ["Node", "System", "Longest wait", "Errors", "Unknown outcomes", "Unsent"]
    return picture, ["### A node fails", "",
                     "![Successful operations in each second, while a node fails](failover.svg)", "",
                     f"{note} The table lists every run.", "", *table(header, rows)]
