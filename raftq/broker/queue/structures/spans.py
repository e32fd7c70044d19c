"""Defines the *span*, a run of adjacent messages with the same delivery history, and operations on lists of them.

The queue state machine keeps its state per span, never per message. A thousand messages that are delivered and
nacked together stay one span; acknowledging one in the middle splits it in two.

Ready queues, retries and dead letters store their spans as compressed rows, sorted by offset. A row of `PackedRows`
has:

    numbers: start | length | time | delivery count | failures | attempts
      an attempt: delivery | session | delivered at | duration
    text: cbor [reason, outcome and error of each attempt, error]; an error equal to the one before is null

The caller gives `time`, `reason` and `error` their meaning, such as when and why a message was dead-lettered.
`time` is stored as its distance from the last attempt, which compresses better.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import cache, lru_cache
from itertools import chain, islice, repeat
from operator import call, itemgetter
from struct import Struct, calcsize
from typing import Any, Final, NamedTuple, Self

import cbor2

from raftq.broker.queue.structures.chunks import LazyChunks, SnapshotChunks, Steps
from raftq.broker.queue.structures.packed_rows import NUMBERS, PackedRows, Row

ROWS_PER_SPAN: Final = 32
"""This many packed rows cost a snapshot about as much as encoding one span."""
HISTORY_ATTEMPTS: Final = 10
"""A span keeps this many recent attempts: enough to diagnose a failure, and bounded in memory."""

_KEY: Final = Struct(">Q")  # start
_BOUNDS: Final = Struct(">QQ")  # start, length
_HEAD: Final = Struct(">QQqQQ")  # start, length, time, delivery count, failures
_ATTEMPT: Final = Struct(">QQqq")  # delivery, session, delivered at, duration
_NEVER_DELIVERED: Final = bytes(_HEAD.size - _BOUNDS.size)
_LENGTH: Final = 1
"""The position of the length in what `_BOUNDS` unpacks."""
_START: Final = 0
_STOP: Final = 1
"""The positions in a (start, stop) pair."""
_CACHED: Final = 32
"""Spans that failed together share a history, which is then encoded and decoded once."""
_PASSED_ROWS: Final = 32
"""A search costs about as much as reading this many rows."""


class Attempt(NamedTuple):
    """One delivery that did not end with an acknowledgement."""

    delivery: int
    session: int
    handed_out_at: int
    ended_at: int
    """The log times, in microseconds, at which the delivery began and ended."""
    outcome: str
    """One of "nacked", "rejected", "expired", "released" and "interrupted"."""
    error: str


class MessageSpan(NamedTuple):
    """Offsets [start, stop) and their delivery history."""

    start: int
    stop: int
    delivery_count: int
    failures: int
    """The deliveries that count against the delivery limit. Invariant: failures <= delivery_count."""
    history: tuple[Attempt, ...]


SpanFields = tuple[int, int, int, int, tuple[Attempt, ...]]
"""A span as a plain tuple, which is several times cheaper to create."""


def as_spans(rows: Iterable[SpanFields]) -> list[MessageSpan]:
    """Create spans without a Python call for each."""
    return list(map(tuple.__new__, repeat(MessageSpan), rows))


BOUNDS: Final = itemgetter(0, 1)
"""Selects a span's (start, stop)."""

START: Final = itemgetter(0)
"""The sort key for disjoint spans: integers compare faster than tuples."""


def cut(spans: list[MessageSpan], start: int, stop: int) -> list[MessageSpan]:
    """Remove [start, stop) from ascending spans, in place, and return the removed parts."""
    if spans and start <= spans[0].start and spans[-1].stop <= stop:
        taken = spans.copy()
        spans.clear()
        return taken
    first = max(bisect_right(spans, start, key=START) - 1, 0) if len(spans) > 1 else 0
    last = first
    taken = []
    kept: list[MessageSpan] = []
    while last < len(spans) and spans[last].start < stop:
        span = spans[last]
        low, high, delivery_count, failures, history = span
        last += 1
        if start <= low and high <= stop:
            taken.append(span)
            continue
        inside_low = max(low, start)
        inside_high = min(high, stop)
        if inside_low >= inside_high:
            kept.append(span)
            continue
        if low < inside_low:
            kept.append(MessageSpan(low, inside_low, delivery_count, failures, history))
        taken.append(MessageSpan(inside_low, inside_high, delivery_count, failures, history))
        if inside_high < high:
            kept.append(MessageSpan(inside_high, high, delivery_count, failures, history))
    spans[first:last] = kept
    return taken


