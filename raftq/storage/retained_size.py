"""Measures what one partition of a log retains, where that may differ from what a replica stores.

A replica stores removed messages for a while, and splitting a batch can make it many times larger. Neither may
count against a limit. The state machine knows only the average size of a batch's messages, before compression.
So the leader reads the batches, and remembers a total for each *stretch* of them.

Rules:

1. A batch counts as if only its retained messages had been sent (`batch/measuring.py`), whether this replica
   has split it or not. Otherwise a change of leader would expire messages.
2. A message that has gone since its stretch was read is taken to be the largest there. A guess that is too
   small would expire messages early.
3. A stretch is read again only once rule 2 leaves a sixteenth of it in doubt. Otherwise scattered removals
   would have the whole log read in every round.

The generators yield the cost of their work in bytes, and entries may be applied whenever they do.
They raise OSError, Corrupted and NotInstalled.
"""

from collections.abc import Generator, Iterator
from contextlib import suppress
from typing import Final, NamedTuple, Protocol, runtime_checkable

from raftq.batch import (
    Header,
    Remainder,
    blobs_start,
    largest_single,
    read_header,
    unpacked,
    unpacked_bytes,
)
from raftq.errors import ProtocolError
from raftq.ids import Offset, Partition, QueueId
from raftq.limits import KIB
from raftq.storage.group_log import GroupLog
from raftq.storage.reading import StoredBatch

_READ_BYTES: Final = 64 * KIB
_ITEM_COST_BYTES: Final = 4 * KIB
"""Looking at one batch or stretch takes about as long as reading this much."""
_STRETCH_COST_BYTES: Final = 1_024 * KIB
_DOUBT_ONE_IN: Final = 16


class Retained(Protocol):
    """A live view of the messages that one partition of a log retains. None that has gone returns."""

    queue: QueueId
    partition: Partition
    codec: int
    """The strongest codec with which its batches may have been sent."""

    @property
    def is_current(self) -> bool:
        """Whether the partition is still in service here, with the same options."""
        ...

    @property
    def span(self) -> range:
        """The offsets that count against its size.

        It ends where `keep_last` has got to. A burst of overwrites would otherwise expire other keys.
        """
        ...

    @property
    def may_have_gaps(self) -> bool:
        """Whether messages can go other than from its start, or batches can grow by splitting."""
        ...

    def first_from(self, start: int) -> int:
        """An offset from `start` on, such that none in between is retained."""
        ...

    def ranges(self, start: int, stop: int) -> list[tuple[int, int]]:
        """The retained parts of [start, stop), ascending."""
        ...

    def count(self, start: int, stop: int) -> int:
        """The number of offsets in `ranges`."""
        ...


@runtime_checkable
class Measurable(Protocol):
    """A state machine whose logs can retain less than a replica stores."""

    def retained(self, queue: QueueId, partition: Partition) -> Retained | None:
        """None unless the partition is in service here."""
        ...


class _Stretch(NamedTuple):
    """The retained messages in [start, stop), as of the time when they were read."""

    start: int
    stop: int
    messages: int
    size: int
    """What they count against `retain_bytes`."""
    message_bytes: int
    """Their bodies, keys and headers, before compression."""
    largest: int
    """The most by which `size` falls when one message goes."""


class _Singles:
    """Successive batches of one message that may have been split from one batch."""

    def __init__(self, stored: StoredBatch, header: Header, codec: int) -> None:
        self.origin = _origin(stored, header)
        self.remainder = Remainder(header.flags, codec)
        self.stored: list[_Stretch] = []
        """Each of them, at its stored size."""


class _Sent(NamedTuple):
    """What is retained of one batch that a producer has sent."""

    stretch: _Stretch
    singles: _Singles | None = None


