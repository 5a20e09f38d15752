"""The parser of `perf stat` output."""

import unittest

from .. import perf
from ..system import Failure

OUTPUT = """\
Events enabled
5200,,raw_syscalls:sys_enter,901234567,100.00,,
1380,,context-switches,901234567,100.00,,
1760,,sock:sock_send_length,901234567,100.00,,
0,,syscalls:sys_enter_fdatasync,901234567,100.00,,
"""


class ParseTest(unittest.TestCase):
    def test_counts_are_returned_by_name(self):
        expected = {"system calls": 5200, "context switches": 1380, "packets": 1760, "syncs": 0}
        self.assertEqual(perf.parse(OUTPUT), expected)

    def test_an_event_without_a_count_is_an_error(self):
        with self.assertRaisesRegex(Failure, "context-switches"):
            perf.parse(OUTPUT.replace("1380", "<not counted>"))
