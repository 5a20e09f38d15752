"""Ratios with their spread, as a table on standard output and as CSV."""

import csv
import os
import statistics
from dataclasses import dataclass


COLUMNS = ["section", "case", "metric", "ratio", "min", "max", "goal", "outcome", "ours", "theirs",
           "unit", "binary", "peer", "cores", "settings"]


@dataclass(frozen=True)
class Goal:
    """A bound on a ratio or a figure. A missed goal is reported, but is not an error."""

    operator: str
    bound: float

    def is_met(self, value):
        return value >= self.bound if self.operator == ">=" else value <= self.bound

    def __str__(self):
        return f"{self.operator} {self.bound:g}"


def at_least(bound):
    return Goal(">=", bound) if bound else None


def at_most(bound):
    return Goal("<=", bound) if bound else None


def summarize(ours, theirs=None):
    """Returns the median, minimum and maximum of the per-round ratios, or of `ours` alone."""
    values = ours
    if theirs is not None:
        values = [a / b if b else (float("inf") if a else 1.0) for a, b in zip(ours, theirs)]
    return statistics.median(values), min(values), max(values)


def _number(value):
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.2f}"


class Report:
    """The results of one subcommand. Each row is printed and saved as soon as it is added."""

    def __init__(self, path, settings=""):
        self.path = path
        self.settings = settings
        self.rows = []
        self.labels = {}
        self.checks_goals = True

    def begin(self, section, title, binary, peer, checks_goals):
        """Starts a section. `peer` is the program on the other side of its ratios, if any."""
        self.labels = {"section": section, "binary": str(binary), "peer": "",
                       "cores": len(os.sched_getaffinity(0)), "settings": self.settings}
        self.checks_goals = checks_goals
        print(f"\n{section}: {title}\n  ours:   {binary}", flush=True)
        if peer:
            self.set_peer(peer)

    def set_peer(self, peer):
        self.labels["peer"] = str(peer)
        print(f"  theirs: {peer}", flush=True)

    def add_settings(self, settings):
        """Records further settings for the rows of the current section."""
        self.labels["settings"] += f" {settings}"

    def add(self, case, metric, unit, ours, theirs=None, goal=None):
        """Adds a row from one figure per round and side. Without `theirs` it has no ratio."""
        median, low, high = summarize(ours, theirs)
        goal = goal if self.checks_goals else None
        outcome = "" if goal is None else "met" if goal.is_met(median) else "MISSED"
        medians = [statistics.median(side) for side in (ours, theirs) if side is not None]
        if not self.rows or self.rows[-1]["section"] != self.labels["section"]:
            self._print("case", "metric", "ratio", "min-max", "goal", "medians: ours / theirs")
        self._print(case, metric, "" if theirs is None else f"{median:.3f}",
                    f"{_number(low)}-{_number(high)}", f"{goal or ''} {outcome}",
                    f"{' / '.join(map(_number, medians))} {unit}")
        row = {**self.labels, "case": case, "metric": metric, "min": f"{low:.4f}",
               "max": f"{high:.4f}", "goal": goal or "", "outcome": outcome,
               "ours": f"{medians[0]:.3f}", "unit": unit}
        if theirs is not None:
            row.update(ratio=f"{median:.4f}", theirs=f"{medians[1]:.3f}")
        self.rows.append(row)
        self.path.parent.mkdir(parents=True, exist_ok=True)
        with open(self.path, "w", newline="") as file:
            writer = csv.DictWriter(file, COLUMNS, lineterminator="\n")
            writer.writeheader()
            writer.writerows(self.rows)

    def add_rounds(self, case, units, ours, theirs=None, goals=None):
        """Adds a row for each metric in `units`. A side is a list with one dict per round."""
        for metric, unit in units.items():
            if metric in ours[0] and metric in (theirs or ours)[0]:
                sides = [side and [one[metric] for one in side] for side in (ours, theirs)]
                self.add(case, metric, unit, *sides, goal=(goals or {}).get(metric))

    def note(self, text):
        print(f"  note: {text}", flush=True)

    def finish(self):
        """Repeats the missed goals and names the CSV file."""
        for row in self.rows:
            if row["outcome"] == "MISSED":
                print(f"missed: {row['section']}, {row['case']}, {row['metric']}: "
                      f"{float(row.get('ratio', row['ours'])):.2f}, goal {row['goal']}")
        if self.rows:
            print(f"\nresults are in {self.path}")

    @staticmethod
    def _print(case, metric, ratio, spread, goal, medians):
        print(f"  {case:<29} {metric:<20}{ratio:>7}  {spread:<16} {goal:<15}{medians}", flush=True)
