"""The ceiling that `bench/run cores` reports."""

import unittest

from ..suites.cores import usable_cores


class CeilingTest(unittest.TestCase):
    def test_only_the_time_between_the_samples_counts(self):
        self.assertEqual(usable_cores({"1": 1000, "2": 0}, {"1": 1010, "2": 10}), 2)

    def test_the_busiest_thread_sets_the_ceiling_even_if_it_is_new(self):
        self.assertEqual(usable_cores({"1": 0, "2": 0}, {"1": 10, "2": 10, "3": 40}), 1.5)
