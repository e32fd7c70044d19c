"""Stores the messages of `per_key.PerKeyQueue` in one FIFO for each key, and encodes the FIFOs for snapshots.

A FIFO consists of spans. A span is either *loose*, which means a Python object, or stored in compressed rows
(`StoredFifos`). It "has a past" if it was delivered before. A key's FIFO is both parts merged by offset, and a stored
span is made loose just before its delivery. Replicas can differ in which part has a span, so no decision or digest may
depend on that.

A scan splits a range of messages into runs of one key (`key_runs`). It works on whole lists, because a Python call for
each message would dominate it. `OutstandingKeys` tracks the blocked FIFOs: those with a message in flight or awaiting
a retry.
"""

from array import array
from bisect import insort
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from heapq import merge
from itertools import chain, compress, islice, repeat, starmap
from operator import ne
from typing import Any, Final, NamedTuple

import cbor2

from raftq.broker.queue.ordering.ready_queue import OFFSETS_END
from raftq.broker.queue.ordering.traits import MessageColumn
from raftq.broker.queue.structures.chunks import (
    SnapshotChunks,
    Steps,
    batches,
    combine,
    read_rows,
    row_chunks,
    separate,
    sorted_chunks,
)
from raftq.broker.queue.structures.offset_index import OffsetIndex
from raftq.broker.queue.structures.packed_rows import Row
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.broker.queue.structures.spans import (
    ROWS_PER_SPAN,
    START,
    MessageSpan,
    SpanRows,
    as_spans,
    bounds,
    cut,
    fresh_rows,
    read_span,
    read_spans,
    read_starts,
    span_row,
)

_PAGE_OFFSETS: Final = 256
"""Spans with a past are counted per page of this many offsets, so that a search can skip the other pages."""

Following = Callable[[int, list[int], list[int]], list[bool]]
"""Given the offset of a FIFO's first span, and the keys and starts of later spans: which will soon follow it."""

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

LOOSE_KEYS = 20_480
"""Up to this many keys have their messages counted in a dict. Further ones go to a smaller, slower index."""


class KeyRuns(NamedTuple):
    """Ascending runs of adjacent messages with one key, as three columns."""

    keys: list[int]
    starts: list[int]
    stops: list[int]


def key_runs(key_of: MessageColumn, ranges: list[tuple[int, int]]) -> KeyRuns:
    """Split ascending ranges into runs. The ranges must be near each other, since the keys between are read too."""
    if not ranges:
        return KeyRuns([], [], [])
    first, _ = ranges[0]
    _, end = ranges[-1]
    keys = key_of.values(first, end)
    if len(ranges) == 1:
        begins_run = [True, *map(ne, keys, keys[1:])]
        starts = list(compress(range(first, end), begins_run))
        return KeyRuns(list(compress(keys, begins_run)), starts, [*starts[1:], end])
    runs = KeyRuns([], [], [])
    for offset in chain.from_iterable(starmap(range, ranges)):
        key = keys[offset - first]
        if runs.keys and runs.keys[-1] == key and runs.stops[-1] == offset:
            runs.stops[-1] = offset + 1
        else:
            runs.keys.append(key)
            runs.starts.append(offset)
            runs.stops.append(offset + 1)
    return runs


def count_runs(key_of: MessageColumn, start: int, stop: int) -> int:
    """The number of runs in a range that is not empty."""
    keys = key_of.values(start, stop)
    return 1 + sum(map(ne, keys, keys[1:]))


def joined_ranges(starts: list[int], stops: list[int]) -> list[tuple[int, int]]:
    """Join each range with the next, if that begins where it ends."""
    has_gap_after = list(map(ne, stops, starts[1:]))
    lows = compress(starts, [True, *has_gap_after])
    highs = compress(stops, [*has_gap_after, True])
    return list(zip(lows, highs, strict=True))


def spans_of(rows: Iterable[Row]) -> Iterator[MessageSpan]:
    """Decode rows on demand."""
    return (tuple.__new__(MessageSpan, read_span(row)) for row in rows)


