"""Defines `OffsetRuns`, a set of offsets in numpy.

An export can lack every other offset, so the audit cannot afford Python work for each range, as `OffsetSet` does it.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np


@dataclass(frozen=True, slots=True, eq=False)
class OffsetRuns:
    """A set of offsets."""

    edges: np.ndarray
    """The start and the stop of each run of consecutive offsets, strictly ascending."""

    @staticmethod
    def of(offsets: np.ndarray) -> OffsetRuns:
        """The set of ascending offsets, which may repeat."""
        if not len(offsets):
            return NO_RUNS
        last = np.flatnonzero(np.diff(offsets) > 1)
        starts = np.append(offsets[0], offsets[last + 1])
        return OffsetRuns(np.column_stack([starts, np.append(offsets[last], offsets[-1]) + 1]).ravel())

    @staticmethod
    def between(start: int, stop: int) -> OffsetRuns:
        return OffsetRuns(np.array([start, stop], np.int64)) if start < stop else NO_RUNS

    @staticmethod
    def of_ranges(pairs: Sequence[tuple[int, int]] | np.ndarray, *, times: int = 1) -> OffsetRuns:
        """The offsets that are in at least `times` of the (start, stop) pairs, which may be in any order."""
        starts, stops = np.sort(np.array(pairs, np.int64).reshape(-1, 2), axis=0).T
        points = _merged(starts, stops)
        depths = starts.searchsorted(points, "right") - stops.searchsorted(points, "right")
        return _switching(points, depths >= times)

    @staticmethod
    def united(sets: Iterable[OffsetRuns], *, times: int = 1) -> OffsetRuns:
        """The offsets that are in at least `times` of the sets."""
        return OffsetRuns.of_ranges(np.concatenate([NO_RUNS.edges, *(each.edges for each in sets)]), times=times)

    @property
    def hull(self) -> range:
        """From the lowest offset to after the highest."""
        return range(self.edges[0], self.edges[-1]) if self else range(0)

    def has(self, offsets: np.ndarray) -> np.ndarray:
        """For each of the offsets, whether it is in the set."""
        return np.asarray(self.edges.searchsorted(offsets, "right") % 2 == 1)

    def overlaps(self, run: range) -> bool:
        passed = int(self.edges.searchsorted(run.start, "right"))
        return passed % 2 == 1 or bool((self.edges[passed : passed + 1] < run.stop).any())

    def __bool__(self) -> bool:
        return bool(len(self.edges))

    def __len__(self) -> int:
        return int((self.edges[1::2] - self.edges[::2]).sum())

    def __iter__(self) -> Iterator[range]:
        return map(range, self.edges[::2], self.edges[1::2])

    def __and__(self, other: OffsetRuns) -> OffsetRuns:
        points = _merged(self.edges, other.edges)
        return _switching(points, self.has(points) & other.has(points))

    def __or__(self, other: OffsetRuns) -> OffsetRuns:
        return OffsetRuns.united([self, other])

    def __sub__(self, other: OffsetRuns) -> OffsetRuns:
        points = _merged(self.edges, other.edges)
        return _switching(points, self.has(points) & ~other.has(points))


NO_RUNS: Final = OffsetRuns(np.empty(0, np.int64))


def _merged(first: np.ndarray, second: np.ndarray) -> np.ndarray:
    """Merge ascending arrays. The stable sort takes linear time for them."""
    return np.sort(np.concatenate([first, second]), kind="stable")


def _switching(points: np.ndarray, is_inside: np.ndarray) -> OffsetRuns:
    return OffsetRuns(points[np.diff(is_inside, prepend=False)])
