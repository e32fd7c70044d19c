"""Defines the *span*, a run of adjacent messages with the same delivery history, and operations on lists of them.

The queue state machine keeps its state per span, never per message. A thousand messages that are delivered and
nacked together stay one span; acknowledging one in the middle splits it in two.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from itertools import repeat
from operator import itemgetter
from typing import Any, Final, NamedTuple

ROWS_PER_SPAN: Final = 32
"""This many packed rows cost a snapshot about as much as encoding one span."""
HISTORY_ATTEMPTS: Final = 10
"""A span keeps this many recent attempts: enough to diagnose a failure, and bounded in memory."""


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
