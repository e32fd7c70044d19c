"""Reads the logs in the data directories of stopped or running nodes, without changing them.

`Files` is the offline source of `queue_at` and `history`.

There is no leader to ask, so a replica's log counts only up to its commit mark, the highest index that
its own files record as committed. Later entries may never commit. Of a group's replicas, the one with
the highest mark is read.

The metadata group resolves queue names. It also knows the deleted queues that a queue log still refers
to, so unlike a running cluster, this source can serve a queue that no longer exists.
"""

from collections.abc import AsyncGenerator, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, cast

from raftq.base.batch import read_stamp
from raftq.base.env.clock import RealClock
from raftq.base.ids import METADATA_GROUP, GroupId, Index, Micros, Offset, PartitionNumber, QueueId
from raftq.base.text.parsing import parse_path
from raftq.base.wire import operations as ops
from raftq.broker.metadata.history import KnownQueue
from raftq.broker.metadata.records import PastMove
from raftq.client.transport.queue_info import QueueInfo
from raftq.errors import Corrupted, InvalidArgument, QueueNotFound
from raftq.log.raft.entry import Entry, commands, replaced
from raftq.log.storage.kept.entries import as_entry
from raftq.log.storage.kept.format import PlacementKey
from raftq.log.storage.offline import GROUP_PREFIX, find_replicas, open_directory
from raftq.log.storage.reader import Replica, read_replica
from raftq.past import directory as directories
from raftq.past.catalog import NameClaim, read_metadata
from raftq.past.inventory import scan_directory
from raftq.past.kept import open_kept, read_piece
from raftq.past.location import list_names
from raftq.past.log_batches import stores_message
from raftq.past.record import ReplayableRange, Start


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
        for directory in find_replicas([parse_path(path) for path in paths]):
            number = directory.name.removeprefix(GROUP_PREFIX)
            if number.isdecimal():
                self._directories.setdefault(GroupId(int(number)), []).append(directory)

    def record(self, group: GroupId) -> "_Replica":
        """Internal: the log of a group. Raises InvalidArgument if it has no replica here."""
        logs = [_Replica(group, path, read_replica(*open_directory(path))) for path in self._directories.get(group, ())]
        if not logs:
            raise InvalidArgument(f"no replica of group {group} was found; give the data directory of a node")
        return max(logs, key=lambda log: log.replica.commit_index)

    async def queue(self, name: str, moment: Micros | None) -> QueueInfo:
        """Internal: the queue that had this name at the given time."""
        record = self.record(METADATA_GROUP)
        if moment is not None:
            extent = await record.extent()
            # A truncated metadata log has the earlier queues in its snapshot, so a time before its
            # first entry is no reason to refuse.
            is_truncated = extent.starts[0].index > 0
            if moment > extent.until or not is_truncated:
                extent.before_time(moment)  # It raises MomentOutOfRange for a time outside the log.
        metadata = read_metadata(map(scan_directory, self._directories[METADATA_GROUP]))
        if not metadata.groups:
            raise Corrupted(
                f"cannot look up queue {name!r}: that needs the file 'node' and a readable group-0 "
                "of exactly one cluster; give the directory of another node"
            )
        info = named_queue(metadata.queues, name, moment)
        self._moves[info.id] = metadata.queues[info.id].history.moves
        return info

    async def moves(self, queue: QueueId) -> Sequence[PastMove]:
        """Internal: the past moves of the partitions of a queue that `queue` has returned."""
        return self._moves.get(queue, ())


def named_queue(queues: Mapping[QueueId, KnownQueue], name: str, moment: Micros | None) -> QueueInfo:
    """Internal: the newest queue that had this name at that time. Raises: QueueNotFound."""
    named = [candidate for candidate in queues.values() if candidate.queue.name == name]
    if moment is not None:
        named = [candidate for candidate in named if candidate.existed_at(moment)]
    if not named:
        when = "" if moment is None else "at that time, "
        raise QueueNotFound(f"no queue was called {name!r} {when}as far as these logs reach back")
    newest = max(named, key=lambda candidate: _claim(candidate, moment))
    queue = newest.queue
    partitions = len(queue.groups) if moment is None else newest.partitions_at(moment)
    config = cast("ops.StoredConfig", queue.config)
    return QueueInfo(queue.name, queue.queue, queue.groups[:partitions], config, partitions)


