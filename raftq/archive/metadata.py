"""Replays a running cluster's metadata group, and adds its queues to an archive's catalog."""

from collections.abc import Mapping
from contextlib import aclosing

import msgspec
from msgspec.structs import replace

from raftq.archive.format import Cataloged, Origin
from raftq.errors import Corrupted, MomentOutOfRange
from raftq.ids import ClusterId, Micros, NodeIncarnation, QueueId
from raftq.metadata import MetadataMachine, history
from raftq.metadata.records import Group
from raftq.past.record import BEGINNING, RecordedLog, ReplayableRange, Start, begin
from raftq.past.replay import Replay


def metadata_machine(origin: Origin) -> MetadataMachine:
    founders = [(name, NodeIncarnation(incarnation)) for name, incarnation in origin.founders]
    return MetadataMachine(ClusterId(int(origin.clusters[0], 16)), founders)


class MetadataFollower:
    """`queues` keeps the deleted queues and the moves that the cluster forgets."""

    def __init__(
        self, log: RecordedLog, origin: Origin, queues: Mapping[QueueId, history.KnownQueue]
    ) -> None:
        self.groups: dict[int, Group] = {}
        self.queues = dict(queues)
        self.has_users = False
        self._log = log
        self._origin = origin
        self._changed: set[QueueId] = set()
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
            self._replay = await begin(self._log, metadata_machine(self._origin), extent.starts[0])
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
        for number, (queue, row) in history.known_queues(machine.queues(), self._rows).items():
            before = self.queues.get(number)
            moves = tuple(sorted({*(before.history.moves if before else ()), *row.moves}))
            self.queues[number] = history.KnownQueue(queue, replace(row, moves=moves))
            if before is None or not _is_equal(before, self.queues[number]):
                self._changed.add(number)
        self.groups = {each.group: each for each in machine.groups()}

    def forget(self, before: Micros) -> None:
        """Drop the queues that were deleted before this time."""
        old = [n for n, each in self.queues.items() if 0 < each.history.deleted_at < before]
        for number in old:
            del self.queues[number]
            self._rows.pop(number, None)
            self._changed.add(number)

    def take_changes(self, groups: dict[int, Group]) -> Cataloged:
        """The queues that have changed since the last call, with these groups."""
        changed, self._changed = sorted(self._changed), set()
        queues = {number: self.queues[number] for number in changed if number in self.queues}
        return Cataloged(groups, queues, tuple(each for each in changed if each not in queues))


def _is_equal(one: history.KnownQueue, other: history.KnownQueue) -> bool:
    """A stored queue has been through JSON, which changes the types of some options."""
    return one == other or msgspec.json.encode(one) == msgspec.json.encode(other)
