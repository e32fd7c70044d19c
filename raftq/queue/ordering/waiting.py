"""Ready spans outside a queue's range of new messages: retried ones, and those whose delay has ended."""

from collections.abc import Collection, Iterable, Iterator
from functools import cache
from struct import Struct
from typing import Final

import cbor2

from raftq.queue.sorted_rows import Encoded, SortedRows, array_head, decode_rows
from raftq.queue.spans import Attempt, Span, SpanFields, cut

_FRESH: Final = Struct(">HIBI3s")
"""The row of a span that was never delivered, for offsets that take four bytes."""


def _key(offset: int) -> bytes:
    """Sorts just before the row of a span that starts there."""
    return array_head(len(Span._fields)) + cbor2.dumps(offset)


class WaitingSpans:
    """Disjoint spans by offset. Neighbours are not merged."""

    __slots__ = ("_rows", "_tried")

    def __init__(self) -> None:
        self._rows = SortedRows()
        """With empty histories: those may be long, and many spans share one."""
        self._tried: dict[bytes, Span] = {}
        """The spans that have a past, by row."""

    def __len__(self) -> int:
        return len(self._rows)

    def __iter__(self) -> Iterator[Span]:
        return map(self._span, self._rows)

    def _span(self, row: bytes) -> Span:
        return self._tried.get(row) or Span._make((*cbor2.loads(row)[:-1], ()))

    def first(self) -> Span:
        return self._span(self._rows.first())

    def tried(self) -> Collection[Span]:
        return self._tried.values()

    def add_fresh(self, ranges: Iterable[tuple[int, int]]) -> None:
        """Add ranges that were never delivered."""
        pack = _FRESH.pack
        rows = [
            pack(0x851A, start, 0x1A, stop, b"\0\0\x80")
            if 1 << 16 <= start < stop < 1 << 32
            else cbor2.dumps((start, stop, 0, 0, ()))
            for start, stop in ranges
        ]
        self._rows.add(rows)

    def add(self, spans: Iterable[Span]) -> None:
        fresh, rows = [], []
        for span in spans:
            if span.delivery_count or span.history:
                rows.append(cbor2.dumps((*span[:-1], ())))
                self._tried[rows[-1]] = span
            else:
                fresh.append(span[:2])
        self._rows.add(rows)
        self.add_fresh(fresh)

    def take(self, count: int, taken: list[SpanFields]) -> int:
        """Move the first `count` messages to `taken`, and return how many were missing."""
        tried, ahead = self._tried, 16
        while count and (rows := self._rows.peek(min(count, ahead))):
            before, rest = len(taken), []
            ahead *= 8  # Long spans need few rows decoded.
            for row, (start, stop, deliveries, failures, _) in zip(
                rows, decode_rows(rows), strict=True
            ):
                history: tuple[Attempt, ...] = (
                    tried.pop(row).history if tried and row in tried else ()
                )
                if stop - start > count:
                    rest.append(Span(start + count, stop, deliveries, failures, history))
                    stop = start + count
                taken.append((start, stop, deliveries, failures, history))
                count -= stop - start
                if not count:
                    break
            self._rows.remove(len(taken) - before)
            if rest:
                self.add(rest)
        return count

    def withdraw(self, start: int, stop: int) -> list[Span]:
        """Remove and return what lies in [start, stop)."""
        if not self._rows or start >= stop:
            return []
        rows = self._rows.remove(len(self._rows), self._rows.before(_key(start)) or b"", _key(stop))
        spans = [
            self._tried.pop(row) if row in self._tried else Span(fields[0], fields[1], 0, 0, ())
            for row, fields in zip(rows, decode_rows(rows), strict=True)
        ]
        found = cut(spans, start, stop)
        self.add(spans)
        return found

    def encoded(self) -> Encoded:
        history = cache(cbor2.dumps)
        # The last byte of a row is its empty history.
        return self._rows.encoded(
            {row: row[:-1] + history(span.history) for row, span in self._tried.items()}
        )
