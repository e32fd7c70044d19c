"""Measures the size of the messages that a partition retains after consumption, to enforce `retain_bytes`.

The stored size can mislead. Messages that were superseded or deleted by key (*removed*) stay for a while, and
splitting a batch into one-message batches (*singles*) can make it many times larger. Neither may count against
the limit. The state machine knows only the average size of a batch's messages, before compression. So the
leader reads the batches (`log/host/snapshots/expiry.py`), and caches a total for each *stretch* of offsets.

Rules:

1. A batch counts as if only its retained messages had been sent (`base/batch/measuring.py`), whether this replica
   has split it or not. Otherwise a change of leader would expire messages.
2. For each message that has gone since a stretch was read, the size of its largest message is subtracted.
   Subtracting too little would expire messages early.
3. A stretch is read again only once rule 2 subtracts a sixteenth of its size. Otherwise scattered removals
   would have the whole log read in every round.
4. A mirror from another cluster must begin a new batch after each offset that its source has removed. Those
   count as one, or their headers would expire messages that the source retains under the same limit.

The generators yield the cost of their work in bytes, and entries may be applied whenever they do.
They raise OSError, Corrupted and NotInstalled.
"""

from collections.abc import Generator, Iterator
from contextlib import suppress
from functools import partial
from itertools import pairwise
from typing import Final, NamedTuple, Protocol, runtime_checkable

from raftq.base.batch import BatchRemainder, Header, blobs_start, largest_single, read_header, unpacked, unpacked_bytes
from raftq.base.ids import Offset, PartitionNumber, QueueId
from raftq.base.limits import KIB
from raftq.errors import ProtocolError
from raftq.log.storage.group_log import GroupLog
from raftq.log.storage.reading import StoredBatch

_READ_BYTES: Final = 64 * KIB
_ITEM_COST_BYTES: Final = 4 * KIB
"""Looking at one batch or stretch takes about as long as reading this much."""
_RANGE_COST_BYTES: Final = KIB
_STRETCH_COST_BYTES: Final = 1_024 * KIB
_COPIED_RUN_BYTES_MAX: Final = 1_024 * KIB
"""The most bytes of batches that rule 4 joins. The limit exists because they are in memory together."""
_REREAD_ONE_IN: Final = 16


class RetainedView(Protocol):
    """A live view of the messages that one partition of a log retains. A removal is final."""

    queue: QueueId
    partition: PartitionNumber
    codec: int
    """The strongest codec with which its batches may have been sent."""

    @property
    def is_current(self) -> bool:
        """Whether the partition is still in service here, with the same options."""
        ...

    @property
    def span(self) -> range:
        """The offsets that count against its size.

        It ends where retention by key has got to. A burst of overwrites would otherwise expire other keys.
        """
        ...

    @property
    def may_have_gaps(self) -> bool:
        """Whether any offset after the start of `span` may be stored although it does not count."""
        ...

    @property
    def unsplit_from(self) -> int:
        """No replica has split a batch from this offset on."""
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

    def retained(self, queue: QueueId, partition: PartitionNumber) -> RetainedView | None:
        """Return the partition's retained messages, or None unless it is in service here."""
        ...


class _MeasuredStretch(NamedTuple):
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


class _StoredPart(NamedTuple):
    """A stored batch with retained messages. Several in a row may have been sent as one batch."""

    stored: StoredBatch
    header: Header
    ranges: list[tuple[int, int]]
    """The retained offsets."""
    may_be_single: bool
    """Whether splitting may have made it."""

    @property
    def start(self) -> int:
        return self.ranges[0][0]

    @property
    def stop(self) -> int:
        return self.ranges[-1][1]

    @property
    def messages(self) -> int:
        return sum(stop - start for start, stop in self.ranges)


class _SentBatch(NamedTuple):
    """What is retained of one batch that a producer has sent."""

    stretch: _MeasuredStretch
    part_stops: list[int]
    """The offset at which each of its parts ends."""
    remainder: BatchRemainder | None
    """None if it is stored as it was sent."""


