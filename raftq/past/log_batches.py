"""Reads the batches that are still in a replica's log, in parts that fit in a task.

Replicas compact at their own pace, so a batch that one has moved out of its log into a kept file may still be
in another's log. The checks of kept files (`kept_checks`, `kept_comparison`) therefore look in the logs too.

A part is one live range: a range of one log file with consecutive entries. Batches are identified by a
`PlacementKey` and an offset. The key numbers the partition's times in the group (`arrival`), because a partition
that leaves a Raft group and returns stores the same offsets there again.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from raftq.base.batch import read_stamp
from raftq.base.ids import Index
from raftq.errors import Corrupted
from raftq.log.raft.entry import COMMANDS, commands, replaced
from raftq.log.storage.batch_index import stamped
from raftq.log.storage.kept.format import PlacementKey
from raftq.log.storage.reader import Replica
from raftq.log.storage.reading import StoredBatch, published_at
from raftq.past import directory as directories
from raftq.past.location import Location
from raftq.past.record import BEGINNING
from raftq.past.steps import Load, portions


def stores_message(header: bytes, queue: int, partition: int, offset: int) -> bool:
    """Whether the command with this header stores the message, as a publish or as a move's copy."""
    stamp = stamped(header)  # The partition and offsets in a batch's command header.
    if stamp is None:
        return False
    batch_queue, batch_partition, start, stop = stamp
    return batch_queue == queue and batch_partition == partition and start <= offset < stop


class OffsetSpan(NamedTuple):
    """The offsets from `start` up to, but not including, `stop`."""

    start: int
    stop: int


class LogOffsets(NamedTuple):
    """Which batches one part of a log has, as far as it can be read."""

    spans: dict[PlacementKey, OffsetSpan]
    """For each key, the smallest span that contains all its batches."""
    damage: str
    """Why the reading ended early, or empty."""


class LogPart(NamedTuple):
    """The entries after the index `after`, up to and including `last`."""

    directory: Location
    replica: Replica
    """It lists only this part's live range, so that the part is small when it is pickled."""
    after: Index
    last: int

    def measure(self) -> Load:
        (live,) = self.replica.ranges
        return Load(size=live.stop - live.start, rows=self.last - live.first_index + 1)

    def batches(self) -> Iterator[tuple[PlacementKey, StoredBatch]]:
        """The batches whose bodies have not been compacted, with their keys. Raises: Corrupted."""
        start = BEGINNING._replace(index=self.after)  # Only the index of a start selects entries.
        for entry in directories.entries(self.directory, self.replica, start):
            for (header, body), is_digest in zip(commands(entry), replaced(entry), strict=True):
                has_body = len(body) > 0 and not is_digest
                if entry.kind == COMMANDS and has_body and stamped(header):
                    stamp = read_stamp(header)
                    log_time = published_at(stamp, entry.log_time)
                    batch = StoredBatch(stamp.base_offset, stamp.count, entry.index, log_time, body)
                    yield PlacementKey(stamp.queue, stamp.partition, stamp.arrival), batch
            if entry.index == self.last:
                return

    def offsets(self) -> LogOffsets:
        starts: dict[PlacementKey, int] = {}
        stops: dict[PlacementKey, int] = {}
        damage = ""
        try:
            for key, batch in self.batches():
                offset = batch.base_offset
                starts[key] = min(starts.get(key, offset), offset)
                stops[key] = max(stops.get(key, 0), offset + batch.count)
        except Corrupted as error:
            damage = str(error)
        spans = {key: OffsetSpan(start=starts[key], stop=stops[key]) for key in starts}
        return LogOffsets(spans, damage)


def log_parts(directory: Location, replica: Replica, last: int) -> Iterator[LogPart]:
    """Divide the log up to the index `last` into one part for each live range.

    Each part begins where the one before it ended, so entries that are missing between two live ranges
    show as damage of the later part.
    """
    after = replica.base.index  # The last entry before the stored log.
    for live in replica.ranges:
        if live.first_index <= last:
            narrowed = replace(replica, ranges=(live,), segments=(), snapshots=(), packed=())
            yield LogPart(directory, narrowed, after=after, last=min(live.last_index, last))
            after = live.last_index


def offset_tasks(parts: Iterable[LogPart]) -> list[Callable[[], Iterable[LogOffsets]]]:
    """Tasks that together return one `LogOffsets` for each part, in order."""
    return [partial(_read_offsets, portion) for portion in portions(parts, LogPart.measure)]


def _read_offsets(parts: Iterable[LogPart]) -> Iterator[LogOffsets]:
    return (part.offsets() for part in parts)