def _claim(known: KnownQueue, moment: Micros | None) -> NameClaim:
    history = known.history
    deleted_at = history.deleted_at if history.definition else None
    return NameClaim.of(known.queue.queue, history.created_at, deleted_at, moment=moment)


def find_batch(entries: Iterable[Entry], queue: QueueId, partition: PartitionNumber, offset: Offset) -> Entry | None:
    """Internal: the entry that published a message, or the last one into which a partition's move copied it.

    The original is preferred, because only its entry has the index and term of the publish.
    """
    last_copy = None
    for entry in entries:
        # Compaction may have replaced a body with its digest.
        for (header, body), is_digest in zip(commands(entry), replaced(entry), strict=True):
            has_body = len(body) > 0 and not is_digest
            if has_body and stores_message(header, queue, partition, offset):
                if not read_stamp(header).is_imported:
                    return entry
                last_copy = entry
    return last_copy


class _Replica(NamedTuple):
    """A replica's directory as a `RecordedLog`."""

    group: GroupId
    directory: Path
    replica: Replica

    async def extent(self) -> ReplayableRange:
        """The replayable range, which extends to the present even if the log ended long ago.

        The files cannot tell an idle group from a stopped node. Each result names its last entry, so
        the caller can see how old it is.
        """
        starts = directories.starts(self.directory, self.replica)
        if not starts:
            raise Corrupted(
                f"{self.directory} has a truncated log and no valid snapshot, so it cannot be "
                "replayed; give the directory of another node"
            )
        # A snapshot holds only committed state, and may be ahead of the commit mark.
        last = max(self.replica.commit_index, starts[-1].index)
        since = starts[0].log_time
        if since == 0:  # The log is whole, so its range begins with its first entry.
            since = self._log_time(Index(1))
        # The nodes' clocks may have been ahead of the local one.
        until = max(RealClock().wall(), self._log_time(last))
        return ReplayableRange(self.group, tuple(starts), since=since, last=last, until=until)

    def _log_time(self, index: Index) -> Micros:
        entry = directories.entry_at(self.directory, self.replica, index)
        return Micros(0) if entry is None else entry.log_time

    async def snapshot(self, start: Start) -> Iterator[bytes]:
        return directories.snapshot(self.directory, self.replica, start)

    async def entries(self, start: Start, stop: Index) -> AsyncGenerator[Entry]:
        for entry in directories.entries(self.directory, self.replica, start):
            if entry.index > stop:
                return
            yield entry

    async def find(self, queue: QueueId, partition: PartitionNumber, offset: Offset) -> Entry | None:
        base = directories.start_of(self.replica.base)
        entries = directories.entries(self.directory, self.replica, base)
        entry = find_batch(entries, queue, partition, offset)
        if entry is not None:
            return entry
        return self._find_kept(queue, partition, offset)

    def _find_kept(self, queue: QueueId, partition: PartitionNumber, offset: Offset) -> Entry | None:
        """Look in the kept files, which hold the needed batches of truncated entries."""
        files = open_kept(self.directory, list_names(self.directory))
        # `arrival` tells apart the times that a partition has moved into this group.
        key = PlacementKey(queue, partition, files.arrival(queue, partition))
        problems = list(files.problems)
        for piece in files.pieces(key, offset, offset + 1):  # A piece is a section of a kept file.
            contents = read_piece(self.directory, piece)
            if contents.damage:
                problems.append(contents.damage)
            for batch in contents.intact:
                if batch.base_offset <= offset < batch.base_offset + batch.count:
                    return as_entry(key, batch)
        # The message may be in what is damaged. None would wrongly say that it is settled and gone.
        if problems:
            raise Corrupted(f"{self.directory}: {problems[0]}; give the directory of another node")
        return None
