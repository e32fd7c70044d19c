"""A reader's position in one partition, and the batches that it has fetched there.

Rules:

1. The position moves only past a message that is taken, a skipped duplicate, offsets that a promotion has
   skipped, or a gap as it is raised. A failed or cancelled call changes nothing.
2. One batch or run of singles is unpacked at a time, because compressed ones may expand greatly.
3. Another thread may take messages from `ready` at any time.
"""

from collections import deque
from collections.abc import Sequence
from itertools import repeat
from typing import Generic, NamedTuple

from raftq.batch import DEDUP, FLAGS_AT, Batch, Singles, read_header, read_singles
from raftq.client.encryption import Open
from raftq.client.hybrid_clock import HybridClock
from raftq.client.message import AnyMessage, Settler, SinglesSource, Source, Target, messages_of
from raftq.client.reading.ahead import ReadAhead
from raftq.client.reading.duplicates import Duplicates
from raftq.client.reading.requests import QueueReads
from raftq.client.reading.skipped import NOTHING_SKIPPED, Skipped
from raftq.errors import OffsetOutOfRange, ProtocolError, RaftqError
from raftq.ids import Offset, Partition, SessionId
from raftq.wire.reading import LATEST, BatchFields, fields_of


class Unpacking(NamedTuple, Generic[AnyMessage]):
    """How a reader turns batches into messages."""

    kind: type[AnyMessage]
    settler: Settler
    times: HybridClock
    skips_duplicates: bool


class Beginning(NamedTuple):
    """Where a reader begins. None is the first message that is retained when it reads."""

    offset: int | None
    is_complete: bool = True
    """False if messages since the start time may be gone."""


class _ReadSource(Source):
    __slots__ = ("duplicates",)


