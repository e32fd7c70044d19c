"""Replays a running cluster's metadata group, and adds its queues to a log archive's catalog.

The archiver learns from the replay which groups to copy, and whether there are users whose credentials
need protection. The catalog lists the queues without any credentials, so that history can be read by a
queue's name even if the metadata group's log is encrypted or left out.

A cluster forgets deleted queues and old partition moves. The catalog keeps them as long as the archive may
have their entries, which could not be found otherwise.

A restore or a forced recovery can take a queue from the cluster without a deletion. The catalog then marks it as
deleted, or it would keep its name from the queue that the cluster has. A restore can also undo a deletion, a growth
or a move, and give an id to another queue. The catalog then keeps the *superseded* row too, for earlier times.
"""

from contextlib import aclosing

import msgspec
from msgspec.structs import replace

from raftq.archive.contents import ArchiveContents
from raftq.archive.record_format import ArchiveOrigin, CatalogUpdated, SupersededQueue
from raftq.base.ids import ClusterId, Micros, NodeIncarnation, QueueId
from raftq.broker.metadata import MetadataMachine, queue_history
from raftq.broker.metadata.table_rows import Group, PastMove, QueueHistory
from raftq.errors import Corrupted, MomentOutOfRange
from raftq.log.log_replay import Replay
from raftq.past.recorded_log import BEGINNING, RecordedLog, ReplayableRange, Start, begin


def metadata_machine(origin: ArchiveOrigin) -> MetadataMachine:
    """The metadata group's state before its first entry."""
    founders = [(name, NodeIncarnation(incarnation)) for name, incarnation in origin.founders]
    return MetadataMachine(ClusterId(int(origin.clusters[0], 16)), founders)


class MetadataFollower:
    """Keeps a replay of the metadata group up to date. `queues` starts as the archive's catalog."""

    def __init__(self, log: RecordedLog, contents: ArchiveContents) -> None:
        self.groups: dict[int, Group] = {}
        self.queues = dict(contents.queues)
        self.has_users = False
        self._log = log
        self._origin = contents.origin
        self._superseded = list(contents.superseded)
        self._newly_superseded: list[queue_history.KnownQueue] = []
        self._changed: set[QueueId] = set()
        """The queues that were added, changed or forgotten since `take_changes` was last called."""
        self._replay: Replay[MetadataMachine] | None = None
        self._position = BEGINNING
        self._history: queue_history.Rows = {}
        self._merged_version: int | None = None
        """The version of the metadata that `groups` and `queues` reflect."""

    async def refresh(self) -> ReplayableRange:
        """Replay to the log's present end, and return the range that ends there. Raises: RaftqError."""
        extent = await self._log.extent()
        try:
            machine = await self._advance(extent)
        except MomentOutOfRange, Corrupted:
            # The next entries were compacted, or a forced recovery has replaced them. The replay starts over.
            extent = await self._log.extent()
            self._replay = None
            machine = await self._advance(extent)
        self.has_users = machine.is_secured or bool(machine.directory.accounts)
        if self._merged_version != machine.version:
            self._merged_version = machine.version
            self._merge(machine)
        return extent

    async def _advance(self, extent: ReplayableRange) -> MetadataMachine:
        has_log_shrunk = extent.last < self._position.index
        if self._replay is None or has_log_shrunk:
            oldest = extent.starts[0]
            self._replay = await begin(self._log, metadata_machine(self._origin), oldest)
            self._position = oldest
            self._merged_version = None
            self._history = self._replay.machine.collect_history()
        async with aclosing(self._log.entries(self._position, extent.last)) as entries:
            async for entry in entries:
                self._replay.apply(entry)
                self._position = Start(index=entry.index, log_time=entry.log_time, chain=entry.chain)
        return self._replay.machine

    def _merge(self, machine: MetadataMachine) -> None:
        for row in machine.queue_history.values():
            queue_history.merge(self._history, row)
        known = queue_history.known_queues(machine.queues(), self._history)
        for queue_id in self.queues.keys() - known.keys():
            self._mark_as_deleted(queue_id)
        for queue_id, current in known.items():
            cataloged = self.queues.get(queue_id)
            moves = set(current.history.moves)
            if cataloged and _is_same_queue(cataloged, current):
                moves.update(set(cataloged.history.moves) - _lost_moves(cataloged, current))
            if cataloged and _is_undone(cataloged, current):
                self._newly_superseded.append(cataloged)
            with_all_moves = replace(current.history, moves=tuple(sorted(moves)))
            merged = queue_history.KnownQueue(queue=current.queue, history=with_all_moves)
            self.queues[queue_id] = merged
            if cataloged is None or not _is_equal(cataloged, merged):
                self._changed.add(queue_id)
        self.groups = {row.group: row for row in machine.groups()}

    def _mark_as_deleted(self, queue_id: QueueId) -> None:
        cataloged = self.queues[queue_id]
        if cataloged.history.definition:  # Only a deleted queue has one.
            return
        rows = {queue_id: cataloged.history}
        queue_history.note(rows, (cataloged.queue, None), self._position.log_time)
        with_all_moves = replace(rows[queue_id], moves=cataloged.history.moves)
        self.queues[queue_id] = cataloged._replace(history=with_all_moves)
        self._changed.add(queue_id)

    def forget(self, before: Micros) -> None:
        """Drop the queues that were deleted or superseded before this time."""
        self._superseded = [earlier for earlier in self._superseded if earlier.until >= before]
        for queue_id, cataloged in list(self.queues.items()):
            is_deleted = cataloged.history.deleted_at > 0
            if is_deleted and cataloged.history.deleted_at < before:
                del self.queues[queue_id]
                self._history.pop(queue_id, None)
                self._changed.add(queue_id)

    def take_changes(self, groups: dict[int, Group], contents: ArchiveContents) -> CatalogUpdated:
        """Return a step with these groups, and with the queues that have changed since the last call.

        Call it after each `refresh`, before `contents` gains entries of a restored cluster.
        """
        archived_until = max((log.until for log in contents.logs.values()), default=Micros(0))
        self._superseded += [SupersededQueue(known=known, until=archived_until) for known in self._newly_superseded]
        self._newly_superseded = []
        superseded = tuple(self._superseded)
        changed = sorted(self._changed)
        self._changed = set()
        queues = {queue_id: self.queues[queue_id] for queue_id in changed if queue_id in self.queues}
        forgotten = tuple(queue_id for queue_id in changed if queue_id not in self.queues)
        return CatalogUpdated(
            groups=groups,
            queues=queues,
            forgotten=forgotten,
            superseded=None if superseded == contents.superseded else superseded,
        )


