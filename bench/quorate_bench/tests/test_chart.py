import contextlib
import io
import tempfile
import unittest
from pathlib import Path
from xml.etree import ElementTree

from .. import chart, cli
from ..report import Report
from ..system import Failure


def draw(durable_peer="redis 8.8.0"):
    """Charts results in which Quorate wins with one partition and loses with many."""
    with tempfile.TemporaryDirectory() as directory, contextlib.redirect_stdout(io.StringIO()):
        reports = {suite: Report(Path(directory) / f"{suite}.csv", "rounds=3")
                   for suite in chart.SUITES}
        for _, name, suite, cases in chart.GROUPS:
            peer, ours = (f"{name} 8.8.0", 8) if suite == "leader" else (durable_peer, 2)
            for section, case in cases:
                reports[suite].begin(section, "", "quorate <test>", peer, checks_goals=False)
                reports[suite].add(case, "throughput", "op/s", [ours] * 3, [2, 4, 8])
        output = Path(directory) / "chart.svg"
        options = cli.build_parser().parse_args(
            ["chart", "--results", directory, "--output", str(output)])
        options.run(options, None)
        return ElementTree.parse(output).getroot()


class ChartTest(unittest.TestCase):
    def test_text_gives_the_spread_and_the_conditions(self):
        text = "".join(draw().itertext())
        for part in ["2.00× (1.00–4.00)", "0.50× (0.25–1.00)", "Redis 8.8.0", "quorate <test>",
                     " cores", "default settings", "bench/run durable: rounds=3"]:
            self.assertIn(part, text)

    def test_losses_extend_left_and_wins_extend_right(self):
        svg = draw()
        win, loss = (svg.find(f"*[@fill='{fill}']").attrib for fill in (chart.FASTER, chart.SLOWER))
        self.assertEqual(win["width"], loss["width"])
        self.assertAlmostEqual(float(loss["x"]) + float(loss["width"]), float(win["x"]), places=0)

    def test_ratios_against_our_own_baseline_are_rejected(self):
        self.assertRaisesRegex(Failure, "no result against redis", draw, "")

    def test_mixed_peers_are_rejected(self):
        self.assertRaisesRegex(Failure, "mix builds", draw, "redis 7.0.15")