class PartitionReader(Generic[AnyMessage]):
    """`fetch` gets batches, and `unpack` moves their messages to `ready`, up to the offset `end`."""

    def __init__(
        self,
        reads: QueueReads,
        number: Partition,
        beginning: Beginning,
        unpacking: Unpacking[AnyMessage],
    ) -> None:
        self.number = number
        self.ready: deque[AnyMessage] = deque()
        self.end: int = LATEST
        self._reads = reads
        self._ahead = ReadAhead(reads, number)
        self._unpacking = unpacking
        info = reads.info
        self._name = f"{info.name!r}/{number}"
        self._target = Target(info.name, info.id, "", info.groups[number], SessionId(0))
        self._duplicates = Duplicates(reads, number, are_skipped=unpacking.skips_duplicates)
        self._skipped = NOTHING_SKIPPED
        self._open: Open | None = None
        self._next = beginning.offset or 0
        """The offset after those in `ready`."""
        self._seeks_earliest = beginning.offset is None
        self._is_complete = beginning.is_complete
        self._retained_from = 0
        self._stored: list[BatchFields] = []

    @property
    def position(self) -> int:
        after = self._next
        try:
            return self.ready[0].offset
        except IndexError:
            return after

    async def commit(self, cursor: str, position: int, *, reads_all: bool) -> None:
        if self._seeks_earliest:  # A cursor at 0 would report what was gone before as a gap.
            held = await self._reads.held(self.number)
            position = held.start if self._seeks_earliest else position
        await self._reads.commit(cursor, self.number, position, reads_all=reads_all)

    async def find_end(self) -> None:
        """Stop at the partition's present end."""
        held = await self._reads.held(self.number)
        self._check_exists(held.stop)
        self.end = held.stop
        if not held:
            self._note_retained(held.stop)

    async def fetch(self, *, wait_us: int, share: int = 1) -> None:
        """Get the next batches, once `unpack` has returned False."""
        reads, start = self._reads, Offset(self._next)
        self._open = await reads.opener()
        reply = await self._ahead.read(start, self.end, wait_us=wait_us, share=share)
        self._check_exists(reply.end_offset)
        batches = fields_of(reply.batches)
        first: int = max(
            reply.first_offset, _base_offset(batches[0]) if batches else reply.end_offset
        )
        if start < reply.end_offset:
            self._skipped = await reads.skipped(self.number)
        if self._skipped:
            batches = [each for each in batches if not _is_skipped(each, self._skipped)]
        if (stop := _end_of_ids(batches)) > self._duplicates.known_until:
            first = max(first, await self._duplicates.learn(start, stop))
            first = self._duplicates.first_recorded(first)
        self._note_retained(first)
        self._stored.extend(batches)

    def _check_exists(self, end: int) -> None:
        if self._next > end:
            raise OffsetOutOfRange(
                f"offset {self._next} of {self._name} does not exist yet; the log ends at {end}"
            )

    def _note_retained(self, first: int) -> None:
        if self._seeks_earliest:
            self._next, self._seeks_earliest = first, False
        if not self._stored:
            self._retained_from = first

    def unpack(self) -> bool:
        """Whether a message is `ready`. Raises: OffsetOutOfRange once for each gap."""
        if not self._is_complete:
            self._is_complete = True
            raise OffsetOutOfRange(
                f"messages before offset {self._next} of {self._name} are no longer retained, "
                f"and some may be newer than the start time; resume from {self._next}"
            )
        stored = self._stored
        while not self.ready:
            if self._skipped:
                self._next = self._skipped.first_from(self._next)
            if self._next >= self.end:
                return False
            first = max(self._retained_from, _base_offset(stored[0]) if stored else 0)
            first = self._duplicates.first_recorded(max(first, self._next))
            if first > self._next:
                missing, self._next = self._next, first
                raise OffsetOutOfRange(
                    f"offsets {missing} to {first - 1} of {self._name} are no longer retained; "
                    f"resume from {first}"
                )
            if not stored:
                return False
            try:
                del stored[: self._take(stored)]
            except RaftqError:
                stored.clear()  # The next attempt fetches the batch again.
                raise
        return True

    def _take(self, stored: list[BatchFields]) -> int:
        """Unpack the first batches, and return how many are used up."""
        is_next = stored[0][:2] == (self.number, self._next)
        if is_next and (run := read_singles(stored, 0, self._target.queue_id)):
            return self._take_singles(stored, *run)
        return self._take_batch(stored[0])

    def _take_singles(self, stored: list[BatchFields], run: Singles, bodies: list[bytes]) -> int:
        kind, settler, times, skips_duplicates = self._unpacking
        start = Offset(self._next)
        stop = Offset(self._duplicates.recorded_until(start, min(start + len(bodies), self.end)))
        source = SinglesSource(self._target, settler, run, stored[0], 0, 0, start, stop)
        times.saw(*run.times)
        messages = list(map(kind, bodies, range(start, stop), repeat(source)))
        found: set[int] = set()
        for offset in self._duplicates.discarded(start, stop):
            *_, data = stored[offset - start]
            if (header := read_header(data)).flags & DEDUP:
                found.update(self._duplicates.among(header, offset, offset + 1))
        source.duplicates = found or ()
        if found and skips_duplicates:
            messages = [each for each in messages if each.offset not in found]
        if self._open is not None:
            for at, message in enumerate(messages):
                try:
                    message.body = self._open(message.body)
                except RaftqError:
                    if message.offset == start:
                        raise
                    messages, stop = messages[:at], message.offset  # It fails in its turn.
                    break
        self.ready.extend(messages)
        self._next = stop
        return stop - start

    def _take_batch(self, stored: BatchFields) -> bool:
        """Returns whether the batch is used up."""
        kind, settler, times, skips_duplicates = self._unpacking
        _, base_offset, _, data = stored
        batch = Batch(bytes(data))
        header = batch.header
        if (header.queue, header.partition) != (self._target.queue_id, self.number):
            raise ProtocolError("a batch of another queue was read")
        start, end = Offset(self._next), base_offset + header.count
        if end <= start:
            return True
        stop = Offset(self._duplicates.recorded_until(start, end))
        source = _ReadSource(self._target, settler, batch, stored, 0, 0, start, stop)
        found = self._duplicates.among(header, start, stop) if header.flags & DEDUP else ()
        source.duplicates = found
        times.saw(source.latest_us)
        messages = messages_of(source, kind)
        if found and skips_duplicates:
            messages = [each for each in messages if each.offset not in found]
        if self._open is not None:
            for message in messages:
                message.body = self._open(message.body)
        self.ready.extend(messages)
        self._next = stop
        return stop == end


def _base_offset(stored: BatchFields) -> Offset:
    return stored[1]


def _is_skipped(stored: BatchFields, skipped: Skipped) -> bool:
    _, base_offset, _, data = stored
    return skipped.has_batch(base_offset, data)


def _end_of_ids(batches: Sequence[BatchFields]) -> int:
    """The offset after the last batch that has dedup ids, or 0."""
    for _, base_offset, _, data in reversed(batches):
        if len(data) > FLAGS_AT and data[FLAGS_AT] & DEDUP:
            return base_offset + read_header(data).count
    return 0
