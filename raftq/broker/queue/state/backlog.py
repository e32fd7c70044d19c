"""Counts the messages of a partition against `max_messages` and `max_bytes`.

A message counts while any subscription has it ready, delayed or in flight. It is *finished* in a subscription
once it is acknowledged, discarded or dead there. A subscription must finish and reopen messages through this
class. The totals would otherwise drift, and a queue with a limit would stay full for ever.
"""

from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from heapq import heapify, heapreplace
from itertools import chain
from math import isqrt
from typing import Final, NamedTuple

from raftq.broker.queue.state import empties
from raftq.broker.queue.state.offset_bounds import OffsetBounds
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.chunks import Steps, batches
from raftq.broker.queue.structures.message_bytes import MessageBytes
from raftq.broker.queue.structures.ranges import RangeSet, union

_FEW_SUBSCRIPTIONS: Final = 4
"""Visiting up to this many subscriptions costs less than caching the slowest ones (`Laggards`)."""
_OFFSETS_PER_RANGE: Final = 512
"""Ranges that lie further apart than this, on average, are cheaper to look up one by one."""


class _NeededBound(NamedTuple):
    """A subscription needs no offset below `offset`. The heap orders these by their fields."""

    offset: int
    position: int
    """The subscription's position in the partition's order."""


class Laggards:
    """A cache of how far each subscription of one partition has come. There is at least one subscription.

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


class Backlog:
    """The totals of the messages that count against a partition's limits, and which of them cannot be evicted."""

    __slots__ = ("_laggards", "_sizes", "_subscriptions", "message_bytes", "messages", "unevictable")

    def __init__(self, sizes: MessageBytes, subscriptions: Mapping[str, Subscription]) -> None:
        self._sizes = sizes
        self._subscriptions = subscriptions
        self._laggards: Laggards | None = None
        """Derived from the subscriptions on first use, if there are more than a few."""
        self.messages = 0
        """Messages that count against max_messages."""
        self.message_bytes = 0
        """Their bytes: of bodies, keys and headers."""
        self.unevictable = empties.RANGES
        """Some of the messages that wait for a retry or no longer count, which eviction (`overflow`) can skip.

        It is a cache and not in snapshots, so it changes without a `QueueGroupState.touch`.
        """

    def unshare(self) -> None:
        """Give this backlog its own `unevictable`, in place of the shared empty set."""
        if self.unevictable is empties.RANGES:
            self.unevictable = RangeSet()

    # What the subscriptions have finished.

    def finished_elsewhere(self, subscription: Subscription | None, start: int, stop: int) -> list[tuple[int, int]]:
        """The parts of [start, stop) that every subscription except `subscription` has finished."""
        parts = [(start, stop)] if start < stop else []
        for other in self._subscriptions.values():
            if not parts:
                break
            if other is not subscription:
                parts = other.finished_among(parts)
        return parts

    def lowest_needed(self) -> int:
        """The lowest offset that any subscription has neither settled nor discarded."""
        if len(self._subscriptions) > _FEW_SUBSCRIPTIONS:
            return self._known_laggards().lowest_needed()
        if not self._subscriptions:
            return self._sizes.end_offset
        return min(map(Subscription.lowest_needed, self._subscriptions.values()))

    def forget_laggards(self) -> None:
        """Drop the cached `Laggards`. Call this when a subscription is added or removed; see its rule 2."""
        self._laggards = None

    def _known_laggards(self) -> Laggards:
        if self._laggards is None:
            self._laggards = Laggards(self._subscriptions.values())
        return self._laggards

    # The totals.

    def publish(self, counts: Sequence[int], sizes: Sequence[int]) -> bool:
        """Append groups of messages: group i has `counts[i]` messages and `sizes[i]` bytes.

        Returns whether the record of message sizes is due to be coarsened (`Partition.thin`).
        """
        if self._subscriptions:
            self.messages += sum(counts)
            self.message_bytes += sum(sizes)
        return self._sizes.extend(counts, sizes)

    def finish(self, subscription: Subscription, start: int, stop: int) -> None:
        """Mark messages as settled, discarded or dead in this subscription."""
        subscription.finished.add(start, stop)
        if len(self._subscriptions) == 1:
            self._discount(start, stop)
            return
        if len(self._subscriptions) > _FEW_SUBSCRIPTIONS and start < stop:
            finished_by_all = self._known_laggards().finished_by_all(start, stop)
        else:
            finished_by_all = self.finished_elsewhere(subscription, start, stop)
        for low, high in finished_by_all:
            self._discount(low, high)

    def finish_all(self, subscription: Subscription, starts: list[int], stops: list[int]) -> int:
        """Finish many disjoint ranges, given in any order, and return the number of their messages."""
        starts, stops = sorted(starts), sorted(stops)
        is_dense = starts and stops[-1] - starts[0] < _OFFSETS_PER_RANGE * len(starts)
        if subscription.filter and is_dense:
            subscription.finished.add_all(starts, stops)
            self._uncount_finished(subscription, starts, stops)
            return sum(stops) - sum(starts)
        if len(self._subscriptions) > 1:
            for start, stop in zip(starts, stops, strict=True):
                self.finish(subscription, start, stop)
            return sum(stops) - sum(starts)
        subscription.finished.add_all(starts, stops)
        return self.uncount(starts, stops)

    def finish_jointly(self, ranges: Mapping[Subscription, list[tuple[int, int]]]) -> None:
        """Finish disjoint ascending ranges in each of these subscriptions, and update the totals once."""
        for subscription, own in ranges.items():
            subscription.finished.add_all([start for start, _ in own], [stop for _, stop in own])
        anywhere = union(set(chain.from_iterable(ranges.values())))
        parts = list(anywhere)
        for other in self._subscriptions.values():
            has_all = sum([stop - start for start, stop in ranges.get(other, ())]) == anywhere.count()
            if parts and not has_all:
                parts = other.finished_among(parts)
        for start, stop in parts:
            self._discount(start, stop)

    def _uncount_finished(self, subscription: Subscription, starts: list[int], stops: list[int]) -> None:
        """Uncount the parts of these ranges that the other subscriptions have finished too.

        With filters, most others never wanted any of them, which one pass over each shows.
        """
        for other in self._subscriptions.values():
            if other is subscription or other.finished.covers_all(starts, stops):
                continue
            parts = other.finished_among(list(zip(starts, stops, strict=True)))
            if not parts:
                return
            starts = [start for start, _ in parts]
            stops = [stop for _, stop in parts]
        self.uncount(starts, stops)

    def uncount(self, starts: list[int], stops: list[int]) -> int:
        """Uncount ascending ranges that every subscription has just finished; return their messages."""
        messages = sum(stops) - sum(starts)
        self.messages -= messages
        self.message_bytes -= self._sizes.total_sorted(starts, stops)
        return messages

    def reopen(self, subscription: Subscription, start: int, stop: int) -> None:
        """Undo `finish`."""
        subscription.finished.remove(start, stop)
        self._laggards = None
        self.may_be_evictable([(start, stop)])
        self.count(*self.not_counted(subscription, start, stop))

    def not_counted(self, subscription: Subscription, start: int, stop: int) -> tuple[int, int]:
        """The messages and bytes that `reopen` would count again."""
        return self.measure(self.finished_elsewhere(subscription, start, stop))

    def measure(self, ranges: Iterable[tuple[int, int]]) -> tuple[int, int]:
        """The messages and bytes in these ranges."""
        messages = message_bytes = 0
        for start, stop in ranges:
            messages += stop - start
            message_bytes += self._sizes.between(start, stop)
        return messages, message_bytes

    def count(self, messages: int, message_bytes: int) -> None:
        self.messages += messages
        self.message_bytes += message_bytes

    def _discount(self, start: int, stop: int) -> None:
        self.messages -= stop - start
        self.message_bytes -= self._sizes.between(start, stop)

    def leave(self, subscription: Subscription) -> None:
        """Uncount what only this subscription needs, because it is about to be removed."""
        for unfinished in subscription.finished.missing(subscription.start, self._sizes.end_offset):
            for start, stop in self.finished_elsewhere(subscription, *unfinished):
                self._discount(start, stop)
        if subscription.delayed:
            self.unevictable = RangeSet()

    def thin_one(self, bounds: OffsetBounds, *, is_exact: bool) -> bool:
        """Coarsen one range of the record of message sizes (`MessageBytes.thin`); return whether it did.

        `message_bytes` is kept consistent with the new estimates. With `is_exact`, the sizes of the messages that
        count are left as they are.
        """
        dense = self._sizes.range_to_thin()
        if dense is None:
            return False
        start, stop = dense
        if is_exact and any(each.finished.first_missing(each.start) < stop for each in self._subscriptions.values()):
            return False
        finished = self.finished_elsewhere(None, start, stop)
        _, bytes_before = self.measure(finished)
        bounds.thin_sizes(start, stop)
        _, bytes_after = self.measure(finished)
        self.message_bytes += bytes_before - bytes_after
        return True

    # What the eviction of old messages (the `overflow` option) can skip.

    def restore_unevictable(self) -> Steps:
        """Note the retries that another subscription may have ready, so that no publish has to find them all."""
        subscriptions = self._subscriptions.values()
        retrying = [each for each in subscriptions if each.delayed]
        if len(subscriptions) < 2 or not retrying:
            return
        end = self._sizes.end_offset
        oldest = [each.ready_queue.oldest() for each in subscriptions]
        start = min([offset for offset in oldest if offset is not None], default=end)
        for subscription in retrying:
            for ranges in batches(subscription.delayed.ranges(start, end)):
                for part in ranges:
                    self.unevictable.include(*part)
                yield

    def may_be_evictable(self, ranges: Iterable[tuple[int, int]]) -> None:
        """Update `unevictable` for messages that count again, or that no longer wait for a retry."""
        for bounds in ranges if self.unevictable else ():
            for start, stop in self.unevictable.take(*bounds):
                for each in self._subscriptions.values():
                    for low, high in each.delayed.ranges(start, stop):
                        self.unevictable.include(max(low, start), min(high, stop))
