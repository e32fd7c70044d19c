"""The ready queue for ordering="key" with semantics="sqs": the message groups of an SQS FIFO queue.

It keeps the FIFOs of `PerKeyQueue`, and picks from them differently.

Rules:
1. A key is *available* if its first waiting message is due and precedes all its outstanding ones. A delivery
   takes its messages up to the first that is outstanding or not yet due.
2. A delivery takes all it can from one key before the next, so that it blocks as few keys as possible.
3. Keys take turns in the order in which they became available. That order is part of the snapshot, so
   callers must wake and end messages in an order that depends only on the log.
4. New messages are scanned until the FIFOs hold `FILL_WINDOW`. Scanning goes on to `SEARCH_WINDOW` only while
   no key is available or messages are being retried, because snapshots pay for each scanned message.
"""

from collections.abc import Iterable
from typing import Any, Final

from raftq.queue.ordering.per_key import ENCODED_FIELDS, PerKeyQueue
from raftq.queue.ordering.traits import Traits
from raftq.queue.ordering.turns import Turns
from raftq.queue.structures.chunks import Steps
from raftq.queue.structures.deferred import read_rows
from raftq.queue.structures.ranges import RangeSet
from raftq.queue.structures.spans import Span, SpanFields, cut

FILL_WINDOW: Final = 8_192
SEARCH_WINDOW: Final = 120_000
"""As far as SQS looks for an available group."""
_SCAN_MESSAGES: Final = 1_024


class MessageGroups(PerKeyQueue):
    """A subscription's per-key FIFOs, served one key at a time."""

    __slots__ = ("_available", "_last_taken", "_taken")

    def __init__(self, traits: Traits, *, scheduled: RangeSet, finished: RangeSet) -> None:
        super().__init__(traits, scheduled=scheduled, finished=finished, levels=1)
        self._available = Turns()
        self._taken: list[tuple[int, int, int]] = []
        """(key, start, stop) of the delivery that is being built."""
        self._last_taken: list[tuple[int, int, int]] = []

    @property
    def deliverable(self) -> int:
        unscanned = self.last - self.first if self.in_fifos < SEARCH_WINDOW else 0
        return min(len(self._available) + unscanned, self.messages)

    def head(self) -> Span | None:
        while (self.in_fifos < FILL_WINDOW or not self._available) and self._look_ahead():
            pass
        key = self._available.first()
        if key is None:
            return None
        if self._stored_starts.size:
            stored = self._stored_starts.first(key)
            if stored is not None and stored == self._first_of(key):
                self._load(stored)
        span = self._fifos[key][0]
        return span._replace(stop=self._ready_until(span, span.stop - span.start))

    def take_head(self, stop: int) -> None:
        key = self._available.first()
        assert key is not None, "there is a head"
        if self._fifos[key][0].delivery_count and not self._taken:
            self._look_ahead()  # A key that keeps failing must not hide those behind its backlog.
        self._taken.append((key, self._cut_head(key, stop), stop))

    def take(self, count: int, taken: list[SpanFields]) -> int:
        del count, taken
        return 0

    def finish_delivery(self) -> None:
        for key, start, stop in self._taken:
            for offset in range(start, stop):
                self._more_outstanding.add(key, offset)
            self._available.discard(key)
        self._last_taken, self._taken = self._taken, []

    def in_taken_order(self, held: list[Span]) -> list[Span]:
        """The ascending spans of the delivery that was just finished, key by key."""
        left = held.copy()
        return [span for _, start, stop in self._last_taken for span in cut(left, start, stop)]

    def _note_outstanding(self, keys: list[int], offsets: Iterable[int]) -> None:
        """Rule 1 needs their offsets, so none is only counted."""
        for key, offset in zip(keys, offsets, strict=True):
            self._more_outstanding.add(key, offset)

    def _offer(self, key: int) -> None:
        offset = self._first_of(key)
        if offset is not None and self._scheduled.first_missing(offset) == offset:
            outstanding = self._more_outstanding.first(key)
            if outstanding is None or offset < outstanding:
                self._available.add(key)
                return
        self._available.discard(key)

    def _look_ahead(self) -> bool:
        if self.first >= self.last or self.in_fifos >= SEARCH_WINDOW:
            return False
        start = self._key_of.skip_folded(self.first, self.last, _SCAN_MESSAGES)
        self.first = min(self.last, start + _SCAN_MESSAGES)
        for low, high in self._finished.missing(start, self.first):
            self._enqueue_new(low, high)
        return True

    def end(self, start: int, stop: int) -> None:
        for low, high, key in self._keys(start, stop):
            for offset in range(low, high):
                self._more_outstanding.discard(key, offset)
            if key in self._fifos or self._stored_starts.size:
                self._offer(key)

    def delay(self, start: int, stop: int) -> None:
        """Record that ready messages have been scheduled for later. `wake` makes them ready again."""
        self.messages -= stop - start
        for _, _, key in self._keys(start, min(stop, self.first)):
            self._offer(key)

    def encoded(self) -> list[Any]:
        return [*super().encoded(), self._available.encoded()]

    def restore(self, encoded: list[Any], outstanding: Iterable[Span]) -> Steps:
        """Also reads the encoding of a `PerKeyQueue`, whose keys then take turns by offset."""
        if len(encoded) == ENCODED_FIELDS:
            yield from super().restore(encoded, outstanding)
            return
        yield from self._restore(encoded[:ENCODED_FIELDS], outstanding, lambda _key, _start: None)
        for keys in read_rows(encoded[ENCODED_FIELDS]):
            for key in keys:
                self._available.add(key)
            yield
