import contextlib
import io
import tempfile
import unittest
from pathlib import Path
from xml.etree import ElementTree

from .. import ratios
from ..report import Report
from ..system import Failure


def describe(cloud_peer="redis 8.8.0", cloud_binary="quorate <test>"):
    """Returns the text and the chart of results in which Quorate loses locally and wins in the cloud."""
    with tempfile.TemporaryDirectory() as name, contextlib.redirect_stdout(io.StringIO()):
        directory = Path(name)
        leader = Report(directory / "leader.csv", "rounds=3 seconds=2.0")
        sections = [("local", case, "redis 8.8.0") for case in ratios.CASES]
        for section, case, peer in sections + [(*one[:2], f"{one[3]} 1.0") for one in ratios.OTHERS]:
            leader.begin(section, "", "quorate <test>", peer, checks_goals=False)
            leader.add(case, "throughput", "op/s", [2] * 3, [2, 4, 8])
        leader.begin("cloud", "", cloud_binary, cloud_peer, checks_goals=False)
        leader.add_settings("sync_us=2000 round_trip_us=500")
        for case in ratios.CASES:
            leader.add(case, "throughput", "op/s", [8] * 3, [2, 4, 8])
        commands = Report(directory / "commands.csv")
        for section in ratios.SHAPES:
            commands.begin(section, "", "quorate <test>", "redis 8.8.0", checks_goals=False)
            commands.add("GET string", "leader CPU", "us", [1], [2])
            commands.add("SORT list", "leader CPU", "us", [8], [1])
        return "\n".join(ratios.describe(directory)), ElementTree.parse(directory / "ratios.svg").getroot()


class Ratios(unittest.TestCase):
    def test_page_and_chart_give_both_disks_and_say_which_is_simulated(self):
        page, chart = describe()
        for text in page, "".join(chart.itertext()):
            for part in ["2.00× (1.00–4.00)", "0.50× (0.25–1.00)", "quorate <test>", "imulated cloud",
                         "syncs of 2 ms, and a round trip of 0.5 ms"]:
                self.assertIn(part, text)
        self.assertIn("| SET, 8 clients | 0.50× (0.25–1.00) | 2.00× (1.00–4.00) |", page)
        self.assertIn("| 10 elements | 2 | 2.00× | `SORT` 8.00×, `GET` 0.50× |", page)

    def test_losses_extend_left_and_wins_extend_right(self):
        _, chart = describe()
        win, loss = (chart.find(f"*[@fill='{fill}']").attrib for fill in (ratios.FASTER, ratios.SLOWER))
        self.assertEqual(win["width"], loss["width"])
        self.assertAlmostEqual(float(loss["x"]) + float(loss["width"]), float(win["x"]), places=0)

    def test_ratios_against_another_build_are_rejected(self):
        self.assertRaisesRegex(Failure, "no result against redis", describe, cloud_peer="quorate 0.1")

    def test_mixed_builds_are_rejected(self):
        self.assertRaisesRegex(Failure, "mixes builds", describe, cloud_binary="quorate 0.2")