class RetainedSize:
    """A leader's measurements of one partition. They are valid while `retained.is_current`."""

    def __init__(self, log: GroupLog, retained: RetainedView) -> None:
        self._log = log
        self.retained = retained
        self._stretches: list[_MeasuredStretch] = []
        self._measured_to = 0

    def floor(self, limit: int) -> Generator[int, None, Offset]:
        """Return the offset from which the retained messages fit in `limit` bytes, or 0 if all do."""
        if not self.retained.may_have_gaps:
            return (yield from self._floor_without_gaps(limit))
        yield from self._extend(self.retained.span.stop)
        if sum(stretch.size for stretch in self._stretches) <= limit:
            return Offset(0)
        yield from self._refresh()
        budget = limit
        for stretch in reversed(self._stretches):
            yield _ITEM_COST_BYTES
            size = max(stretch.size - self._max_shrinkage(stretch), 0)
            if size <= budget:
                budget -= size
                continue
            batches = yield from self._batches_of(stretch)
            for batch in reversed(batches):
                if batch.stretch.size > budget:
                    return Offset((yield from _floor_within(batch, budget)))
                budget -= batch.stretch.size
        return Offset(0)

    def _floor_without_gaps(self, limit: int) -> Generator[int, None, Offset]:
        """Measure only the oldest batch, which a trim may have cut. The others count as they are stored."""
        retained = self.retained
        begin_of_newest = partial(self._log.extent.begin_of_newest, retained.queue, retained.partition)
        for item in self._read(retained.span.start, retained.span.stop):
            if isinstance(item, int):
                yield item
                continue
            oldest = item.stretch
            budget = limit - oldest.size
            if budget < 0 or begin_of_newest(budget) > oldest.stop:
                # A removal since the read began would make the stored sizes too large.
                return Offset(0) if retained.may_have_gaps else begin_of_newest(limit)
            break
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
        """Measure again the stretches that may have shrunk much (rule 3), and merge neighbours among them."""
        fresh: list[_MeasuredStretch] = []
        stale_from = None
        for stretch in self._stretches:
            yield _ITEM_COST_BYTES
            if self._max_shrinkage(stretch) * _REREAD_ONE_IN > stretch.size:
                stale_from = stretch.start if stale_from is None else stale_from
                continue
            if stale_from is not None:
                fresh += yield from self._measure(stale_from, stretch.start)
                stale_from = None
            fresh.append(stretch)
        if stale_from is not None:
            fresh += yield from self._measure(stale_from, self._measured_to)
        self._stretches = fresh

    def _max_shrinkage(self, stretch: _MeasuredStretch) -> int:
        """The most that the stretch has shrunk since it was read (rule 2)."""
        gone = stretch.messages - self.retained.count(stretch.start, stretch.stop)
        return max(gone, 0) * stretch.largest

    def _measure(self, start: int, stop: int) -> Generator[int, None, list[_MeasuredStretch]]:
        stretches: list[_MeasuredStretch] = []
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

    def _adjoin(self, stretch: _MeasuredStretch, following: _SentBatch) -> bool:
        """Whether nothing is retained between the two.

        Offsets that a forced recovery has lost count as retained. Inside a stretch they would make
        `_max_shrinkage` too low.
        """
        start = following.stretch.start
        return stretch.stop == start or not self.retained.count(stretch.stop, start)

    def _batches_of(self, stretch: _MeasuredStretch) -> Generator[int, None, list[_SentBatch]]:
        batches: list[_SentBatch] = []
        for item in self._read(stretch.start, stretch.stop):
            if isinstance(item, int):
                yield item
            else:
                batches.append(item)
        return batches

    # --- Batches ------------------------------------------------------------------------------

    def _read(self, start: int, stop: int) -> Iterator[_SentBatch | int]:
        """Yield each batch with a retained message in [start, stop), and the costs in between."""
        run: list[_StoredPart] = []
        run_bytes = 0
        for stored in self._stored(start, stop):
            base = stored.base_offset
            ranges = self.retained.ranges(max(base, start), min(base + stored.count, stop))
            yield _ITEM_COST_BYTES + len(stored.data)
            if not ranges:
                continue
            header = read_header(stored.data)
            may_be_single = stored.count == 1 and not header.codec and base < self.retained.unsplit_from
            part = _StoredPart(stored, header, ranges, may_be_single)
            if run and not _continues(run[-1], part, run_bytes):
                yield from self._measure_run(run, stop)
                run = []
                run_bytes = 0
            run.append(part)
            run_bytes += max(len(stored.data), header.body_bytes)
        if run:
            yield from self._measure_run(run, stop)

    def _stored(self, start: int, stop: int) -> Iterator[StoredBatch]:
        """The batches that overlap [start, stop), without most of those that are wholly removed."""
        retained = self.retained
        while (start := retained.first_from(start)) < stop:
            batches = self._log.batches(retained.queue, retained.partition, Offset(start), Offset(stop), _READ_BYTES)
            if not batches:
                return
            yield from batches
            start = batches[-1].base_offset + batches[-1].count

    def _measure_run(self, run: list[_StoredPart], read_stop: int) -> Iterator[_SentBatch | int]:
        # Nobody can read a batch whose payload is invalid. It must not stop retention.
        with suppress(ProtocolError):
            if self._is_stored_as_sent(run, read_stop):
                yield from map(_whole, run)
            else:
                yield from self._measure_remainder(run)

    def _is_stored_as_sent(self, run: list[_StoredPart], read_stop: int) -> bool:
        if any(_follows_sequence_gap(*pair) for pair in pairwise(run)):
            return False
        first = run[0]
        if not first.may_be_single:
            return first.messages == first.stored.count
        if run[-1].stop >= read_stop:
            return False  # More singles of the same batch may follow.
        # A batch is split only to drop a message, so its singles have a gap among or beside them.
        around = (max(first.start - 1, 0), run[-1].stop + 1)
        return self.retained.ranges(*around) == [around]

    def _measure_remainder(self, run: list[_StoredPart]) -> Iterator[_SentBatch | int]:
        first = run[0]
        codec = max(part.header.codec for part in run)
        if first.may_be_single or len(run) > 1:
            codec = max(codec, self.retained.codec)
        remainder = BatchRemainder(first.header.flags, codec)
        messages = 0
        for part in run:
            base = part.stored.base_offset
            positions = [(start - base, stop - base) for start, stop in part.ranges]
            remainder.add(*unpacked(part.stored.data, part.header), positions)
            messages += part.messages
            yield part.header.body_bytes + len(positions) * _RANGE_COST_BYTES
        stretch = _MeasuredStretch(
            start=first.start,
            stop=run[-1].stop,
            messages=messages,
            size=remainder.size(),
            message_bytes=remainder.message_bytes,
            largest=remainder.largest_single,
        )
        yield _SentBatch(stretch, [part.stop for part in run], remainder)


