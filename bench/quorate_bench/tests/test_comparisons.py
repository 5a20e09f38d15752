import contextlib
import csv
import io
import tempfile
import unittest
from pathlib import Path

from .. import cli, resp
from ..load import interleave
from ..programs import identify
from ..report import Report, at_least, summarize
from ..suites import durable
from ..system import Failure

QUORATE = identify("a", "quorate 0.1.0 (commit 0123abcd)\n")
VALKEY = identify("b", "Valkey server v=9.0.0 sha=00000000:0 malloc=jemalloc-5.3.0 bits=64\n")


class ComparisonTest(unittest.TestCase):
    def test_programs_are_identified_by_their_banner(self):
        self.assertEqual(str(QUORATE), "quorate 0.1.0 (commit 0123abcd)")
        self.assertEqual(str(VALKEY), "valkey 9.0.0")
        self.assertEqual(str(identify("c", "Redis server v=8.2.1 sha=0")), "redis 8.2.1")
        self.assertRaises(Failure, identify, "d", "etcd Version: 3.5.0")

    def test_sides_alternate_and_the_warm_up_is_discarded(self):
        clock = iter(range(6))
        sides = interleave(2, lambda seed: (seed, next(clock)), lambda seed: (seed, next(clock)))
        self.assertEqual(sides, [[(1, 2), (2, 4)], [(1, 3), (2, 5)]])

    def test_ratios_are_formed_within_a_round(self):
        self.assertEqual(summarize([2, 30, 4], [1, 10, 8]), (2, 0.5, 3))

    def test_csv_names_the_peer_and_the_outcome(self):
        with tempfile.TemporaryDirectory() as directory, contextlib.redirect_stdout(io.StringIO()):
            report = Report(Path(directory) / "results.csv")
            report.begin("single", "title", QUORATE, VALKEY, checks_goals=True)
            report.add("get", "throughput", "op/s", [3], [2], at_least(2))
            row, = csv.DictReader(report.path.read_text().splitlines())
        self.assertEqual((row["peer"], row["ratio"], row["outcome"]),
                         ("valkey 9.0.0", "1.5000", "MISSED"))

    def test_unsupported_section_is_skipped_unless_it_was_named(self):
        sections, _ = cli.select_sections(durable.suite, None, VALKEY)
        self.assertNotIn("snapshot", [section.name for section in sections])
        self.assertRaises(Failure, cli.select_sections, durable.suite, ["interval", "snapshot"], VALKEY)
        self.assertEqual(cli.select_sections(durable.suite, ["snapshot"], QUORATE)[1], [])

    def test_every_subcommand_parses_its_defaults(self):
        for name in cli.SUBCOMMANDS:
            self.assertEqual(cli.build_parser().parse_args([name]).subcommand, name)

    def test_slot_matches_the_redis_cluster_specification(self):
        self.assertEqual(resp.slot(b"123456789"), 0x31C3)
