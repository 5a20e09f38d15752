import contextlib
import io
import platform
import sys
import tempfile
import time
import unittest
from argparse import Namespace
from pathlib import Path
from unittest import mock

from .. import callgrind, programs
from ..suites import budgets
from ..suites.budgets import Budget
from ..system import REPOSITORY, Failure, output_of

FILE = f"""# header
[recorded]
platform = {platform.machine()}

[set-replicated]
instructions = 5000
tolerance_percent = 5

# comment
[set]
instructions = 1000
tolerance_percent = 2
"""


def check(counts, update=False, text=FILE):
    """Runs the subcommand on `set` with fake counts. Returns status, output and the file's text."""
    results = [{(budgets.PIPELINE, "all"): count} for count in counts]
    with tempfile.TemporaryDirectory() as directory, \
            mock.patch.object(callgrind, "count", side_effect=results), \
            mock.patch.object(callgrind, "require_valgrind"), \
            mock.patch.object(budgets, "current_platform", return_value=platform.machine()), \
            contextlib.redirect_stdout(io.StringIO()) as output:
        file = Path(directory) / "budgets.ini"
        file.write_text(text)
        status = budgets.run(Namespace(file=file, only=["set"], update=update), lambda: "quorate")
        return status, output.getvalue(), file.read_text()


class BudgetTest(unittest.TestCase):
    def test_tolerance_is_inclusive_in_both_directions(self):
        outcomes = [Budget(1000, 2).outcome(n) for n in (979, 980, 1000, 1020, 1021)]
        self.assertEqual(outcomes, ["under", "ok", "ok", "ok", "over"])

    def test_two_counts_within_tolerance_pass(self):
        self.assertEqual(check([1015, 1020])[0], 0)

    def test_one_good_count_of_three_does_not_pass(self):
        status, output, text = check([1000, 1050, 1030])
        self.assertEqual((status, text), (1, FILE))
        self.assertIn("+3.00%", output)

    def test_one_disturbed_count_of_three_does_not_fail(self):
        self.assertEqual(check([1100, 1001, 1002])[0], 0)

    def test_count_far_below_budget_passes_with_a_hint(self):
        status, output, _ = check([900] * 2)
        self.assertEqual(status, 0)
        self.assertIn("Lower the budget", output)

    def test_update_writes_the_median_and_preserves_everything_else(self):
        status, _, text = check([1300, 1100, 1200], update=True)
        self.assertEqual((status, text), (0, FILE.replace("1000", "1200")))

    def test_invalid_files_are_rejected(self):
        for text in ["", FILE.replace("[set]", "[sett]"), FILE.replace("1000", "many"),
                     FILE.replace("1000", "0"), FILE.replace(platform.machine(), "vax")]:
            with self.subTest(text), self.assertRaises(Failure):
                check([1000], text=text)

    def test_checked_in_file_covers_the_main_operations(self):
        recorded, _ = budgets.parse((REPOSITORY / "bench/budgets.ini").read_text())
        self.assertLessEqual({"get", "set", "hset", "evalsha", "set-replicated", "mset"},
                             set(recorded))

    def test_clocks_and_sleeps_are_50_times_slower_after_the_signal(self):
        script = """import os, select, signal, time
os.kill(os.getpid(), signal.SIGUSR2)
clocks = time.CLOCK_REALTIME, time.CLOCK_MONOTONIC, time.CLOCK_BOOTTIME
begun = [time.clock_gettime_ns(clock) for clock in clocks]
select.epoll().poll(0.001)
print(*(time.clock_gettime_ns(clock) - start for clock, start in zip(clocks, begun)))"""
        with tempfile.TemporaryDirectory() as directory:
            library = programs.native("slow_clock", Path(directory), "-shared", "-fPIC")
            begun = time.monotonic_ns()
            slow = output_of(["env", f"LD_PRELOAD={library}", sys.executable, "-c", script], 60)
        real = time.monotonic_ns() - begun
        self.assertEqual([10**6 <= int(ns) <= real / 50 for ns in slow.split()], [True] * 3, slow)

    def test_allocations_are_the_calls_of_the_allocator(self):
        profile = ("fn=(1) main\ncfn=(2) __rustc::__rust_alloc\ncalls=3 0\n0 90\n"
                   "cfn=(3) __rustc::__rust_dealloc\ncalls=7 0\n0 70\ncfn=(4)\ncalls=1 0\n0 50\n"
                   "fn=(5) other\ncfn=(2)\ncalls=20 0\n0 600\n")
        self.assertEqual(callgrind.count_allocations("fn=(4) __rustc::__rust_realloc\n" + profile), 24)