def decoded_spans(encoded: SnapshotChunks | Iterable[Any]) -> Iterator[list[MessageSpan]]:
    """Decode the uncompressed spans of a snapshot, as many at a time as one step of a restore handles."""
    return map(read_spans, read_rows(encoded))


def has_past(span: MessageSpan) -> bool:
    """Whether the span has a delivery count or a history, unlike new messages."""
    return bool(span.delivery_count or span.history)


class StoredFifos:
    """Disjoint spans in compressed rows, indexed by key. All messages of a span have the same key."""

    __slots__ = ("_added", "_key_of", "_past_by_page", "past_spans", "rows", "starts")

    def __init__(self, key_of: MessageColumn) -> None:
        self._key_of = key_of
        self.rows = SpanRows()
        self._added: list[MessageSpan] = []
        """The spans that `flush` has yet to add to `rows`."""
        self.starts = OffsetIndex()
        """The first offset of each span, by key."""
        self.past_spans = 0
        """The number of spans for which `has_past` holds."""
        self._past_by_page: dict[int, int] = {}
        """The same, by the page of their first offset."""

    @property
    def past_bytes(self) -> int:
        """Roughly the size of the spans with a past in a snapshot."""
        return self.rows.stored_bytes * self.past_spans // max(len(self.rows), 1)

    def add(self, key: int, span: MessageSpan) -> None:
        """Add one span. Call `flush` before `rows` is read again."""
        self._added.append(span)
        self._index(key, span)

    def flush(self) -> None:
        if self._added:
            self.rows.add(map(span_row, self._added))
            self._added.clear()

    def add_new(self, runs: KeyRuns) -> list[bool]:
        """Add messages that were never delivered. Returns whether each run is the first of its key here."""
        self.rows.add(fresh_rows(zip(runs.starts, runs.stops, strict=True)))
        return list(map(self.starts.add, runs.keys, runs.starts))

    def index_rows(self, rows: list[Row]) -> tuple[KeyRuns, list[bool]]:
        """Index restored rows. Returns their runs, and whether each is the first of its key so far."""
        ranges = list(map(bounds, rows))
        if rows != fresh_rows(ranges):
            for span in filter(has_past, spans_of(rows)):
                self._count_past(span, 1)
        starts = [start for start, _ in ranges]
        stops = [stop for _, stop in ranges]
        keys = list(map(self._key_of.get, starts))
        return KeyRuns(keys, starts, stops), list(map(self.starts.add, keys, starts))

    def _index(self, key: int, span: MessageSpan) -> None:
        self.starts.add(key, span.start)
        if has_past(span):
            self._count_past(span, 1)

    def _unindex(self, key: int, span: MessageSpan) -> None:
        self.starts.discard(key, span.start)
        if has_past(span):
            self._count_past(span, -1)

    def _count_past(self, span: MessageSpan, step: int) -> None:
        self.past_spans += step
        page = span.start // _PAGE_OFFSETS
        if count := self._past_by_page.pop(page, 0) + step:
            self._past_by_page[page] = count

    def take(self, start: int, most: int, following: Following) -> Iterator[tuple[int, MessageSpan]]:
        """Remove the span at `start`, and those of the next `most` - 1 that `following` selects.

        Yields the key and the span of each.
        """
        rows = list(islice(self.rows.starting(start), most))
        starts = read_starts(rows)
        keys = list(map(self._key_of.get, starts))
        is_taken = [True, *following(start, keys[1:], starts[1:])]
        rows = list(compress(rows, is_taken))
        self.rows.discard(rows)
        for key, span in zip(compress(keys, is_taken), as_spans(map(read_span, rows)), strict=True):
            self._unindex(key, span)
            yield key, span

    def cut(self, start: int, stop: int) -> list[MessageSpan]:
        """Remove and return the messages in [start, stop)."""
        whole, inside, outside = self.rows.cut(start, stop)
        for span in spans_of(whole):
            self._unindex(self._key_of[span.start], span)
        for span in spans_of(outside):
            self._index(self._key_of[span.start], span)
        return list(spans_of(inside))

    def overlapping(self, start: int, stop: int) -> Iterator[MessageSpan]:
        """The spans with messages in [start, stop), ascending."""
        return spans_of(self.rows.overlapping(start, stop))

    def with_past(self, start: int, stop: int) -> Iterator[MessageSpan]:
        """Yield the spans of `overlapping` that have a past, skipping what may be millions of new messages."""
        first = next(self.overlapping(start, stop), None) if self.past_spans else None
        if first is None:
            return
        pages = range(first.start // _PAGE_OFFSETS, stop // _PAGE_OFFSETS + 1)
        candidates = pages if len(pages) < len(self._past_by_page) else self._past_by_page
        for page in sorted(each for each in candidates if each in self._past_by_page):
            low = max(page * _PAGE_OFFSETS, first.start)
            high = min((page + 1) * _PAGE_OFFSETS, stop)
            for span in filter(has_past, self.overlapping(low, high)):
                if span.start >= low:
                    yield span

    def encoded(self, loose: list[MessageSpan]) -> SnapshotChunks:
        """Freeze the rows and the `loose` spans for a snapshot. Below feature level 3, they are one array by offset."""
        frozen = self.rows.copy()
        ordered = sorted_chunks(loose)

        def inline(_: Sequence[bytes]) -> Iterator[bytes]:
            if not frozen:
                yield from ordered.inline(ordered.parts)
                return
            spans: list[MessageSpan] = []
            for some in decoded_spans(ordered):
                spans += some
                yield b""
            count = len(spans) + len(frozen)
            merged = row_chunks(count, lambda: merge(spans, spans_of(frozen), key=START))
            yield from merged.inline(merged.parts)

        def canonical(_: Sequence[bytes]) -> Iterator[bytes]:
            whole = frozen.copy()
            for spans in decoded_spans(ordered):
                whole.add(map(span_row, spans))
                yield b""
            yield cbor2.dumps((len(whole), whole.digest))

        values = [ordered, frozen.encoded(spans_of)] if loose or frozen else []
        return replace(combine(values, inline), canonical=canonical)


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


class OutstandingKeys:
    """A set of keys, each of which stays until all its outstanding messages are removed."""

    __slots__ = ("_counts", "indexed")

    def __init__(self) -> None:
        self._counts: Counter[int] = Counter()
        """The number of outstanding messages, by key hash."""
        self.indexed = OffsetIndex()
        """The (key, offset) of each outstanding message that `_counts` does not count."""

    def has(self, key: int) -> bool:
        if key in self._counts:
            return True
        return self.indexed.size > 0 and self.indexed.first(key) is not None

    def among(self, keys: list[int]) -> set[int]:
        """Return those of `keys` that are in the set."""
        if self.indexed.size:
            return set(filter(self.has, dict.fromkeys(keys)))
        return self._counts.keys() & keys if self._counts else set()

    def add(self, keys: list[int], offsets: Iterable[int]) -> None:
        """Add messages, given by the key and the offset of each."""
        if len(self._counts) < LOOSE_KEYS:
            self._counts.update(keys)
        else:
            self.add_to_index(keys, offsets)

    def add_to_index(self, keys: list[int], offsets: Iterable[int]) -> None:
        """Add messages to `indexed`, where the caller can look up their offsets."""
        for key, offset in zip(keys, offsets, strict=True):
            self.indexed.add(key, offset)

    def remove(self, keys: list[int], start: int) -> None:
        """Remove the adjacent messages from `start` on, given by the key of each."""
        counts = self._counts
        if self.indexed.size:
            discard = self.indexed.discard
            keys = [key for offset, key in enumerate(keys, start) if not discard(key, offset)]
        pop = counts.pop
        for key in keys:
            count = pop(key)
            if count > 1:
                counts[key] = count - 1
