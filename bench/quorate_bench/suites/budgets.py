"""Checks the instructions per operation against the budgets in bench/budgets.ini.

The exit status is 1 if the median of three counts exceeds its budget by more than the tolerance.
"""

import configparser
import platform
import re
import statistics
from dataclasses import dataclass
from pathlib import Path

from .. import callgrind
from ..suite import Suite, names
from ..system import REPOSITORY, Failure, output_of

PIPELINE = 16
EFFORT = callgrind.Effort(windows=7, window_divisor=4, warm_up=2_000)
ATTEMPTS = 3

suite = Suite()
suite.option("--only", type=names(callgrind.WORKLOADS), metavar="WORKLOAD,...",
             help="default: all in the file")
suite.option("--file", type=Path, default=REPOSITORY / "bench/budgets.ini", help="the budgets")
suite.option("--update", action="store_true",
             help="write the median of three measurements to the file as the new budgets")


@dataclass(frozen=True)
class Budget:
    instructions: int
    tolerance: float  # percent

    def change(self, count):
        """Returns the difference between `count` and the budget, in percent of the budget."""
        return (count - self.instructions) * 100 / self.instructions

    def outcome(self, count):
        """Returns "over" or "under" if `count` is outside the tolerance, else "ok"."""
        if abs(self.change(count)) <= self.tolerance:
            return "ok"
        return "over" if count > self.instructions else "under"


def parse(text):
    """Returns the budgets by workload, and the platform on which they were recorded."""
    file = configparser.ConfigParser()
    try:
        file.read_string(text)
        budgets = {name: Budget(file.getint(name, "instructions"),
                                file.getfloat(name, "tolerance_percent"))
                   for name in file.sections() if name != "recorded"}
        recorded_on = file.get("recorded", "platform")
    except (configparser.Error, ValueError) as error:
        raise Failure(f"invalid budget file: {error}") from None
    if not budgets:
        raise Failure("invalid budget file: it contains no budget")
    for name, budget in budgets.items():
        if name not in callgrind.WORKLOADS or budget.instructions <= 0:
            raise Failure(f"invalid budget [{name}]: it needs a positive count and one of the names "
                          f"{', '.join(callgrind.WORKLOADS)}")
    return budgets, recorded_on


def rewrite(text, section, option, value):
    """Replaces one value in the text of a budget file, and preserves the comments."""
    pattern = rf"(^\[{re.escape(section)}\]\n(?:(?!\[).*\n)*?{option} *= *).*"
    return re.sub(pattern, lambda match: f"{match[1]}{value}", text, count=1, flags=re.MULTILINE)


def checked_count(budget, measure):
    """Returns a count with the same outcome as the median of three.

    The third measurement is skipped if the first two agree, because it cannot change the outcome.
    """
    counts = [measure(), measure()]
    if budget.outcome(counts[0]) != budget.outcome(counts[1]):
        counts.append(measure())
    return statistics.median_high(counts)


def current_platform():
    """Describes the parts of this machine that affect the counts."""
    valgrind = output_of(["valgrind", "--version"], 60).strip().replace("-", " ", 1)
    return f"{platform.machine()}, {' '.join(platform.libc_ver())}, {valgrind}"


def run(options, build):
    text = options.file.read_text()
    budgets, recorded_on = parse(text)
    if missing := set(options.only or ()) - set(budgets):
        raise Failure(f"{options.file} has no budget for {', '.join(sorted(missing))}")
    callgrind.require_valgrind()
    here = current_platform()
    if not options.update and not recorded_on.startswith(platform.machine()):
        raise Failure(f"the budgets were recorded on {recorded_on}, but this machine is {here}: "
                      "copy the file and record its budgets with --file COPY --update")
    quorate, outcomes = build(), []
    print(f"Instructions per operation of {quorate}, pipeline depth {PIPELINE}, all nodes summed")
    if here != recorded_on:
        print(f"note: the budgets were recorded on {recorded_on}; this machine is {here}")
    print(f"{'workload':<16}{'budget':>9}{'measured':>10}{'change':>9}{'tolerance':>11}  outcome")
    for name in options.only or budgets:
        def measure():
            return callgrind.count(quorate, name, [PIPELINE], EFFORT)[PIPELINE, "all"]

        budget = budgets[name]
        if options.update:
            count = statistics.median_low(measure() for _ in range(ATTEMPTS))
            text = rewrite(text, name, "instructions", round(count))
        else:
            count = checked_count(budget, measure)
        outcomes.append(budget.outcome(count))
        print(f"{name:<16}{budget.instructions:>9,}{count:>10,.0f}{budget.change(count):>+8.2f}%"
              f"{budget.tolerance:>10g}%  {outcomes[-1]}", flush=True)
    if options.update:
        options.file.write_text(rewrite(text, "recorded", "platform", here))
        print(f"Updated {options.file}. If a budget rose, give the reason in the commit message.")
        return 0
    if "under" in outcomes:
        print("A count is well below its budget. Lower the budget with `bench/run budgets --update`.")
    if "over" in outcomes:
        print("FAILED: a count exceeds its budget. Profile it with `bench/run instructions --dumps "
              "DIR`,\nor raise the budget with --update and give the reason in the commit message.")
    return int("over" in outcomes)
