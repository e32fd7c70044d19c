"""Stores the dead letters of one subscription: messages that are no longer delivered.

A dead letter stays at its offset, with its reason and delivery history, until it is redriven or purged. If the
queue has a `dead_letter_queue`, dead letters are forwarded there one batch (a `DeadLetterShipment`) at a time.
Those being forwarded still count as dead letters, but cannot be redriven or purged until it is known whether they
arrived.
"""

from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import islice
from typing import Any, Final, NamedTuple

from raftq.broker.queue.commands.dead_letter_commands import DeadLetterShipment
from raftq.broker.queue.commands.layout import OFFSET_MAX
from raftq.broker.queue.structures.chunks import SnapshotChunks, Steps, batches
from raftq.broker.queue.structures.packed_rows import Row
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.broker.queue.structures.spans import Attempt, SpanRows, bounds, read_history, read_reason, read_row, span_row

_END = 1 << 64
_NO_RANGES: Final = RangeSet()
"""Shared, and never changed."""
_ANNOUNCED_MAX: Final = 4_096
"""An announcement stays for good if its consumer crashes, and the message then succeeds."""


class DeadSpan(NamedTuple):
    """A span: adjacent messages that were dead-lettered together."""

    start: int
    stop: int
    reason: str
    error: str
    delivery_count: int
    died_at: int
    history: tuple[Attempt, ...]


class DeadLetter(NamedTuple):
    """One dead letter, as shown to an operator."""

    offset: int
    reason: str
    error: str
    delivery_count: int
    died_at: int
    history: tuple[Attempt, ...]


def _row(span: DeadSpan) -> Row:
    start, stop, reason, error, delivery_count, died_at, history = span
    return span_row((start, stop, delivery_count, 0, history), died_at, reason, error)


@lru_cache(maxsize=1)
def _untried_rows(ranges: tuple[tuple[int, int], ...], reason: str, died_at: int) -> tuple[Row, ...]:
    """One subscription after another asks for the same rows."""
    return tuple([span_row((start, stop, 0, 0, ()), died_at, reason) for start, stop in ranges])


def _spans(rows: Iterable[Row]) -> Iterator[DeadSpan]:
    for (start, stop, delivery_count, _, history), died_at, reason, error in map(read_row, rows):
        yield DeadSpan(start, stop, reason, error, delivery_count, died_at, history)