def joined(spans: Iterable[MessageSpan]) -> Iterator[tuple[int, int]]:
    """Merge ascending spans into ranges. With mixed priorities there may be one span per message."""
    start = stop = 0
    for span in spans:
        if span.start != stop:
            if start < stop:
                yield start, stop
            start = span.start
        stop = span.stop
    if start < stop:
        yield start, stop


def merge_equal(spans: list[MessageSpan]) -> list[MessageSpan]:
    """Join the neighbours among ascending spans that have the same counts and history."""
    merged: list[MessageSpan] = []
    for span in spans:
        if merged and merged[-1].stop == span.start:
            start, _, count, failures, history = merged[-1]
            if count == span.delivery_count and failures == span.failures and history == span.history:
                merged[-1] = MessageSpan(start, span.stop, count, failures, history)
                continue
        merged.append(span)
    return merged


def not_taken(taken: list[MessageSpan], start: int, stop: int) -> list[tuple[int, int]]:
    """The parts of [start, stop) that `cut` did not find."""
    gaps = []
    for span in taken:
        if start < span.start:
            gaps.append((start, span.start))
        start = span.stop
    if start < stop:
        gaps.append((start, stop))
    return gaps


def last_error(history: tuple[Attempt, ...]) -> str:
    return next((each.error for each in reversed(history) if each.error), "")


def read_history(attempts: Any) -> tuple[Attempt, ...]:
    """Decode attempts from a snapshot."""
    return tuple(Attempt(*attempt) for attempt in attempts)


def read_spans(encoded: Iterable[Any]) -> list[MessageSpan]:
    """Decode spans from a snapshot."""
    return [
        MessageSpan(start, stop, delivery_count, failures, read_history(history))
        for start, stop, delivery_count, failures, history in encoded
    ]


History = tuple[Attempt, ...]


@lru_cache(maxsize=_CACHED)
def _encode_texts(texts: tuple[str, ...]) -> bytes:
    """Encode a row's texts. The cache makes equal texts one object, which rows share until they are packed."""
    values: list[str | None] = list(texts)
    for at in range(2, len(texts), 2):
        if texts[at] == (texts[at - 2] if at > 2 else None):
            values[at] = None
    return cbor2.dumps(values)


@lru_cache(maxsize=_CACHED)
def _decode_texts(text: bytes) -> list[str]:
    values: list[str] = cbor2.loads(text)
    for at in range(4, len(values), 2):
        if values[at] is None:
            values[at] = values[at - 2]
    return values


@lru_cache(maxsize=_CACHED)
def _encode_history(history: History, reason: str, error: str) -> Row:
    numbers = []
    texts = [reason]
    for delivery, session, since, ended, outcome, attempt_error in history:
        numbers.append(_ATTEMPT.pack(delivery, session, since, ended - since))
        texts += outcome, attempt_error
    return b"".join(numbers), _encode_texts((*texts, "", error))


@lru_cache(maxsize=_CACHED)
def _decode_history(numbers: bytes, text: bytes) -> tuple[History, str, str]:
    texts = _decode_texts(text)
    history = [
        Attempt(delivery, session, since, since + duration, texts[2 * at + 1], texts[2 * at + 2])
        for at, (delivery, session, since, duration) in enumerate(_ATTEMPT.iter_unpack(numbers))
    ]
    reason = texts[0]
    error = texts[-1]
    return tuple(history), reason, error


def span_row(span: SpanFields, time: int = 0, reason: str = "", error: str = "") -> Row:
    """Encode a span as a row."""
    start, stop, delivery_count, failures, history = span
    if not (history or reason or error):
        return _HEAD.pack(start, stop - start, time, delivery_count, failures), b""
    attempts, text = _encode_history(history, reason, error)
    time -= history[-1].ended_at if history else 0
    return _HEAD.pack(start, stop - start, time, delivery_count, failures) + attempts, text


def fresh_rows(ranges: Iterable[tuple[int, int]]) -> list[Row]:
    """The rows of messages that were never delivered."""
    pack = _HEAD.pack
    return [(pack(start, stop - start, 0, 0, 0), b"") for start, stop in ranges]


