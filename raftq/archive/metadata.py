"""Replays a running cluster's metadata group, and adds its queues to an archive's catalog."""

from contextlib import aclosing

from msgspec.structs import replace

from raftq.archive.format import Head, SavedCatalog
from raftq.errors import Corrupted, MomentOutOfRange
from raftq.ids import ClusterId, Micros, NodeIncarnation
from raftq.metadata import MetadataMachine, history
from raftq.past.record import BEGINNING, RecordedLog, ReplayableRange, Start, begin
from raftq.past.replay import Replay


def metadata_machine(head: Head) -> MetadataMachine:
    founders = [(name, NodeIncarnation(incarnation)) for name, incarnation in head.founders]
    return MetadataMachine(ClusterId(int(head.clusters[0], 16)), founders)


class MetadataFollower:
    """`catalog` keeps the deleted queues and the moves that the cluster forgets. A change replaces it."""

    def __init__(self, log: RecordedLog, head: Head, catalog: SavedCatalog) -> None:
        self.catalog = catalog
        self.has_users = False
        self._log = log
        self._head = head
        self._replay: Replay[MetadataMachine] | None = None
        self._position = BEGINNING
        self._rows: history.Rows = {}
        self._version = -1

    async def refresh(self) -> ReplayableRange:
        """Replay to the end of the range that is returned. Raises: RaftqError."""
        extent = await self._log.extent()
        try:
            machine = await self._advance(extent)
        except (MomentOutOfRange, Corrupted):  # The log was truncated, or recovered by force.
            self._replay, extent = None, await self._log.extent()
            machine = await self._advance(extent)
        self.has_users = machine.is_secured or bool(machine.directory.accounts)
        if self._version != machine.version:
            self._version = machine.version
            self._merge(machine)
        return extent

    async def _advance(self, extent: ReplayableRange) -> MetadataMachine:
        if self._replay is None or extent.last < self._position.index:
            self._replay = await begin(self._log, metadata_machine(self._head), extent.starts[0])
            self._position, self._version = extent.starts[0], -1
            self._rows = self._replay.machine.collect_history()
        async with aclosing(self._log.entries(self._position, extent.last)) as entries:
            async for entry in entries:
                self._replay.apply(entry)
                self._position = Start(entry.index, entry.log_time, entry.chain)
        return self._replay.machine

    def _merge(self, machine: MetadataMachine) -> None:
        for row in machine.queue_history.values():
            history.merge(self._rows, row)
        queues = dict(self.catalog.queues)
        for number, (queue, row) in history.known_queues(machine.queues(), self._rows).items():
            earlier = queues[number].history.moves if number in queues else ()
            moves = tuple(sorted({*earlier, *row.moves}))
            queues[number] = history.KnownQueue(queue, replace(row, moves=moves))
        self.catalog = SavedCatalog({each.group: each for each in machine.groups()}, queues)

    def forget(self, before: Micros) -> None:
        """Drop the queues that were deleted before this time."""
        queues = dict(self.catalog.queues)
        for number, each in self.catalog.queues.items():
            if 0 < each.history.deleted_at < before:
                del queues[number]
                self._rows.pop(number, None)
        self.catalog = SavedCatalog(self.catalog.groups, queues)
