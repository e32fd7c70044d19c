"""The ready queue for ordering="key" with semantics="sqs": the message groups of an SQS FIFO queue.

Like `PerKeyQueue`, it scans new messages into one FIFO per key, but it picks from them as SQS does. A message
is outstanding while it is in flight or waits for a retry.

Rules:
1. A key is available if its first waiting message is due and precedes all its outstanding ones. A delivery
   takes its messages up to the first that is outstanding or not yet due. A delivery from before a seek or a
   redelivery blocks its whole key.
2. A delivery takes all it can from one key before the next, so that it blocks as few keys as possible.
3. Keys are served in the order in which they became available. That order is part of the snapshot, so
   callers must call `wake` and `end` in an order that depends only on the log.
4. New messages are scanned until the FIFOs have `FILL_WINDOW`. Scanning goes on to `SEARCH_WINDOW` only while
   no key is available or messages are being retried, because each scanned message makes snapshots larger.
"""

from array import array
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from copy import copy
from typing import Any, Final

from raftq.broker.queue.ordering.per_key import ENCODED_FIELDS, PerKeyQueue
from raftq.broker.queue.ordering.traits import MessageColumn, MessageTraits
from raftq.broker.queue.structures.chunks import SnapshotChunks, Steps, read_rows, row_chunks
from raftq.broker.queue.structures.offset_index import OffsetIndex
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.broker.queue.structures.spans import MessageSpan, SpanFields, cut

LOOSE_TURNS = 16_384
"""More keys than this are kept in arrays, which are slower but take 24 bytes a key."""

FILL_WINDOW: Final = 8_192
SEARCH_WINDOW: Final = 120_000
"""As far as SQS looks for an available group."""
_SCAN_MESSAGES: Final = 1_024
"""The number of offsets scanned at a time."""


class RoundRobinKeys:
    """A set of keys in the order of their insertion."""

    __slots__ = ("_first", "_key_at", "_later", "_next", "_numbers")

    def __init__(self) -> None:
        self._first = OrderedDict[int, None]()
        """The earliest keys, up to `LOOSE_TURNS` of them."""
        self._key_at = MessageColumn("Q")
        """The keys after those in `_first`, by turn number. Turns are numbered in the order of insertion."""
        self._numbers = OffsetIndex()
        """The turn numbers of those keys, by key."""
        self._later = RangeSet()
        """The same numbers, ascending."""
        self._next = 0
        """The turn number that the next such key gets."""

    def __len__(self) -> int:
        return len(self._first) + self._numbers.size

    def first(self) -> int | None:
        """Return the key whose turn it is; None if there is none."""
        for key in self._first:
            return key
        return self._key_at[self._key_at.first] if self._numbers.size else None

    def add(self, key: int) -> None:
        """Append the key, unless it has a turn."""
        if not self._numbers.size and len(self._first) < LOOSE_TURNS:
            self._first[key] = None
        elif key not in self._first and self._numbers.first(key) is None:
            self._key_at.append((key,))
            self._numbers.add(key, self._next)
            self._later.add(self._next, self._next + 1)
            self._next += 1

    def discard(self, key: int) -> None:
        """Remove the key, if it has a turn."""
        if key in self._first:
            del self._first[key]
            return
        number = self._numbers.first(key) if self._numbers.size else None
        if number is not None:
            self._numbers.discard(key, number)
            self._later.remove(number, number + 1)
            earliest, _ = next(iter(self._later), (self._next, self._next))
            self._key_at.forget_below(earliest)

    def encoded(self) -> SnapshotChunks:
        """Return the keys in their order, as chunks that later changes do not reach."""
        first = list(self._first)
        key_at = copy(self._key_at)
        starts, stops = self._later.chunks()

        def keys() -> Iterator[int]:
            yield from first
            for lows, highs in zip(starts.parts, stops.parts, strict=True):
                for low, high in zip(array("Q", lows), array("Q", highs), strict=True):
                    yield from map(key_at.__getitem__, range(low, high))

        return row_chunks(len(self), keys)


