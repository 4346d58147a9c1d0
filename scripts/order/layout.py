"""Orders functions so that those which run at the same time need few blocks of the program.

This is hierarchical clustering. It assumes that a process which runs one function of a cluster maps the whole cluster. So the cost of a
cluster is its size times the number of windows that use it, and each step joins the two clusters whose union adds the least cost.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import accumulate, count

# The functions that ran in one process within a few seconds.
Window = set[str]
# The windows of one kind of process in one scenario, and that scenario's weight.
Recording = tuple[list[Window], int]

# This many windows, times the scenario's weight, represent one kind of process in one scenario.
WINDOWS = 6
# Where two clusters meet, about this much of each shares a block of 32 KiB (agent/os/src/syscall/linux/memory.rs).
EDGE_BYTES = 16 * 1024
# The constants of this much code fill about one block.
LARGE_BYTES = 512 * 1024
# A window counts once more for each of these steps in its size, because the memory budgets limit the peaks.
WEIGHT_STEP_BYTES = 250_000


@dataclass(frozen=True)
class Cluster:
    functions: list[str]
    size: int
    # One bit for each window in which any of the functions ran.
    windows: int

    @property
    def cost(self) -> int:
        return self.size * self.windows.bit_count()


def representatives(windows: list[Window], sizes: dict[str, int], weight: int) -> list[Window]:
    """Chooses a fixed number of windows, so that a long scenario does not outweigh a short one.

    They are evenly spaced by bytes of code, up to the largest, so that a long rest does not outweigh a short peak. The last one is the
    union of all windows, which keeps a rare function near the other functions of its process.
    """

    def size_of(window: Window) -> int:
        return sum(sizes[key] for key in window)

    by_size = sorted(windows, key=size_of)
    totals, number = list(accumulate(map(size_of, by_size))), WINDOWS * weight
    chosen = [by_size[bisect_left(totals, (index + 1) * totals[-1] // number)] for index in range(number)]
    return [*(window for window in chosen for _ in range(1 + size_of(window) // WEIGHT_STEP_BYTES)), set().union(*windows)]


class Layout:
    def __init__(self, windows: list[Window], sizes: dict[str, int]) -> None:
        self.sizes = sizes
        self.windows_of: dict[str, int] = defaultdict(int)
        for number, window in enumerate(windows):
            for key in window:
                self.windows_of[key] |= 1 << number

    def first_clusters(self) -> list[Cluster]:
        """Groups the functions that ran in exactly the same windows."""
        groups: dict[int, list[str]] = defaultdict(list)
        for key, windows in sorted(self.windows_of.items()):
            groups[windows].append(key)
        return [Cluster(keys, sum(self.sizes[key] for key in keys), windows) for windows, keys in groups.items()]

    def windows_at_start(self, functions: Iterable[str]) -> int:
        """The windows that use the first EDGE_BYTES of these functions."""
        windows = size = 0
        for key in functions:
            windows |= self.windows_of[key]
            size += self.sizes[key]
            if size > EDGE_BYTES:
                break
        return windows

    def popularity(self, cluster: Cluster) -> float:
        """In how many windows the average byte of the cluster is used."""
        return sum(self.sizes[key] * self.windows_of[key].bit_count() for key in cluster.functions) / cluster.size

    def join(self, left: Cluster, right: Cluster) -> Cluster:
        """Joins small clusters at the ends that have the most windows in common. Of large clusters, the more popular one goes first.

        The linker places a constant by the first function that uses it. If rare functions came first, they would scatter the constants
        of the popular functions.
        """
        size = left.size + right.size
        if size > LARGE_BYTES:
            first, second = (cluster.functions for cluster in sorted((left, right), key=self.popularity, reverse=True))
        else:
            firsts = [(order, self.windows_at_start(reversed(order))) for order in (left.functions, left.functions[::-1])]
            seconds = [(order, self.windows_at_start(order)) for order in (right.functions, right.functions[::-1])]
            choices = [((end & start).bit_count(), first, second) for first, end in firsts for second, start in seconds]
            _, first, second = max(choices, key=lambda choice: choice[0])
        return Cluster(first + second, size, left.windows | right.windows)

    def order(self) -> list[str]:
        numbers = count()
        clusters = {next(numbers): cluster for cluster in self.first_clusters()}

        def cheapest_join(number: int) -> tuple[int, int, int]:
            """Returns the added cost, this cluster's number, and its partner's number."""
            own = clusters[number]
            cost, partner = min(
                ((own.windows | other.windows).bit_count() * (own.size + other.size) - other.cost, partner)
                for partner, other in clusters.items()
                if partner != number
            )
            return cost - own.cost, number, partner

        joins = sorted(cheapest_join(number) for number in clusters) if len(clusters) > 1 else []
        while len(clusters) > 1:
            _, number, partner = heapq.heappop(joins)
            # An entry is outdated if one of its clusters has been joined with a third one.
            if number in clusters and partner in clusters:
                joined = self.join(clusters.pop(number), clusters.pop(partner))
                number = next(numbers)
                clusters[number] = joined
            if number in clusters and len(clusters) > 1:
                heapq.heappush(joins, cheapest_join(number))

        return [key for cluster in clusters.values() for key in cluster.functions]


def arrange(recordings: Iterable[Recording], sizes: dict[str, int]) -> list[str]:
    """Orders all functions that have run."""
    return Layout([window for windows, weight in recordings for window in representatives(windows, sizes, weight)], sizes).order()