class RetainedSize:
    """A leader's measurements of one partition. They are valid while `retained.is_current`."""

    def __init__(self, log: GroupLog, retained: Retained) -> None:
        self._log = log
        self.retained = retained
        self._stretches: list[_Stretch] = []
        self._measured_to = 0

    def floor(self, limit: int) -> Generator[int, None, Offset]:
        """Return the offset from which the retained messages fit in `limit` bytes, or 0 if all do."""
        stop = self.retained.span.stop
        yield from self._extend(stop)
        if sum(stretch.size for stretch in self._stretches) <= limit:
            return Offset(0)
        yield from self._refresh()
        room = limit
        for stretch in reversed(self._stretches):
            yield _ITEM_COST_BYTES
            size = max(stretch.size - self._doubt(stretch), 0)
            if size <= room:
                room -= size
                continue
            batches = yield from self._batches_of(stretch)
            for batch, singles in reversed(batches):
                if batch.size <= room:
                    room -= batch.size
                elif singles is None:
                    return Offset(batch.stop)
                else:
                    return Offset((yield from _floor_among(singles, room)))
        return Offset(0)

    def message_bytes(self) -> Generator[int, None, tuple[int, int]]:
        """Return an offset, and a bound on the bodies, keys and headers that are retained below it."""
        yield from self._extend(self.retained.span.stop)
        yield from self._refresh()
        return self._measured_to, sum(stretch.message_bytes for stretch in self._stretches)

    # --- Stretches ----------------------------------------------------------------------------

    def _extend(self, stop: int) -> Iterator[int]:
        if stop <= self._measured_to:
            return
        # The last stretch may be short, or end inside a batch, so it is read again.
        start = self._stretches[-1].start if self._stretches else self._measured_to
        self._stretches[-1:] = yield from self._measure(start, stop)
        self._measured_to = stop

    def _refresh(self) -> Iterator[int]:
        """Apply rule 3. Neighbours are read together, so that shrunken ones merge."""
        fresh: list[_Stretch] = []
        stale_from = None
        for stretch in self._stretches:
            yield _ITEM_COST_BYTES
            if self._doubt(stretch) * _DOUBT_ONE_IN > stretch.size:
                stale_from = stretch.start if stale_from is None else stale_from
                continue
            if stale_from is not None:
                fresh += yield from self._measure(stale_from, stretch.start)
                stale_from = None
            fresh.append(stretch)
        if stale_from is not None:
            fresh += yield from self._measure(stale_from, self._measured_to)
        self._stretches = fresh

    def _doubt(self, stretch: _Stretch) -> int:
        """The most that the stretch has shrunk since it was read (rule 2)."""
        gone = stretch.messages - self.retained.count(stretch.start, stretch.stop)
        return max(gone, 0) * stretch.largest

    def _measure(self, start: int, stop: int) -> Generator[int, None, list[_Stretch]]:
        stretches: list[_Stretch] = []
        cost = 0
        for item in self._read(start, stop):
            if isinstance(item, int):
                cost += item
                yield item
            elif stretches and cost < _STRETCH_COST_BYTES and self._adjoin(stretches[-1], item):
                stretches[-1] = _joined(stretches[-1], item.stretch)
            else:
                stretches.append(item.stretch)
                cost = 0
        return stretches

    def _adjoin(self, stretch: _Stretch, following: _Sent) -> bool:
        """Whether nothing is retained between the two. Lost offsets in a stretch would hide its removals."""
        start = following.stretch.start
        return stretch.stop == start or not self.retained.count(stretch.stop, start)

    def _batches_of(self, stretch: _Stretch) -> Generator[int, None, list[_Sent]]:
        batches: list[_Sent] = []
        for item in self._read(stretch.start, stretch.stop):
            if isinstance(item, int):
                yield item
            else:
                batches.append(item)
        return batches

    # --- Batches ------------------------------------------------------------------------------

    def _read(self, start: int, stop: int) -> Iterator[_Sent | int]:
        """Yield each batch with a retained message in [start, stop), and the costs in between."""
        singles = None
        for stored in self._stored(start, stop):
            base = stored.base_offset
            yield _ITEM_COST_BYTES + len(stored.data)
            ranges = self.retained.ranges(max(base, start), min(base + stored.count, stop))
            if not ranges:
                continue
            header = read_header(stored.data)
            may_be_single = stored.count == 1 and not header.codec
            if singles and not (may_be_single and singles.origin == _origin(stored, header)):
                yield from self._rejoined(singles, stop)
                singles = None
            if may_be_single:
                singles = singles or _Singles(stored, header, self.retained.codec)
                singles.remainder.add(stored.data, header, [(0, 1)])
                singles.stored.append(_whole(stored, header))
                continue
            # Nobody can read a batch whose payload is invalid. It must not stop retention.
            with suppress(ProtocolError):
                if ranges == [(base, base + stored.count)]:
                    yield _Sent(_whole(stored, header))
                else:
                    yield _Sent(_part(stored, header, ranges))
                    yield header.body_bytes
        if singles:
            yield from self._rejoined(singles, stop)

    def _stored(self, start: int, stop: int) -> Iterator[StoredBatch]:
        """The batches that overlap [start, stop), without most of those that are wholly removed."""
        retained = self.retained
        while (start := retained.first_from(start)) < stop:
            batches = self._log.batches(
                retained.queue, retained.partition, Offset(start), Offset(stop), _READ_BYTES
            )
            if not batches:
                return
            yield from batches
            start = batches[-1].base_offset + batches[-1].count

    def _rejoined(self, singles: _Singles, read_stop: int) -> Iterator[_Sent]:
        start = singles.stored[0].start
        stop = singles.stored[-1].stop
        # A batch is split only to drop a message. With no gap in or beside them, these were sent alone,
        # unless the read has ended before the gap.
        around = (max(start - 1, 0), stop + 1)
        if self.retained.ranges(*around) == [around] and stop < read_stop:
            yield from map(_Sent, singles.stored)
        else:
            yield _Sent(_stretch_of(singles.remainder, start, stop, len(singles.stored)), singles)


