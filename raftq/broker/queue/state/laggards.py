"""Finds the slowest subscriptions of a partition, without visiting all the others.

After each ack, `Backlog` must know which of the messages every subscription has now finished (acknowledged,
discarded or dead-lettered), and the lowest offset that any of them needs. Checking every subscription would make
the cost of a message grow with the square of their number. A laggard is a subscription that has not finished
some range.

Rules:
1. The results depend only on the subscriptions, never on earlier queries. Replicas that restored a snapshot at
   different times would otherwise diverge.
2. What is cached stays true only while subscriptions finish more messages. `Backlog` must discard it when a
   subscription is added or removed, or a finished message is reopened. It would otherwise drop messages that
   are still needed.
"""

from collections import deque
from collections.abc import Collection
from heapq import heapify, heapreplace
from math import isqrt
from typing import NamedTuple

from raftq.broker.queue.state.subscription import Subscription


class _NeededBound(NamedTuple):
    """A subscription needs no offset below `offset`. The heap orders these by their fields."""

    offset: int
    position: int
    """The subscription's position in the partition's order."""


class Laggards:
    """A cache of how far each subscription of one partition has come. There is at least one subscription."""

    def __init__(self, subscriptions: Collection[Subscription]) -> None:
        self._subscriptions = list(subscriptions)
        self._bounds = [
            _NeededBound(subscription.lowest_needed(), position) for position, subscription in enumerate(subscriptions)
        ]
        heapify(self._bounds)
        self._everyone = deque(subscriptions)
        """Rotated so that the last laggard that was found comes first."""
        self._window = range(0)
        """Offsets that every subscription has finished, except for those in `_slowest`."""
        self._slowest = deque[Subscription]()

    def lowest_needed(self) -> int:
        """The lowest offset that any subscription has neither settled nor discarded."""
        while True:
            bound = self._bounds[0]
            needed = self._subscriptions[bound.position].lowest_needed()
            if needed == bound.offset:
                return needed
            heapreplace(self._bounds, _NeededBound(needed, bound.position))

    def finished_by_all(self, start: int, stop: int) -> list[tuple[int, int]]:
        """The parts of the non-empty range [start, stop) that every subscription has finished."""
        if self._window.start <= start and stop <= self._window.stop:
            return _finished_by(self._slowest, start, stop)
        parts = _finished_by(self._everyone, start, stop)
        if parts:
            self._move_window(start)
        return parts

    def _move_window(self, start: int) -> None:
        """Find the offsets from `start` on that all but the slowest subscriptions have finished.

        Acks in that window then visit only the slowest. Those are at most the square root of all,
        which balances the cost of visiting them against that of moving the window again.
        """
        reaches = [
            subscription.finished.first_missing(max(start, subscription.start)) for subscription in self._subscriptions
        ]
        stop = sorted(reaches)[isqrt(len(reaches) - 1)]
        self._window = range(start, stop)
        self._slowest = deque(
            subscription for subscription, reach in zip(self._subscriptions, reaches, strict=True) if reach < stop
        )


def _finished_by(subscriptions: deque[Subscription], start: int, stop: int) -> list[tuple[int, int]]:
    """The parts of [start, stop) that all of them have finished.

    A search that ends at a laggard leaves it in front, where the next search will most likely end too.
    """
    parts = [(start, stop)]
    for _ in range(len(subscriptions)):
        subscription = subscriptions[0]
        if not subscription.filter or subscription.finished.first_missing(start) < stop:
            parts = subscription.finished_among(parts)
            if not parts:
                break
        subscriptions.rotate(-1)
    return parts