class MessageGroups(PerKeyQueue):
    """A subscription's per-key FIFOs, served one key at a time."""

    __slots__ = ("_available", "_chosen", "_last_taken", "_taken", "is_overtaken")

    def __init__(self, traits: MessageTraits, *, scheduled: RangeSet, finished: RangeSet) -> None:
        super().__init__(traits, scheduled=scheduled, finished=finished, levels=1)
        self._available = RoundRobinKeys()
        """The available keys, in the order in which they are served (rule 3)."""
        self._chosen = MessageSpan(0, 0, 0, 0, ())
        """The last result of `head`: a span, which is a run of adjacent messages with one delivery history."""
        self._taken: list[tuple[int, int, int]] = []
        """The (key, start, stop) of each range in the delivery that is being built."""
        self._last_taken: list[tuple[int, int, int]] = []
        """The same for the previous delivery, for `in_taken_order`."""
        self.is_overtaken: Callable[[int], bool] | None = None
        """Whether a message is in a delivery from before a seek or a redelivery. Set only then: it is a cycle."""

    @property
    def is_window_full(self) -> bool:
        return self.in_fifos >= SEARCH_WINDOW

    @property
    def deliverable(self) -> int:
        unscanned = 0 if self.is_window_full else self.last - self.first
        return min(len(self._available) + unscanned, self.messages)

    def head(self) -> MessageSpan | None:
        while (self.in_fifos < FILL_WINDOW or not self._available) and self._look_ahead():
            pass
        key = self._available.first()
        if key is None:
            return None
        start = self._fifos.first(key)
        assert start is not None, "an available key has a message"
        span = self._fifos.head(key, start, self._following)
        self._chosen = self._deliverable_part(span, span.stop - start)
        return self._chosen

    def take_head(self, stop: int) -> None:
        start = self._chosen.start
        key = self._key_of.get(start)
        if self._chosen.delivery_count and not self._taken:
            self._look_ahead()  # A key that keeps failing must not hide those behind its backlog.
        self._offer_at(key, self._fifos.cut_head(key, stop))
        self._fifos.due.remove(start, stop)
        self.messages -= stop - start
        self._taken.append((key, start, stop))

    def take(self, count: int, taken: list[SpanFields]) -> int:
        del count, taken
        return 0

    def finish_delivery(self) -> None:
        for key, start, stop in self._taken:
            for offset in range(start, stop):
                self._outstanding.indexed.add(key, offset)
            self._available.discard(key)
        self._last_taken = self._taken
        self._taken = []

    def in_taken_order(self, in_flight: list[MessageSpan]) -> list[MessageSpan]:
        """Reorder the ascending spans of the delivery that was just built, key by key."""
        left = in_flight.copy()
        return [span for _, start, stop in self._last_taken for span in cut(left, start, stop)]

    def _note_outstanding(self, keys: list[int], offsets: Iterable[int]) -> None:
        """Index every outstanding message by its offset, which rule 1 needs, instead of only counting it."""
        self._outstanding.add_to_index(keys, offsets)

    def _offer_at(self, key: int, first: int | None) -> None:
        if first is not None and self._is_due(first):
            outstanding = self._outstanding.indexed.first(key)
            if outstanding is None or (first < outstanding and not self._blocks_whole_key(outstanding)):
                self._available.add(key)
                return
        self._available.discard(key)

    def _blocks_whole_key(self, outstanding: int) -> bool:
        return self.is_overtaken is not None and self.is_overtaken(outstanding)

    def _look_ahead(self) -> bool:
        if self.first >= self.last or self.is_window_full:
            return False
        start = self._key_of.skip_folded(self.first, self.last, _SCAN_MESSAGES)
        self.first = min(self.last, start + _SCAN_MESSAGES)
        self._append(self._unfinished_runs(start, self.first))
        return True

    def _stores_new(self) -> bool:
        """Never compress newly scanned messages, since `SEARCH_WINDOW` bounds their number."""
        return False

    def rewind(self, start: int, stop: int, outstanding: Iterable[tuple[int, int]]) -> None:
        super().rewind(start, stop, outstanding)
        self._available = RoundRobinKeys()

    def end(self, start: int, stop: int) -> None:
        if self._unscanned_outstanding:
            self._unscanned_outstanding.take(start, stop)
        for low, high, key in self._runs(start, stop):
            for offset in range(low, high):
                self._outstanding.indexed.discard(key, offset)
            self._offer(key)

    def delay(self, start: int, stop: int) -> None:
        """Record that ready messages have been scheduled for later. `wake` makes them ready again."""
        self.messages -= stop - start
        self._fifos.due.take(start, stop)
        for _, _, key in self._runs(start, min(stop, self.first)):
            self._offer(key)

    def encoded(self) -> list[Any]:
        return [*super().encoded(), self._available.encoded()]

    def restore(self, encoded: list[Any], outstanding: Iterable[MessageSpan]) -> Steps:
        """Load the result of `encoded`, or that of a `PerKeyQueue`, whose keys are then served by offset."""
        yield from self._restore(encoded[:ENCODED_FIELDS], outstanding, lambda _key, _start: None)
        if len(encoded) == ENCODED_FIELDS:
            for span in sorted(self._fifos.spans()):
                self._offer(self._key_of.get(span.start))
            return
        for keys in read_rows(encoded[ENCODED_FIELDS]):
            for key in keys:
                self._available.add(key)
            yield
