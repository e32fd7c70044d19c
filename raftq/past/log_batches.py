"""Reads the batches that are still in a replica's log, one live range at a time."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from raftq.batch import read_stamp
from raftq.errors import Corrupted
from raftq.ids import Index
from raftq.past import directory as directories
from raftq.past.location import Location
from raftq.past.record import BEGINNING
from raftq.past.steps import portions
from raftq.raft.entry import COMMANDS, commands, replaced
from raftq.storage.batch_index import stamped
from raftq.storage.kept.format import Key
from raftq.storage.reader import Replica
from raftq.storage.reading import StoredBatch, published_at


class LogOffsets(NamedTuple):
    """The range of each partition's base offsets, up to the first damage."""

    ranges: dict[Key, tuple[int, int]]
    damage: str


class LogPart(NamedTuple):
    """The entries after the index `after`, up to `last`. `replica` lists only their live range."""

    directory: Location
    replica: Replica
    after: Index
    last: int

    def measure(self) -> tuple[int, int]:
        (live,) = self.replica.ranges
        return live.stop - live.start, self.last - live.first_index + 1

    def batches(self) -> Iterator[tuple[Key, StoredBatch]]:
        """Those with a body. Raises: Corrupted."""
        start = BEGINNING._replace(index=self.after)
        for entry in directories.entries(self.directory, self.replica, start):
            for (header, body), is_gone in zip(commands(entry), replaced(entry), strict=True):
                if entry.kind == COMMANDS and len(body) and not is_gone and stamped(header):
                    stamp = read_stamp(header)
                    log_time = published_at(stamp, entry.log_time)
                    batch = StoredBatch(stamp.base_offset, stamp.count, entry.index, log_time, body)
                    yield Key(stamp.queue, stamp.partition, stamp.arrival), batch
            if entry.index == self.last:
                return

    def offsets(self) -> LogOffsets:
        ranges: dict[Key, tuple[int, int]] = {}
        try:
            for key, (offset, *_) in self.batches():
                start, stop = ranges.get(key, (offset, offset))
                ranges[key] = min(start, offset), max(stop, offset + 1)
        except Corrupted as error:
            return LogOffsets(ranges, str(error))
        return LogOffsets(ranges, "")


def log_parts(directory: Location, replica: Replica, last: int) -> Iterator[LogPart]:
    """The log up to the index `last`."""
    after = replica.base.index
    for live in replica.ranges:
        if live.first_index <= last:
            only = replace(replica, ranges=(live,), segments=(), snapshots=(), packed=())
            yield LogPart(directory, only, after, min(live.last_index, last))
            after = live.last_index


def offset_tasks(parts: Iterable[LogPart]) -> list[Callable[[], Iterable[LogOffsets]]]:
    return [partial(_offsets, each) for each in portions(parts, LogPart.measure)]


def _offsets(parts: Iterable[LogPart]) -> Iterator[LogOffsets]:
    return (part.offsets() for part in parts)
