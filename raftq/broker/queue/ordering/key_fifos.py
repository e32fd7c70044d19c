"""Stores the messages of `per_key.PerKeyQueue` in one FIFO for each key.

A FIFO consists of spans, runs of adjacent messages with one delivery history. A span is either *loose*, which
means a Python object, or stored in compressed rows (`stored_fifos`). A key's FIFO is both parts merged by
offset, and a stored span is made loose just before its delivery.

Replicas can differ in which part has a span, so no decision or digest may depend on that.
"""

from array import array
from bisect import insort
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, compress, islice, repeat
from typing import Any, Final

from raftq.broker.queue.ordering.key_runs import KeyRuns, joined_ranges
from raftq.broker.queue.ordering.ready_queue import OFFSETS_END
from raftq.broker.queue.ordering.stored_fifos import Following, StoredFifos, decoded_spans, has_past
from raftq.broker.queue.ordering.traits import MessageColumn
from raftq.broker.queue.structures.chunks import SnapshotChunks, Steps, batches
from raftq.broker.queue.structures.combined import separate
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.broker.queue.structures.spans import ROWS_PER_SPAN, MessageSpan, as_spans, cut

LOOSE_MESSAGES = 2_048
"""Up to this many requeued or redriven messages are kept loose."""
LOOSE_MAX = 131_072
"""From this many loose messages on, only the span that is being delivered is loaded."""
_LOADED_TOGETHER: Final = 64
"""The most stored spans that `head` decompresses at once."""
_RESTORED_TOGETHER: Final = 128
"""The spans that one step of a restore indexes. A move or a standby runs dozens of steps in one command."""
_LOOSE_BYTES: Final = 16
"""Roughly the size of a loose message in a snapshot."""


