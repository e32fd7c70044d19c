"""The structures in which `fair.FairQueue` keeps its ready messages and its keys.

`ReadySpans` is a set from which any message can be taken, in any order. Messages that were never delivered are plain
ranges in it, and the others are spans.

`KeyBacklog` is the record of one key: its waiting offsets, its counts and its round-robin turn.

`KeyRates` has the token buckets that enforce `delivery_rate_per_key`. A bucket is represented by the time at which it
will be full. A key whose bucket is full is not stored.
"""

from array import array
from bisect import bisect_left
from collections import OrderedDict, deque
from collections.abc import Iterator
from heapq import heappop, heappush, merge
from itertools import compress, pairwise, repeat
from typing import Any, Final

from raftq.broker.queue.delivery_limits import NANOS, Rate
from raftq.broker.queue.ordering.ready_queue import WaitingSpans
from raftq.broker.queue.structures.chunks import Steps, array_chunks, batches, read_numbers
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.broker.queue.structures.spans import START, MessageSpan, SpanFields

NOT_OFFERED: Final = -1
"""The `entry` of a key that cannot be served now."""
_SLACK_MIN: Final = 64
"""Fewer unused positions are not worth a copy of the array."""

_END = (1 << 64) - 1


class KeyBacklog:
    """The offsets of a key's waiting messages, and its counts. Only `turn` is stored in snapshots."""

    __slots__ = ("at", "entry", "key", "offsets", "outstanding", "retrying", "turn")

    def __init__(self, key: int, turn: int) -> None:
        self.key = key
        """The key's hash; 0 for messages without a key."""
        self.turn = turn
        """Among keys with equally many messages in flight, the lowest is served next."""
        self.offsets = array("Q")
        """The waiting messages, ascending, from position `at` on."""
        self.at = 0
        """The number of removed offsets that still occupy the front of the array."""
        self.outstanding = 0
        """Messages that are in flight or waiting for a retry."""
        self.retrying = 0
        """How many of the outstanding messages wait for a retry."""
        self.entry = NOT_OFFERED
        """The key's current entry in the queue's heap. Its other entries there are stale."""

    def insert(self, offset: int) -> None:
        """Add an offset. It moves the shorter side, because requeued messages belong near the front."""
        offsets = self.offsets
        at = self.at
        position = bisect_left(offsets, offset, at)
        if at and position - at < len(offsets) - position:
            offsets[at - 1 : position - 1] = offsets[at:position]
            offsets[position - 1] = offset
            self.at = at - 1
        else:
            offsets.insert(position, offset)

    def remove(self, start: int, stop: int) -> None:
        """Remove the offsets in [start, stop)."""
        offsets = self.offsets
        at = self.at
        low = bisect_left(offsets, start, at)
        high = bisect_left(offsets, stop, at)
        if low - at < len(offsets) - high:
            offsets[at + high - low : high] = offsets[at:low]
            self.skip(high - low)
        else:
            del offsets[low:high]

    def skip(self, count: int) -> None:
        """Remove the first `count` offsets, and free their memory once they make up half of the array."""
        self.at += count
        if self.at >= _SLACK_MIN and 2 * self.at >= len(self.offsets):
            self.offsets = self.offsets[self.at :]
            self.at = 0