def is_fresh(row: Row) -> bool:
    """Whether `fresh_rows` could have made it."""
    numbers, text = row
    return not text and numbers.endswith(_NEVER_DELIVERED)


def read_span(row: Row) -> SpanFields:
    """Decode only the span of a row, which is cheaper than `read_row`."""
    numbers, text = row
    start, length, _, delivery_count, failures = _HEAD.unpack_from(numbers)
    history: History = ()
    if text:
        history, _, _ = _decode_history(numbers[_HEAD.size :], text)
    return start, start + length, delivery_count, failures, history


def read_row(row: Row) -> tuple[MessageSpan, int, str, str]:
    """Decode a row into its span, time, reason and error."""
    numbers, text = row
    start, length, time, delivery_count, failures = _HEAD.unpack_from(numbers)
    history, reason, error = _decode_history(numbers[_HEAD.size :], text) if text else ((), "", "")
    span = tuple.__new__(MessageSpan, (start, start + length, delivery_count, failures, history))
    return span, time + (history[-1].ended_at if history else 0), reason, error


@cache
def _time_terms(length: int) -> Callable[[bytes], tuple[int, ...]]:
    """Return a function that unpacks, from numbers of this length, the terms whose sum is the row's `time`.

    They are the stored distance, and the start and duration of the last attempt if there is one.
    """
    if length == _HEAD.size:
        return Struct(">16xq16x").unpack
    return Struct(f">16xq{length - calcsize('>16xqqq')}xqq").unpack


def read_times(rows: Iterable[Row]) -> Iterator[int]:
    """The `time` of `read_row` for each row, without decoding the histories or a Python call for each."""
    numbers = list(map(itemgetter(NUMBERS), rows))
    return map(sum, map(call, map(_time_terms, map(len, numbers)), numbers))


def read_reason(row: Row) -> str:
    _, text = row
    return _decode_texts(text)[0] if text else ""


def bounds(row: Row) -> tuple[int, int]:
    start, length = _BOUNDS.unpack_from(row[NUMBERS])
    return start, start + length


def read_starts(rows: Iterable[Row]) -> list[int]:
    """The first offset of each row, without a Python call for each."""
    return list(chain.from_iterable(map(_KEY.unpack_from, map(itemgetter(NUMBERS), rows))))


def narrowed(row: Row, start: int, stop: int) -> Row:
    """The row of a part of the span."""
    numbers, text = row
    return _BOUNDS.pack(start, stop - start) + numbers[_BOUNDS.size :], text


