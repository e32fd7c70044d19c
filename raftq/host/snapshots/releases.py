"""Splits a release among several commands, because applying one takes time for each partition that it names."""

from collections.abc import Iterator
from heapq import heappop, heappush
from typing import Final

from raftq.ids import Index
from raftq.machine import PastBound

BOUNDS_PER_COMMAND: Final = 500


class ReleasePlan:
    """The commands that release the entries in (after, through].

    Each partition is named once, with its bound for the whole release, and no later than by the command that
    reaches its first stored batch. So the log never loses a batch before the state machine has checked it,
    even if the later commands fail.
    """

    def __init__(self, after: Index, through: Index) -> None:
        self._after, self._through = after, through
        self._stored: list[tuple[Index, PastBound]] = []
        self._others: list[PastBound] = []

    def add(self, bound: PastBound, first: Index | None) -> None:
        """`first` is the entry of the partition's first stored batch after the last release."""
        if first is None or first > self._through:
            self._others.append(bound)
        else:
            heappush(self._stored, (first, bound))

    def commands(self) -> Iterator[tuple[Index, tuple[PastBound, ...]]]:
        """The last entry of each, and its bounds."""
        last, stored, others = self._after, self._stored, self._others
        if last == self._through:  # Only kept batches are released.
            for at in range(0, len(others), BOUNDS_PER_COMMAND):
                yield last, tuple(others[at : at + BOUNDS_PER_COMMAND])
        while last < self._through:
            last, bounds = Index(last + 1), list[PastBound]()
            if len(others) <= BOUNDS_PER_COMMAND:
                while stored and len(bounds) < BOUNDS_PER_COMMAND:
                    first, bound = heappop(stored)
                    last = max(last, first)
                    bounds.append(bound)
                last = last if stored else self._through
            while stored and stored[0][0] <= last:
                bounds.append(heappop(stored)[1])
            count = len(others) if last == self._through else BOUNDS_PER_COMMAND
            bounds += others[:count]
            del others[:count]
            yield last, tuple(bounds)
