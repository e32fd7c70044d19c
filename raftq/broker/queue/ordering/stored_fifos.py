"""The compressed part of the per-key FIFOs in `key_fifos`, and the snapshot encoding of the whole FIFOs.

The FIFOs consist of spans, runs of adjacent messages with one delivery history. Those that are still Python
objects are called loose. A span "has a past" if it was delivered before.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from heapq import merge
from itertools import compress, islice
from typing import Any, Final

import cbor2

from raftq.broker.queue.ordering.key_runs import KeyRuns
from raftq.broker.queue.ordering.traits import MessageColumn
from raftq.broker.queue.structures.chunks import SnapshotChunks
from raftq.broker.queue.structures.combined import combine
from raftq.broker.queue.structures.deferred import read_rows, row_chunks, sorted_chunks
from raftq.broker.queue.structures.offset_index import OffsetIndex
from raftq.broker.queue.structures.packed_rows import Row
from raftq.broker.queue.structures.span_rows import SpanRows, bounds, fresh_rows, read_span, read_starts, span_row
from raftq.broker.queue.structures.spans import START, MessageSpan, as_spans, read_spans

_PAGE_OFFSETS: Final = 256
"""Spans with a past are counted per page of this many offsets, so that a search can skip the other pages."""

Following = Callable[[int, list[int], list[int]], list[bool]]
"""Given the offset of a FIFO's first span, and the keys and starts of later spans: which will soon follow it."""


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
