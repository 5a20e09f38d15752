import contextlib
import io
import tempfile
import unittest
from pathlib import Path
from xml.etree import ElementTree

from .. import cli, results
from ..workloads import FIGURES, Measurements


def figures(**changes):
    return dict.fromkeys([*FIGURES, "misses", "conflicts"], 0) | {
        "seconds": 2, "p50_us": 250, "p99_us": 4200, "first_error": "", **changes}


class Results(unittest.TestCase):
    def write(self, directory, runs):
        """Saves (section, case, system, summary, seconds) for each run, and returns results.md."""
        measurements = Measurements(cli.build_parser().parse_args(["performance"]))
        with contextlib.redirect_stdout(io.StringIO()):
            for number, (*labels, summary, seconds) in enumerate(runs):
                measurements._add((*labels, number), summary, seconds)
            measurements.save(directory, {"Quorate": "1", "etcd": "2"}, "3 nodes", "One machine.")
            results.write(directory)
        return (directory / "results.md").read_text()

    def test_tables_and_charts_show_the_measurements(self):
        dip = [figures(time=time, ok=0 if time == 4 else 1000, max_us=1_200_000 * (time == 5))
               for time in range(1, 11)]
        runs = [
            *(("throughput", "bank", "Quorate", figures(ok=ok, invariant_holds=True), [])
              for ok in (2000, 9000, 4000)),
            ("throughput", "bank", "etcd",
             figures(ok=10, unknown=2, misses=1, invariant_holds=True), []),
            ("latency", 1000, "Quorate", figures(ok=2000), []),
            ("latency", 1000, "etcd", figures(ok=1200, unsent=800), []),
            ("failover", "silent", "Quorate", figures(max_us=30_000), [figures(time=1, ok=1000)]),
            ("failover", "silent", "Quorate", figures(max_us=1_200_000, errors=3, unknown=4), dip)]
        with tempfile.TemporaryDirectory() as name:
            directory = Path(name)
            page = self.write(directory, runs)
            for line in ["| bank | 2,000 (1,000–4,500) | 5 (5–5); **3 failed** |",
                         "held after 4 of 4 runs",
                         "| 1,000 | 0.25 ms / 4.2 ms | not sustained: 600 per second |",
                         "| silent | Quorate | 30 ms, 1,200 ms | 0, 3 | 0, 4 | 0, 0 |"]:
                self.assertIn(line, page)
            charts = {path.stem: ElementTree.parse(path) for path in directory.glob("*.svg")}
            self.assertEqual(set(charts), {"throughput", "latency", "failover"})
            bars = [float(bar.get("height")) for bar in charts["failover"].findall("{*}rect[@x]")]
            self.assertEqual([height > 0 for height in bars], [time != 4 for time in range(1, 11)])
            self.assertIn("1.2 s", [label.text for label in charts["failover"].findall("{*}text")])

            # A later run without a section leaves no chart from the earlier one.
            self.assertNotIn("failover.svg", self.write(directory, runs[:4]))
            self.assertEqual([path.name for path in directory.glob("*.svg")], ["throughput.svg"])
