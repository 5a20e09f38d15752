"""The table of requests for `bench/run commands`."""

import unittest

from ..suites.commands import Row, missing, parse


def entry(name, flag, category):
    """Returns one command of the reply to COMMAND."""
    return [name, -2, [flag], 1, 1, 1, [category], [], [], []]


class CommandsTest(unittest.TestCase):
    def test_last_word_of_a_request_may_be_the_separator(self):
        rows, _ = parse("# comment\nsmall: XADD stream:{k} * f v > XREADGROUP STREAMS stream:{k} >")
        self.assertEqual(rows, [Row("XREADGROUP STREAMS stream:{k} >", "XADD stream:{k} * f v", True)])
        self.assertEqual(rows[0].keys, {"stream"})

    def test_data_command_that_only_prepares_another_is_missing(self):
        table = [entry(b"lpop", b"write", b"@list"), entry(b"rpush", b"write", b"@list"),
                 entry(b"keys", b"readonly", b"@keyspace"), entry(b"ping", b"fast", b"@connection")]
        self.assertEqual(missing(table, *parse("skip: keys\nRPUSH list:{k} x > LPOP list:{k}")), ["RPUSH"])
