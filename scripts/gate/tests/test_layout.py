"""The link order (scripts/order) keeps the functions that run together in few blocks."""

import sys
import unittest
from itertools import permutations

from e2e import ROOT

sys.path.append(str(ROOT / "scripts/order"))

from layout import WINDOWS, arrange, representatives

SIZES = {f"f{number:03}": 4096 for number in range(240)}
KEYS = list(SIZES)


def span(order, window):
    """How many functions lie from the first to the last function of the window."""
    places = [order.index(key) for key in window]
    return max(places) - min(places) + 1


class Layout(unittest.TestCase):
    def test_two_small_windows_are_adjacent_and_share_their_common_functions(self):
        for common, pull, backup in permutations(set(KEYS[first:120:3]) for first in range(3)):
            order = arrange([([common | pull], 1), ([common | backup], 1)], SIZES)
            self.assertEqual([span(order, window) for window in (common, common | pull, common | backup)], [40, 80, 80])

    def test_each_function_that_has_run_is_listed_once(self):
        # There are more windows than are chosen, and each has a function of its own.
        self.assertEqual(sorted(arrange([([{key} for key in KEYS[:100]], 1)], SIZES)), KEYS[:100])
        self.assertEqual(arrange([([{"f007"}], 1)], SIZES), ["f007"])
        self.assertEqual(arrange([], SIZES), [])

    def test_a_single_peak_is_not_lost_among_many_idle_windows(self):
        peak = set(KEYS[1:])
        chosen = representatives([{KEYS[0]}] * 5000 + [peak] + [{KEYS[0]}] * 5000, SIZES, 1)
        # The peak has almost 1 MB, so it counts four times.
        self.assertEqual(chosen.count(peak), 4)
        self.assertEqual(chosen.count({KEYS[0]}), WINDOWS - 1)

    def test_popular_functions_come_before_rare_ones(self):
        for popular, rare in permutations((set(KEYS[:120]), set(KEYS[120:]))):
            order = arrange([([rare], 1), ([popular], 5)], SIZES)
            self.assertEqual(set(order[:120]), popular)