def _origin(stored: StoredBatch, header: Header) -> tuple[int, ...]:
    """What the singles of one batch have in common, also after a move or a restore."""
    return stored.log_time, header.producer, header.epoch, header.flags


def _whole(stored: StoredBatch, header: Header) -> _Stretch:
    return _Stretch(
        start=stored.base_offset,
        stop=stored.base_offset + stored.count,
        messages=stored.count,
        size=len(stored.data),
        message_bytes=unpacked_bytes(stored.data, header) - blobs_start(header),
        largest=largest_single(stored.data, header),
    )


def _part(stored: StoredBatch, header: Header, ranges: list[tuple[int, int]]) -> _Stretch:
    base = stored.base_offset
    remainder = Remainder(header.flags, header.codec)
    positions = [(start - base, stop - base) for start, stop in ranges]
    remainder.add(*unpacked(stored.data, header), positions)
    messages = sum(stop - start for start, stop in ranges)
    return _stretch_of(remainder, ranges[0][0], ranges[-1][1], messages)


def _stretch_of(remainder: Remainder, start: int, stop: int, messages: int) -> _Stretch:
    return _Stretch(
        start=start,
        stop=stop,
        messages=messages,
        size=remainder.size(),
        message_bytes=remainder.message_bytes,
        largest=remainder.largest_single,
    )


def _joined(earlier: _Stretch, later: _Stretch) -> _Stretch:
    return _Stretch(
        start=earlier.start,
        stop=later.stop,
        messages=earlier.messages + later.messages,
        size=earlier.size + later.size,
        message_bytes=earlier.message_bytes + later.message_bytes,
        largest=max(earlier.largest, later.largest),
    )


def _floor_among(singles: _Singles, room: int) -> Generator[int, None, int]:
    """Bisect for the newest singles that fit. They may be of several batches, so not all may expire."""
    too_many_from = 0
    fitting_from = len(singles.stored)
    cost = singles.remainder.message_bytes
    while fitting_from - too_many_from > 1:
        middle = (too_many_from + fitting_from) // 2
        if singles.remainder.size(middle) > room:
            too_many_from = middle
        else:
            fitting_from = middle
        yield cost
    return singles.stored[too_many_from].stop