def _is_same_queue(cataloged: queue_history.KnownQueue, current: queue_history.KnownQueue) -> bool:
    """Whether two rows with one id stand for one queue. The time of an old queue's creation may be unknown, or 0."""
    return cataloged.history.created_at in {0, current.history.created_at} or current.history.created_at == 0


def _lost_moves(cataloged: queue_history.KnownQueue, current: queue_history.KnownQueue) -> set[PastMove]:
    """The cataloged moves that the cluster lacks, although too few later ones have followed for it to forget them."""
    queue_id = current.queue.queue
    lost = set()
    for move in set(cataloged.history.moves) - set(current.history.moves):
        of_partition = [other for other in current.history.moves if other.partition == move.partition]
        rows: queue_history.Rows = {}
        queue_history.merge(rows, QueueHistory(queue_id, moves=(move, *of_partition)))
        if move in rows[queue_id].moves:
            lost.add(move)
    return lost


def _is_undone(cataloged: queue_history.KnownQueue, current: queue_history.KnownQueue) -> bool:
    """Whether the cluster's row lacks something that tells where the queue's messages were at an earlier time."""
    lacks_deletion = bool(cataloged.history.definition) and cataloged.history.deleted_at != current.history.deleted_at
    lacks_growth = not set(cataloged.history.grown) <= set(current.history.grown)
    lacks_move = bool(_lost_moves(cataloged, current))
    return not _is_same_queue(cataloged, current) or lacks_deletion or lacks_growth or lacks_move


def _is_equal(one: queue_history.KnownQueue, other: queue_history.KnownQueue) -> bool:
    """Compare as JSON too. Storing changes the types of some options, so each run would catalog them anew."""
    return one == other or msgspec.json.encode(one) == msgspec.json.encode(other)