class DeadLetters:
    """A subscription's dead letters by offset, as runs that were dead-lettered together.

    `forwarding` has the offsets in `shipment`, and is empty exactly when `shipment` is None.
    """

    __slots__ = ("_rows", "announced", "forwarding", "messages", "reported", "revision", "shipment")

    def __init__(self) -> None:
        self._rows = SpanRows()
        self.messages = 0
        self.revision = 0
        """Counts the additions and removals, for caches. It is in no snapshot, so no command may depend on it."""
        self.forwarding = RangeSet()
        self.shipment: DeadLetterShipment | None = None
        self.reported = _NO_RANGES
        """A dead letter is reported if its offset is in this set. A death takes its offset out."""
        self.announced = _NO_RANGES
        """The messages whose next death is reported already."""

    def __len__(self) -> int:
        """The number of spans."""
        return len(self._rows)

    def __iter__(self) -> Iterator[DeadSpan]:
        return _spans(self._rows)

    def __reversed__(self) -> Iterator[DeadSpan]:
        return _spans(self._rows.descending())

    def add(self, span: DeadSpan) -> None:
        self._rows.add([_row(span)])
        if self.reported or self.announced:
            self._note_death(span.start, span.stop)
        self.messages = self._rows.messages
        self.revision += 1

    def add_untried(self, ranges: tuple[tuple[int, int], ...], reason: str, died_at: int) -> None:
        """Add ranges of messages that were never delivered."""
        self._rows.add(_untried_rows(ranges, reason, died_at))
        for start, stop in ranges if self.reported or self.announced else ():
            self._note_death(start, stop)
        self.messages = self._rows.messages
        self.revision += 1

    def _note_death(self, start: int, stop: int) -> None:
        self.reported.take(start, stop)
        for part in self.announced.take(start, stop):
            self.report(*part)

    def report(self, start: int, stop: int) -> None:
        """Count the dead letters in [start, stop) as reported."""
        self.reported = self.reported or RangeSet()
        self.reported.include(start, stop)

    def announce(self, offset: int) -> None:
        """Count the next death of this message as reported."""
        if not self.messages:  # Else each announced death would add a range to `reported`.
            self.report(0, OFFSET_MAX)
        self.announced = self.announced or RangeSet()
        if len(self.announced) >= _ANNOUNCED_MAX:
            self.announced.remove(*next(iter(self.announced)))
        self.announced.include(offset, offset + 1)

    def unreported(self, start: int) -> Iterator[DeadLetter]:
        """The dead letters from the offset `start` on that are not reported, lowest first."""
        for low, high in self.reported.missing(start, OFFSET_MAX) if self.messages else ():
            for span in self.overlapping(low, high):
                yield from _letters([span._replace(start=max(span.start, low), stop=min(span.stop, high))])

    def first(self) -> int | None:
        """The lowest offset."""
        return bounds(self._rows.first())[0] if self.messages else None

    def overlapping(self, start: int, stop: int) -> Iterator[DeadSpan]:
        """The spans with messages in [start, stop), ascending."""
        return _spans(self._rows.overlapping(start, stop))

    def ranges(self, start: int, stop: int) -> Iterator[tuple[int, int]]:
        """Return the (start, stop) of each span with messages in [start, stop), ascending."""
        return map(bounds, self._rows.overlapping(start, stop))

    def reach(self, start: int, stop: int, most: int) -> int:
        """Return the highest end, at most `stop`, of a range from `start` that overlaps at most `most` spans."""
        return self._rows.reach(start, stop, most)

    def any_in(self, start: int, stop: int) -> bool:
        """Whether [start, stop) contains a dead letter."""
        return self.messages > 0 and any(self._rows.overlapping(start, stop))

    def missing(self, start: int, stop: int) -> Iterator[tuple[int, int]]:
        """The parts of [start, stop) that are not dead letters, ascending."""
        for low, high in self.ranges(start, stop) if self.messages else ():
            if start < low:
                yield start, low
            start = high
        if start < stop:
            yield start, stop

    def chosen(self, reason: str, ranges: tuple[tuple[int, int], ...], limit: int) -> Iterator[DeadSpan]:
        """Select dead letters by `reason` and `ranges`, lowest first, up to `limit` messages.

        An empty filter or a limit of 0 matches all. Those being forwarded are skipped.
        """
        left = limit or self.messages
        for low, high in union(ranges) if ranges else ((0, _END),):
            rows = self._rows.overlapping(low, high)
            for span in _spans(row for row in rows if not reason or read_reason(row) == reason):
                whole = max(span.start, low), min(span.stop, high)
                for start, end in self.forwarding.missing(*whole) if self.shipment else (whole,):
                    stop = min(end, start + left)
                    left -= stop - start
                    is_whole = start == span.start and stop == span.stop
                    yield span if is_whole else span._replace(start=start, stop=stop)
                    if not left:
                        return

    def start_forwarding(self, chosen: list[DeadSpan], shipment: DeadLetterShipment) -> None:
        """Mark the spans from `chosen` as being forwarded in `shipment`."""
        assert self.shipment is None, "one batch at a time, or their order would be lost"
        for span in chosen:
            self.forwarding.add(span.start, span.stop)
            self.shipment = shipment

    def end_forwarding(self) -> list[DeadSpan]:
        """Clear the batch that is being forwarded, and return its spans."""
        forwarding = tuple(self.forwarding)
        self.forwarding = RangeSet()
        self.shipment = None
        return list(self.chosen("", forwarding, 0)) if forwarding else []

    def remove(self, chosen: list[DeadSpan]) -> None:
        """Remove spans that `chosen` returned."""
        self._rows.cut_all([(span.start, span.stop) for span in chosen])
        for span in chosen if self.reported else ():  # This leaves no gaps for `unreported` to search.
            self.report(span.start, span.stop)
        self.messages = self._rows.messages
        self.revision += 1

    def letters(self, after: int, limit: int) -> list[DeadLetter]:
        """At most `limit` dead letters with an offset above `after`, lowest first."""
        return list(islice(_letters(self.overlapping(max(after + 1, 0), _END), after), limit))

    @property
    def stored_bytes(self) -> int:
        return self._rows.stored_bytes

    def encoded(self) -> SnapshotChunks:
        return self._rows.encoded(_spans)

    def restore(self, stored: SnapshotChunks | Iterable[Any]) -> Steps:
        """Load the result of `encoded` into an empty set."""
        if isinstance(stored, SnapshotChunks):
            yield from self._rows.restore(stored)
        else:
            for rows in batches(stored):
                spans = [DeadSpan._make([*fields, read_history(history)]) for *fields, history in rows]
                self._rows.add(map(_row, spans))
                yield
        self.messages = self._rows.messages

    def waiting(self, limit: int) -> list[DeadLetter]:
        """At most `limit` dead letters that can be forwarded next, lowest first."""
        return list(_letters(self.chosen("", (), limit)))


def _letters(spans: Iterable[DeadSpan], after: int = -1) -> Iterator[DeadLetter]:
    for start, stop, reason, error, delivery_count, died_at, history in spans:
        for offset in range(max(start, after + 1), stop):
            yield DeadLetter(offset, reason, error, delivery_count, died_at, history)