class KeyRates:
    """A token bucket for each key. Its clock advances only when a receive or a tick is applied."""

    __slots__ = ("_empty", "_full_at", "_now", "rates")

    def __init__(self, keyless: Rate, key: Rate) -> None:
        self.rates = (keyless, key)
        """The two rates, indexed by whether the messages have a key, that is, by `key != 0`."""
        self._full_at = OrderedDict[int, int]()
        """When each key's bucket will be full, in the order of their last deliveries."""
        self._empty: list[tuple[int, int]] = []
        """A heap of the time of the next token, and the key, of each empty bucket. Not in snapshots."""
        self._now = 0
        """The log time in nanoseconds, which is the unit of the other times too."""

    def __len__(self) -> int:
        return len(self._full_at)

    def change(self, keyless: Rate, key: Rate) -> None:
        """Set new rates. Each bucket keeps its number of spent tokens."""
        old_rates = self.rates
        buckets = self._full_at
        now = self._now
        self.rates = (keyless, key)
        self._full_at = OrderedDict()
        self._empty = []
        for key_hash, full_at in buckets.items():
            if full_at > now:
                old_rate = old_rates[key_hash != 0]
                new_rate = self.rates[key_hash != 0]
                self._store(key_hash, new_rate.take_over(old_rate, full_at, now))

    def tokens(self, key: int) -> int:
        """Return how many messages of the key may be delivered now."""
        return self.rates[key != 0].tokens(self._full_at.get(key, 0), self._now)

    def spend(self, key: int, tokens: int) -> None:
        """Take tokens from the key's bucket."""
        full_at = self._full_at.pop(key, 0)
        self._store(key, self.rates[key != 0].spend(full_at, self._now, tokens))

    def _store(self, key: int, full_at: int) -> None:
        """Record when the key's bucket will be full, and if it is empty, when it gets its next token."""
        self._full_at[key] = full_at
        token_at = self.rates[key != 0].next_token(full_at)
        if token_at > self._now:
            heappush(self._empty, (token_at, key))

    def advance(self, log_time: int) -> list[int]:
        """Set the clock, and forget full buckets. Returns the keys whose buckets were empty and no longer are."""
        now = max(self._now, log_time * NANOS)
        self._now = now
        refilled = []
        while self._empty:
            token_at, key = self._empty[0]
            if token_at > now:
                break
            heappop(self._empty)
            refilled.append(key)
        while self._full_at and next(iter(self._full_at.values())) <= now:
            self._full_at.popitem(last=False)
        return refilled

    def refill_at(self) -> int:
        """Return the log time at which a tick should call `advance`; 0 if no bucket is empty."""
        if not self._empty:
            return 0
        token_at, _ = self._empty[0]
        _, key_rate = self.rates
        return key_rate.refill_us(token_at, self._now)

    def shift(self, micros: int) -> Steps:
        """Convert all times for a move to a group whose log time is `micros` ahead."""
        buckets = list(self._full_at.items())
        nanos = micros * NANOS
        self._now = max(self._now + nanos, 0)
        self._empty = []
        for some in batches(buckets):
            for key, full_at in some:
                self._store(key, max(full_at + nanos, 0))
            yield

    def encoded(self) -> list[Any]:
        columns = self._full_at.keys(), self._full_at.values()
        return [self._now, *(array_chunks(array("Q", each), 0) for each in columns)]

    def restore(self, encoded: list[Any]) -> Steps:
        """Load the result of `encoded` into an empty set of buckets."""
        self._now, keys, times = encoded
        for some in batches(zip(read_numbers(keys), read_numbers(times), strict=True)):
            for key, full_at in some:
                self._store(key, full_at)
            yield


class ReadySpans:
    """Ready messages by offset."""

    __slots__ = ("new", "waiting")

    def __init__(self) -> None:
        self.new = RangeSet()
        """Messages that were never delivered."""
        self.waiting = WaitingSpans()
        """The others, with their histories."""

    @property
    def messages(self) -> int:
        return self.new.count() + self.waiting.messages

    def add(self, span: MessageSpan) -> None:
        if span.delivery_count or span.failures or span.history:
            self.waiting.add([span])
        else:
            self.new.add(span.start, span.stop)

    def first(self) -> int | None:
        """Return the lowest offset; None if the set is empty."""
        new = START(next(iter(self.new))) if self.new else None
        if not self.waiting:
            return new
        waiting = self.waiting.first().start
        return waiting if new is None else min(new, waiting)

    def one(self, offset: int) -> MessageSpan:
        """Return one member as a span of its own."""
        if self.new.first_missing(offset) > offset:
            return MessageSpan(offset, offset + 1, 0, 0, ())
        span = self.waiting.at(offset)
        assert span is not None, "the message is ready"
        return span._replace(start=offset, stop=offset + 1)

    def ranges(self, start: int, stop: int = _END) -> Iterator[tuple[int, int]]:
        """The members in [start, stop), ascending."""
        return merge(self.new.covered(start, stop), self.waiting.ranges(start, stop))

    def take(self, start: int, stop: int, taken: list[SpanFields]) -> None:
        """Move a range of members to `taken`."""
        if self.waiting and self.new.first_missing(start) < stop:
            taken += self.withdraw(start, stop)
        else:
            self.new.remove(start, stop)
            taken.append((start, stop, 0, 0, ()))

    def take_all(self, offsets: list[int], taken: list[SpanFields]) -> None:
        """Move ascending members to `taken`, with neighbours joined."""
        if not offsets:
            return
        gaps = [offset != last + 1 for last, offset in pairwise(offsets)]
        starts = list(compress(offsets, [True, *gaps]))
        stops = [last + 1 for last in compress(offsets, [*gaps, True])]
        if self.waiting:
            for start, stop in zip(starts, stops, strict=True):
                self.take(start, stop, taken)
        else:
            deque(map(self.new.remove, starts, stops), maxlen=0)  # Faster than a loop.
            taken += zip(starts, stops, repeat(0), repeat(0), repeat(()))

    def withdraw(self, start: int, stop: int) -> list[MessageSpan]:
        """Remove and return the members in [start, stop), ascending."""
        found = [MessageSpan(*part, 0, 0, ()) for part in self.new.covered(start, stop)]
        for span in found:
            self.new.remove(span.start, span.stop)
        return sorted(found + self.waiting.withdraw(start, stop), key=START)

    def encoded(self) -> list[Any]:
        return [self.new.chunks(), self.waiting.encoded()]

    def restore(self, encoded: list[Any]) -> Steps:
        """Load the result of `encoded` into an empty set."""
        new, waiting = encoded
        yield from self.new.restore(*new)
        yield from self.waiting.restore(waiting)