def _continues(last: _StoredPart, part: _StoredPart, run_bytes: int) -> bool:
    """Whether a part belongs to the run that ends with `last`."""
    if part.header.producer != last.header.producer or part.header.flags != last.header.flags:
        return False
    if _follows_sequence_gap(last, part):  # Rule 4.
        return run_bytes < _COPIED_RUN_BYTES_MAX
    # The singles of one batch keep its time and epoch, also after a move or a restore.
    return (
        last.may_be_single
        and part.may_be_single
        and part.stored.log_time == last.stored.log_time
        and part.header.epoch == last.header.epoch
    )


def _follows_sequence_gap(earlier: _StoredPart, later: _StoredPart) -> bool:
    """Whether their producer has skipped sequences between the two, as a mirror does for removed offsets."""
    sequences = later.header.sequence - earlier.header.sequence
    offsets = later.stored.base_offset - earlier.stored.base_offset
    return bool(later.header.producer) and sequences > offsets


def _whole(part: _StoredPart) -> _SentBatch:
    data = part.stored.data
    stretch = _MeasuredStretch(
        start=part.start,
        stop=part.stop,
        messages=part.stored.count,
        size=len(data),
        message_bytes=unpacked_bytes(data, part.header) - blobs_start(part.header),
        largest=largest_single(data, part.header),
    )
    return _SentBatch(stretch, [part.stop], remainder=None)


def _joined(earlier: _MeasuredStretch, later: _MeasuredStretch) -> _MeasuredStretch:
    return _MeasuredStretch(
        start=earlier.start,
        stop=later.stop,
        messages=earlier.messages + later.messages,
        size=earlier.size + later.size,
        message_bytes=earlier.message_bytes + later.message_bytes,
        largest=max(earlier.largest, later.largest),
    )


def _floor_within(batch: _SentBatch, budget: int) -> Generator[int, None, int]:
    """Return the offset from which the parts of a batch fit in `budget` bytes, given that the whole does not.

    The parts may have been sent separately after all, so those that fit must stay.
    """
    too_many_from = 0
    fitting_from = len(batch.part_stops)
    while batch.remainder is not None and fitting_from - too_many_from > 1:
        middle = (too_many_from + fitting_from) // 2
        if batch.remainder.size(middle) > budget:
            too_many_from = middle
        else:
            fitting_from = middle
        yield batch.stretch.message_bytes
    return batch.part_stops[too_many_from]
