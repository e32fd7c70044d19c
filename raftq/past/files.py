"""Reads the logs in the data directories of stopped or running nodes, without changing them.

For each group, the replica with the highest commit index is read. The metadata group resolves queue
names, including those of deleted queues that a queue log still refers to.
"""

from collections.abc import AsyncGenerator, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, cast

from raftq.batch import read_stamp
from raftq.client.transport.queue_info import QueueInfo
from raftq.env.clock import RealClock
from raftq.errors import Corrupted, InvalidArgument, QueueNotFound
from raftq.ids import METADATA_GROUP, GroupId, Index, Micros, Offset, Partition, QueueId
from raftq.metadata.history import KnownQueue
from raftq.metadata.records import PastMove
from raftq.parsing import parse_path
from raftq.past import directory as directories
from raftq.past.catalog import read_metadata
from raftq.past.inventory import scan_directory
from raftq.past.kept import open_kept, read_piece
from raftq.past.location import list_names
from raftq.past.record import ReplayableRange, Start
from raftq.raft.entry import Entry, commands, replaced
from raftq.storage.batch_index import stamped
from raftq.storage.kept.entries import as_entry
from raftq.storage.kept.format import Key
from raftq.storage.offline import GROUP_PREFIX, find_replicas, open_directory
from raftq.storage.reader import Replica, read_replica
from raftq.wire import operations as ops


class Files:
    """Data directories as the source for `queue_at` and `history`. Their nodes may be running.

    Args:
        *paths: Data directories, or their parent.

    Raises:
        InvalidArgument: They contain no replica.
    """

    def __init__(self, *paths: str | Path) -> None:
        self._directories: dict[GroupId, list[Path]] = {}
        self._moves: dict[QueueId, Sequence[PastMove]] = {}
        for path in find_replicas([parse_path(each) for each in paths]):
            number = path.name.removeprefix(GROUP_PREFIX)
            if number.isdecimal():
                self._directories.setdefault(GroupId(int(number)), []).append(path)

    def record(self, group: GroupId) -> "_Replica":
        """Internal: the log of a group. Raises InvalidArgument if it has no replica here."""
        found = [
            _Replica(group, path, read_replica(*open_directory(path)))
            for path in self._directories.get(group, ())
        ]
        if not found:
            raise InvalidArgument(
                f"no replica of group {group} was found; give the data directory of a node"
            )
        return max(found, key=lambda each: each.replica.commit_index)

    async def queue(self, name: str, moment: Micros | None) -> QueueInfo:
        """Internal: the queue that had this name at the given time."""
        record = self.record(METADATA_GROUP)
        if moment is not None:
            extent = await record.extent()
            # Before a truncated log begins, the history in its snapshot answers.
            if moment > extent.until or not extent.starts[0].index:
                extent.before_time(moment)
        groups, queues = read_metadata(map(scan_directory, self._directories[METADATA_GROUP]))
        if not groups:
            raise Corrupted(
                f"cannot look up queue {name!r}: that needs the file 'node' and a readable group-0 "
                "of exactly one cluster; give the directory of another node"
            )
        found = named_queue(queues, name, moment)
        self._moves[found.id] = queues[found.id].history.moves
        return found

    async def moves(self, queue: QueueId) -> Sequence[PastMove]:
        """Internal: the past moves of the partitions of a queue that `queue` has returned."""
        return self._moves.get(queue, ())


def named_queue(
    queues: Mapping[QueueId, KnownQueue], name: str, moment: Micros | None
) -> QueueInfo:
    """Internal: the newest queue that had this name at that time. Raises: QueueNotFound."""
    named = [each for _, each in sorted(queues.items()) if each.queue.name == name]
    if moment is not None:
        named = [each for each in named if each.existed_at(moment)]
    if not named:
        when = "" if moment is None else "at that time, "
        raise QueueNotFound(f"no queue was called {name!r} {when}as far as these logs reach back")
    known = named[-1].queue
    count = len(known.groups) if moment is None else named[-1].partitions_at(moment)
    config = cast("ops.StoredConfig", known.config)
    return QueueInfo(known.name, known.queue, known.groups[:count], config, count)


def find_batch(
    entries: Iterable[Entry], queue: QueueId, partition: Partition, offset: Offset
) -> Entry | None:
    """Internal: the entry with the original of a message, or else with its last imported copy."""
    found = None
    for entry in entries:
        for (header, body), is_gone in zip(commands(entry), replaced(entry), strict=True):
            stamp = stamped(header) if len(body) and not is_gone else None
            if stamp and stamp[:2] == (queue, partition) and stamp[2] <= offset < stamp[3]:
                if not read_stamp(header).is_imported:
                    return entry
                found = entry
    return found


class _Replica(NamedTuple):
    """A replica's directory as a `RecordedLog`."""

    group: GroupId
    directory: Path
    replica: Replica

    async def extent(self) -> ReplayableRange:
        """Extends to the present, even if the log ended long ago; results name their last entry."""
        starts = directories.starts(self.directory, self.replica)
        if not starts:
            raise Corrupted(
                f"{self.directory} has a truncated log and no valid snapshot, so it cannot be "
                "replayed; give the directory of another node"
            )
        last = max(self.replica.commit_index, starts[-1].index)
        since = starts[0].log_time or self._log_time(Index(1))
        # The nodes' clocks may have been ahead of the local one.
        until = max(RealClock().wall(), self._log_time(last))
        return ReplayableRange(self.group, tuple(starts), since, last, until)

    def _log_time(self, index: Index) -> Micros:
        entry = directories.entry_at(self.directory, self.replica, index)
        return Micros(0) if entry is None else entry.log_time

    async def snapshot(self, start: Start) -> Iterator[bytes]:
        return directories.snapshot(self.directory, self.replica, start)

    async def entries(self, start: Start, stop: Index) -> AsyncGenerator[Entry, None]:
        for entry in directories.entries(self.directory, self.replica, start):
            if entry.index > stop:
                return
            yield entry

    async def find(self, queue: QueueId, partition: Partition, offset: Offset) -> Entry | None:
        base = directories.start_of(self.replica.base)
        entries = directories.entries(self.directory, self.replica, base)
        found = find_batch(entries, queue, partition, offset)
        return found or self._find_kept(queue, partition, offset)

    def _find_kept(self, queue: QueueId, partition: Partition, offset: Offset) -> Entry | None:
        files = open_kept(self.directory, list_names(self.directory))
        key, problems = Key(queue, partition, files.arrival(queue, partition)), list(files.problems)
        for piece in files.pieces(key, offset, offset + 1):
            intact, damage = read_piece(self.directory, piece)
            problems += [damage] if damage else []
            for each in intact:
                if each.base_offset <= offset < each.base_offset + each.count:
                    return as_entry(key, each)
        if problems:
            raise Corrupted(f"{self.directory}: {problems[0]}; give the directory of another node")
        return None