class KeyFifos:
    """Disjoint spans by key and offset, whether or not they are due."""

    __slots__ = ("_key_of", "_loose", "_loose_tried", "_scheduled", "_stored", "due", "messages")

    def __init__(self, key_of: MessageColumn, scheduled: RangeSet) -> None:
        self._key_of = key_of
        """Each message's key hash."""
        self._scheduled = scheduled
        """The partition's messages that are not yet due."""
        self._loose: dict[int, list[MessageSpan]] = {}
        """Each key's loose spans. A list ascends, and is never empty."""
        self._loose_tried = 0
        """The number of loose messages that have been delivered before."""
        self._stored = StoredFifos(key_of)
        self.due = RangeSet()
        """The messages in the FIFOs that are due. `PerKeyQueue` updates this when the schedule changes."""
        self.messages = 0
        """The number of messages in all FIFOs."""

    @property
    def loose_messages(self) -> int:
        return self.messages - self._stored.rows.messages

    @property
    def stored_bytes(self) -> int:
        """The approximate size in a snapshot, without the rows of messages that were never delivered.

        Counting those would make a group refuse sends that it accepted while it did not scan them.
        """
        return self._stored.past_bytes + _LOOSE_BYTES * self.loose_messages

    @property
    def encoding_cost(self) -> int:
        """Roughly the work of `encoded`, in spans. It is 0 only if there are none."""
        return self.loose_messages + (len(self._stored.rows) + ROWS_PER_SPAN - 1) // ROWS_PER_SPAN

    # --- Reading ------------------------------------------------------------------------------

    def first(self, key: int) -> int | None:
        """The first offset in the key's FIFO."""
        loose = self._loose.get(key)
        starts = self._stored.starts
        stored = starts.first(key) if starts.size else None
        if loose and (stored is None or loose[0].start < stored):
            return loose[0].start
        return stored

    def firsts(self, keys: list[int]) -> list[tuple[int, int]]:
        """Return (key, first offset) for each of `keys` that has a FIFO."""
        loose = self._loose
        if not self._stored.starts.size:
            return [(key, loose[key][0].start) for key in dict.fromkeys(keys) if key in loose]
        found = [(key, self.first(key)) for key in dict.fromkeys(keys)]
        return [(key, first) for key, first in found if first is not None]

    def keys_among(self, keys: list[int]) -> set[int]:
        """Return those of `keys` that have a FIFO."""
        found = self._loose.keys() & keys if self._loose else set()
        starts = self._stored.starts
        if starts.size:
            found.update([key for key in dict.fromkeys(keys) if starts.first(key) is not None])
        return found

    def lowest(self) -> int | None:
        """The lowest offset of any key."""
        heads = [fifo[0] for fifo in self._loose.values()]
        heads += islice(self._stored.overlapping(0, OFFSETS_END), 1)
        return min(heads).start if heads else None

    def spans(self) -> Iterator[MessageSpan]:
        """All spans, in any order."""
        return chain(*self._loose.values(), self._stored.overlapping(0, OFFSETS_END))

    def with_past(self, start: int, stop: int) -> Iterator[MessageSpan]:
        """Yield the spans in [start, stop) that have a delivery history, in any order. The range must have keys."""
        fifos: Iterable[list[MessageSpan]] = self._loose.values()
        if stop - start < len(self._loose):
            keys = dict.fromkeys(self._key_of.values(start, stop))
            fifos = [self._loose[key] for key in keys if key in self._loose]
        for span in filter(has_past, chain.from_iterable(fifos)):
            if span.start < stop and start < span.stop:
                yield span
        yield from self._stored.with_past(start, stop)

    # --- Removing -----------------------------------------------------------------------------

    def head(self, key: int, start: int, following: Following) -> MessageSpan:
        """The key's first span, which begins at `start`.

        If it is stored, the next few that `following` selects are loaded with it.
        """
        loose = self._loose.get(key)
        if loose and loose[0].start == start:
            return loose[0]
        is_below_limit = self._loose_tried < 2 * LOOSE_MESSAGES and self.loose_messages < LOOSE_MAX
        most = _LOADED_TOGETHER if is_below_limit else 1
        for its_key, span in self._stored.take(start, most, following):
            self._add_loose(its_key, span)
        return self._loose[key][0]

    def cut_head(self, key: int, stop: int) -> int | None:
        """Remove the messages below `stop` from the span that `head` returned. Returns the key's new `first`.

        The caller removes them from `due`, which is cheaper for a whole delivery at once.
        """
        fifo = self._loose[key]
        start, end, delivery_count, failures, history = fifo[0]
        if delivery_count:
            self._loose_tried -= stop - start
        self.messages -= stop - start
        if stop < end:
            fifo[0] = MessageSpan(stop, end, delivery_count, failures, history)
            return stop
        del fifo[0]
        if not fifo:
            del self._loose[key]
        if self._stored.starts.size:
            return self.first(key)
        return fifo[0].start if fifo else None

    def cut(self, start: int, stop: int, keys: Iterable[int]) -> list[MessageSpan]:
        """Remove and return the messages in [start, stop), in any order. `keys` includes all of theirs."""
        found: list[MessageSpan] = []
        for key in keys:
            if fifo := self._loose.get(key):
                found += cut(fifo, start, stop)
                if not fifo:
                    del self._loose[key]
        self._loose_tried -= sum([span.stop - span.start for span in found if span.delivery_count])
        if self._stored.starts.size:
            found += self._stored.cut(start, stop)
        self.messages -= sum([span.stop - span.start for span in found])
        self.due.take(start, stop)
        return found

    # --- Adding -------------------------------------------------------------------------------

    def append(self, runs: KeyRuns, *, stores: bool) -> list[tuple[int, int]]:
        """Add new messages that follow all others. Returns the key and start of each FIFO that they begin."""
        for part in joined_ranges(runs.starts, runs.stops):
            self._count(*part)
        loose = self._loose
        if stores:
            firsts = self._stored.add_new(runs)
            added = zip(runs.keys, runs.starts, firsts, strict=True)
            return [(key, start) for key, start, is_first in added if is_first and key not in loose]
        begun = []
        starts = self._stored.starts
        spans = as_spans(zip(runs.starts, runs.stops, repeat(0), repeat(0), repeat(())))
        for key, span in zip(runs.keys, spans, strict=True):
            if key in loose:
                loose[key].append(span)
                continue
            loose[key] = [span]
            if not starts.size or starts.first(key) is None:
                begun.append((key, span.start))
        return begun

    def insert(self, key: int, span: MessageSpan) -> None:
        """Add a span anywhere in its FIFO. Call `flush` before any other method but `first`."""
        self._place(key, span, most_new=LOOSE_MESSAGES)
        self._count(span.start, span.stop)

    def flush(self) -> None:
        self._stored.flush()

    def _count(self, start: int, stop: int) -> None:
        """Add a range to `messages`, and its part that is not scheduled to `due`."""
        self.messages += stop - start
        if not self._scheduled.overlaps(start, stop):
            self.due.add(start, stop)
        elif stop - start > 1:
            for part in self._scheduled.missing(start, stop):
                self.due.add(*part)

    def _place(self, key: int, span: MessageSpan, *, most_new: int) -> None:
        """Add a span as loose if the limits allow, or else stored. `most_new` is the limit for new messages."""
        if span.delivery_count:
            is_below_limit = self._loose_tried < LOOSE_MESSAGES
        else:
            is_below_limit = self.loose_messages < most_new
        if is_below_limit:
            self._add_loose(key, span)
        else:
            self._stored.add(key, span)

    def _add_loose(self, key: int, span: MessageSpan) -> None:
        insort(self._loose.setdefault(key, []), span)
        if span.delivery_count:
            self._loose_tried += span.stop - span.start

    # --- Snapshots ----------------------------------------------------------------------------

    def encoded(self, more: list[MessageSpan]) -> SnapshotChunks:
        """Freeze the spans for a snapshot, with `more` as if they were among them."""
        return self._stored.encoded([*chain.from_iterable(self._loose.values()), *more])

    def restore(self, encoded: SnapshotChunks | Iterable[Any], begun: Callable[[int, int], None]) -> Steps:
        """Load the result of `encoded`. Calls `begun(key, start)` for each FIFO, in any order."""
        if isinstance(encoded, SnapshotChunks):
            if not encoded.parts:
                return
            encoded, packed = separate(encoded)
            yield from self._stored.rows.restore(packed)
        rows = self._stored.rows.copy()
        other_starts = array("Q")
        for spans in batches(chain.from_iterable(decoded_spans(encoded)), _RESTORED_TOGETHER):
            for span in spans:
                self._place(self._key_of.get(span.start), span, most_new=LOOSE_MAX)
                self._count(span.start, span.stop)
                other_starts.append(span.start)
            self.flush()
            yield
        for some in batches(rows, _RESTORED_TOGETHER):
            runs, firsts = self._stored.index_rows(some)
            for part in joined_ranges(runs.starts, runs.stops):
                self._count(*part)
            for key, start in compress(zip(runs.keys, runs.starts, strict=True), firsts):
                if key not in self._loose or start < self._loose[key][0].start:
                    begun(key, start)
            yield
        # Only now is it known whether a row precedes these.
        for starts in batches(other_starts, _RESTORED_TOGETHER):
            for start in starts:
                key = self._key_of.get(start)
                if self.first(key) == start:
                    begun(key, start)
            yield
