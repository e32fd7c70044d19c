"""Defines the interface through which one Raft group's log is read from any source, and replays it to a target.

A source is a running cluster, a set of data directories or a log archive. A `Start` is a position
with a known state: the beginning of the log, or a snapshot. A replay restores the last start that is not
after its target, and applies the entries from there:

    truncated    start         start      target    last
    ............ |-------------|==========>---------|
                 since                                  until

A target is a log index, or a log time (`moment`): the timestamp that the leader gave an entry. One outside the
range raises MomentOutOfRange. It is never moved to the nearest one that is available, because the caller would
take that state for the one that it asked for.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import aclosing
from datetime import UTC, datetime
from typing import Final, NamedTuple, Protocol

from raftq.base.ids import GroupId, Index, Micros, Offset, PartitionNumber, QueueId
from raftq.base.limits import SECOND
from raftq.broker.metadata.records import PastMove
from raftq.client.transport.queue_info import QueueInfo
from raftq.errors import MomentOutOfRange
from raftq.log.log_replay import AnyMachine, Replay
from raftq.log.raft.entry import Entry

Told = Callable[[int, int], None]
"""A progress callback. It gets the number of entries replayed, and their maximum total."""

PROGRESS_EVERY_ENTRIES: Final = 1_000

LOG_TIME_BEHIND_US: Final = 1 * SECOND
"""A request for a time at most this far ahead of the log waits for it. Log time lags and clocks
differ, so a request for the present would otherwise fail as being in the future."""


class Start(NamedTuple):
    """Where a replay can begin: before the first entry, or after a snapshot's entry."""

    index: Index  # type: ignore[assignment]  # Shadows tuple.index.
    log_time: Micros
    chain: bytes


BEGINNING: Final = Start(index=Index(0), log_time=Micros(0), chain=bytes(16))


class ReplayableRange(NamedTuple):
    """The replayable range of a group's log: from the first start to the last committed entry."""

    group: GroupId
    starts: tuple[Start, ...]
    """There is at least one, and they ascend. All entries after each are present, with their bodies."""
    since: Micros
    """The earliest log time that can be replayed."""
    last: Index
    """The last entry that is known to be committed."""
    until: Micros
    """The latest log time that can be replayed. No entry after `last` has an earlier one."""
    level: int = 0
    """The feature level that a reader of the log must know, or 0 if the source does not name one."""

    def before(self, index: Index) -> Start:
        """The nearest start for the state after the entry at `index`.

        Raises: MomentOutOfRange.
        """
        if index <= 0:
            raise self._out_of_range(f"entry {index}", "no entry")
        if index < self.starts[0].index:
            raise self._out_of_range(f"entry {index}", "gone")
        if index > self.last:
            raise self._out_of_range(f"entry {index}", "in the future")
        return [start for start in self.starts if start.index <= index][-1]

    def before_time(self, moment: Micros) -> Start:
        """The nearest start for the state at a log time.

        Raises: MomentOutOfRange.
        """
        if moment < self.since:
            is_truncated = self.starts[0].index > 0
            raise self._out_of_range(utc(moment), "gone" if is_truncated else "before the log began")
        if moment > self.until:
            raise self._out_of_range(utc(moment), "in the future")
        return [start for start in self.starts if start.log_time <= moment][-1]

    def _out_of_range(self, target: str, why: str) -> MomentOutOfRange:
        first_index = max(self.starts[0].index, 1)
        return MomentOutOfRange(
            f"{target} of group {self.group} is {why}; the available range is from entry "
            f"{first_index} ({utc(self.since)}) to entry {self.last} ({utc(self.until)})"
        )


class RecordedLog(Protocol):
    """One group's log, as far as a source has it."""

    async def extent(self) -> ReplayableRange:
        """The range that can be replayed now."""
        ...

    async def snapshot(self, start: Start) -> Iterator[bytes]:
        """The chunks of the snapshot at `start`, which must not be `BEGINNING`."""
        ...

    def entries(self, start: Start, stop: Index) -> AsyncGenerator[Entry]:
        """The entries after `start` up to `stop`, in order and verified by their hash chain.

        Raises: Corrupted; MomentOutOfRange if they have been truncated meanwhile.
        """
        ...

    async def find(self, queue: QueueId, partition: PartitionNumber, offset: Offset) -> Entry | None:
        """The entry that published a message; None if it does not exist or its body is gone."""
        ...


class Source(Protocol):
    """The logs of a cluster's groups."""

    async def queue(self, name: str, moment: Micros | None) -> QueueInfo:
        """The queue that had this name at that time, or has it now if the source knows no history.

        Raises: QueueNotFound.
        """
        ...

    async def moves(self, queue: QueueId) -> Sequence[PastMove]:
        """The moves of the queue's partitions, in order. Cancelled ones may be left out."""
        ...

    def record(self, group: GroupId) -> RecordedLog:
        """The log of a group."""
        ...


async def begin(record: RecordedLog, machine: AnyMachine, start: Start) -> Replay[AnyMachine]:
    """A replay positioned at `start`. `machine` must be new."""
    if start.index:
        machine.restore(await record.snapshot(start))
    return Replay(machine, start.index, start.log_time)


async def read_entries(record: RecordedLog, start: Start, stop: Index, told: Told | None) -> AsyncGenerator[Entry]:
    """The entries after `start` up to `stop`, with periodic calls to the progress callback."""
    async with aclosing(record.entries(start, stop)) as entries:
        async for entry in entries:
            yield entry
            if told is not None and entry.index % PROGRESS_EVERY_ENTRIES == 0:
                told(entry.index - start.index, stop - start.index)


async def replay_to(
    record: RecordedLog,
    machine: AnyMachine,
    *,
    index: Index | None = None,
    moment: Micros | None = None,
    told: Told | None = None,
) -> Replay[AnyMachine]:
    """Replay up to a log index or a log time; without either, to the end.

    Raises: MomentOutOfRange.
    """
    extent = await record.extent()
    if moment is not None:
        ahead_us = moment - extent.until
        if 0 < ahead_us <= LOG_TIME_BEHIND_US:
            await asyncio.sleep(ahead_us / SECOND)
            extent = await record.extent()
    stop = extent.last if index is None else index
    start = extent.before(stop) if moment is None else extent.before_time(moment)
    replay = await begin(record, machine, start)
    async with aclosing(read_entries(record, start, stop, told)) as entries:
        async for entry in entries:
            if moment is not None and entry.log_time > moment:
                break
            replay.apply(entry)
    return replay


def utc(moment: int) -> str:
    """Format microseconds since 1970 as ISO 8601, exactly, so that it can be used as input."""
    text = datetime.fromtimestamp(moment / SECOND, UTC).isoformat(timespec="microseconds")
    return text.replace("+00:00", "Z")