class SpanRows(PackedRows):
    """The rows of disjoint spans. Neighbours are not merged."""

    __slots__ = ("messages",)

    def __init__(self) -> None:
        super().__init__(_KEY.size)
        self.messages = 0
        """The number of messages in all spans."""

    def add(self, rows: Iterable[Row]) -> None:
        rows = list(rows)
        self.messages += sum([_BOUNDS.unpack_from(numbers)[_LENGTH] for numbers, _ in rows])
        super().add(rows)

    def discard(self, rows: Iterable[Row]) -> None:
        rows = list(rows)
        self.messages -= sum([_BOUNDS.unpack_from(numbers)[_LENGTH] for numbers, _ in rows])
        super().discard(rows)

    def encoded(self, values: Callable[[Self], Iterable[Any]], *indexes: PackedRows) -> SnapshotChunks:
        """Freeze the rows for a snapshot, from feature level 3 with the `indexes`.

        The indexes follow from the spans, so a digest leaves them out.
        """
        own = super().encoded(values)
        if not self:
            return own
        parts = [own.parts, *(index.encoded(iter).parts for index in indexes)]
        counts = list(map(len, parts))
        head = cbor2.dumps((self.messages, counts))
        return replace(own, parts=LazyChunks(1 + sum(counts), lambda: chain((head,), *parts)))

    def restore(self, stored: SnapshotChunks, *indexes: PackedRows) -> Steps:
        if not stored.parts:
            return
        parts = iter(stored.parts)
        self.messages, (own, *counts) = cbor2.loads(next(parts))
        yield from super().restore(SnapshotChunks(list(islice(parts, own))))
        for index, count in zip(indexes, counts, strict=True):
            yield from index.restore(SnapshotChunks(list(islice(parts, count))))

    def at(self, starts: list[int]) -> list[Row]:
        """The rows of the spans with these ascending starts."""
        return self.find(map(_KEY.pack, starts))

    def starting(self, start: int) -> Iterator[Row]:
        """The rows of the spans that start there or later."""
        return self.since(_KEY.pack(start))

    def overlapping(self, start: int, stop: int) -> Iterator[Row]:
        """The rows with messages in [start, stop), ascending. Do not change the set while iterating."""
        if not self or start >= stop:
            return
        lowest, _ = bounds(self.first())
        if stop <= lowest:
            return
        key = _KEY.pack(min(start, (1 << 64) - 1))
        before = self.before(key)
        straddling: tuple[Row, ...] = ()
        if before is not None:
            _, before_stop = bounds(before)
            if before_stop > start:
                straddling = (before,)
        for row in chain(straddling, self.since(key)):
            (row_start,) = _KEY.unpack_from(row[NUMBERS])
            if row_start >= stop:
                return
            yield row

    def descending(self) -> Iterator[Row]:
        """The rows from the highest offset down. Each costs a search."""
        key = _KEY.pack((1 << 64) - 1)
        while (row := self.before(key)) is not None:
            yield row
            key = row[NUMBERS][: _KEY.size]

    def reach(self, start: int, stop: int, most: int) -> int:
        """The highest end, at most `stop`, of a range from `start` that overlaps at most `most` spans."""
        if len(self) <= most:
            return stop
        beyond = next(islice(self.overlapping(start, stop), most, None), None)
        if beyond is None:
            return stop
        beyond_start, _ = bounds(beyond)
        return beyond_start

    def cut(self, start: int, stop: int) -> tuple[list[Row], list[Row], list[Row]]:
        """Remove [start, stop). Returns the rows that it overlapped, their parts in it, and those outside."""
        whole = list(self.overlapping(start, stop))
        inside = whole.copy()
        outside = []
        if whole:
            low, high = bounds(inside[0])
            if low < start:
                outside.append(narrowed(inside[0], low, start))
                inside[0] = narrowed(inside[0], start, high)
            low, high = bounds(inside[-1])
            if stop < high:
                outside.append(narrowed(inside[-1], stop, high))
                inside[-1] = narrowed(inside[-1], low, stop)
            self.discard(whole)
            self.add(outside)
        return whole, inside, outside

    def cut_ranges(self, ranges: list[tuple[int, int]], touched: list[Row] | None = None) -> list[tuple[int, int]]:
        """Remove disjoint ascending ranges, and return their parts that were in a span.

        The result is that of a `cut` for each, but the rows are changed once, and near ranges share a search.
        `touched` gets the rows from which those parts were cut.
        """
        whole: list[Row] = []
        outside: list[Row] = []
        inside: list[tuple[int, int]] = []
        number = 0
        while self and number < len(ranges):
            passed = 0  # Consecutive rows that no range has touched.
            for row in self.overlapping(ranges[number][_START], ranges[-1][_STOP]):
                low, high = bounds(row)
                while ranges[number][_STOP] <= low:
                    number += 1
                if ranges[number][_START] >= high:
                    passed += 1
                    if passed > _PASSED_ROWS:
                        break  # A new search reaches the next range sooner.
                    continue
                passed = 0
                whole.append(row)
                while number < len(ranges) and ranges[number][_START] < high:
                    start, stop = ranges[number]
                    if low < start:
                        outside.append(narrowed(row, low, start))
                    inside.append((max(start, low), min(stop, high)))
                    low = stop
                    if stop > high:
                        break  # The range goes on in the next row.
                    number += 1
                if low < high:
                    outside.append(narrowed(row, low, high))
            else:
                break
        self.discard(whole)
        self.add(outside)
        if touched is not None:
            touched += whole
        return inside

    def cut_all(self, ranges: list[tuple[int, int]]) -> None:
        """Remove ascending ranges that each lie within one span. Faster than a `cut` for each."""
        whole: list[Row] = []
        partial = []
        rows: Iterator[Row] = iter(())
        for part in ranges:
            row = next(rows, None)
            if row is None or bounds(row) != part:
                rows = self.starting(part[_START])
                row = next(rows, None)
            if row is not None and bounds(row) == part:
                whole.append(row)
            else:
                partial.append(part)
        self.discard(whole)
        for part in partial:
            self.cut(*part)
