"""Maintains the table of deleted queues (`broker/metadata/history.py`) on the metadata leader.

Logs refer to queues by id, so audits and replays need that table to name a deleted queue.

The controller asks the connected nodes where their logs begin, and removes the deleted queues that
none of those logs refers to. A node that is down keeps the names in its own copy of the metadata.
"""

import asyncio
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from raftq.base.ids import METADATA_GROUP, GroupId, Index, Micros
from raftq.base.limits import KIB, SECOND
from raftq.base.observability.logs import logger
from raftq.base.wire import operations as ops
from raftq.broker.metadata import MetadataMachine
from raftq.broker.metadata.commands import MAX_HISTORY_ROWS, ForgetQueues, RecordQueues
from raftq.broker.metadata.records import QueueHistory
from raftq.broker.server.context import NodeContext
from raftq.broker.server.controller.legacy import past_queues
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.router import Router
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import RaftqError
from raftq.log.host import Group
from raftq.log.machine import Retaining

_log = logger("raftq.server")

_COMMAND_BYTES: Final = 256 * KIB


class LogRange(NamedTuple):
    """One replica's log holds no entry up to `truncated`, and ends at `last`."""

    truncated: Index
    last: Index


class QueueHistoryController:
    """Fills and prunes the table. It runs on every node, and acts while that node leads the metadata group."""

    def __init__(self, context: NodeContext, router: Router, calls: NodeCalls) -> None:
        self._context = context
        self._router = router
        self._calls = calls
        self._task: asyncio.Task[None] | None = None
        self._next_round = Micros(0)
        self._checked: dict[GroupId, Index] | None = None
        """Where the logs began in the last round that left nothing to do."""
        context.events.tick.listen(self._tick)

    def _tick(self, now: Micros) -> None:
        machine, leader = self._context.metadata.machine, self._router.leading(METADATA_GROUP)
        if machine is None or leader is None:
            self._checked = None
        elif now >= self._next_round and (self._task is None or self._task.done()):
            pause = self._context.config.tuning.expire_us
            self._next_round = Micros(now + (pause if machine.is_self_contained else SECOND))
            self._task = self._calls.spawn(self._round(machine, leader))

    async def _round(self, machine: MetadataMachine, leader: Group) -> None:
        try:
            if not machine.is_self_contained:  # The table lacks the queues from before feature level 3.
                await self._backfill(leader)
            # Only a deleted queue's row has a `definition`.
            elif any(row.definition for row in machine.queue_history.values()):
                await self._forget(machine)
        except (RaftqError, LookupError, OSError) as error:
            _log.info("queue history will be updated later", reason=str(error))

    async def _backfill(self, leader: Group) -> None:
        rows = await past_queues.replay(leader, self._context.host.identity)
        for batch in _batches(rows.values()):
            await self._calls.propose(RecordQueues(batch))
        await self._calls.propose(RecordQueues((), completes_backfill=True))

    async def _forget(self, machine: MetadataMachine) -> None:
        # Taken first, so that every deletion in it is older than the ranges that the nodes report.
        rows = list(machine.queue_history.values())
        ranges = await self._ranges()
        starts = {group: min(each.truncated for each in found) for group, found in ranges.items()}
        if starts == self._checked:
            return
        deleted = [row for row in rows if row.definition]
        # `ends` has, by group, a log index at or after the queue's drop; 0 if that is unknown.
        unknown = [row for row in deleted if not all(index for _, index in row.ends)]
        # A majority of a group's replicas includes one that has the entry that dropped the queue.
        ends = {
            group: max(each.last for each in found)
            for group, found in ranges.items()
            if 2 * len(found) > len(machine.nodes_of(group))
        }
        for batch in _batches(_with_ends(unknown, ends)):
            await self._calls.propose(RecordQueues(batch))
        unused = [row.queue for row in deleted if all(0 < index <= starts.get(group, 0) for group, index in row.ends)]
        for first in range(0, len(unused), MAX_HISTORY_ROWS):
            await self._calls.propose(ForgetQueues(tuple(unused[first : first + MAX_HISTORY_ROWS])))
        self._checked = None if unknown else starts

    async def _ranges(self) -> dict[GroupId, list[LogRange]]:
        """The log ranges of the replicas on all connected nodes, by group."""
        reports = [self._own_ranges()]
        for node in list(self._context.host.links.up()):
            reports.append((await self._calls.peer(node, ops.LOG_RANGES()))["ranges"])
        ranges: dict[GroupId, list[LogRange]] = {}
        for report in reports:
            for group, truncated, last in report:
                ranges.setdefault(GroupId(group), []).append(LogRange(Index(truncated), Index(last)))
        return ranges

    @serves(ops.LOG_RANGES)
    async def _log_ranges(self, _call: ServerCall, _fields: ops.Empty) -> ops.LogRanges:
        return {"ranges": self._own_ranges()}

    def _own_ranges(self) -> list[tuple[int, int, int]]:
        # A log that began with a peer's snapshot may still be fetching older, retained entries.
        return [
            (number, min(group.log.compaction.base.index, group.machine.released[0]), group.log.last_index)
            for number, group in self._context.host.groups.items()
            if isinstance(group.machine, Retaining) and group.quarantined is None
        ]


def _with_ends(rows: Sequence[QueueHistory], ends: Mapping[GroupId, Index]) -> Iterator[QueueHistory]:
    """Updates that replace unknown drop indexes with the current end of the log."""
    for row in rows:
        found = [(group, ends[group]) for group, index in row.ends if not index and group in ends]
        if found:
            yield QueueHistory(row.queue, ends=tuple(found))


def _batches(rows: Iterable[QueueHistory]) -> Iterator[tuple[QueueHistory, ...]]:
    """Split the rows so that each part fits a command."""
    batch: list[QueueHistory] = []
    size = 0
    for row in rows:
        batch.append(row)
        size += len(row.definition) + 20 * (len(row.grown) + len(row.ends))
        if size >= _COMMAND_BYTES or len(batch) == MAX_HISTORY_ROWS:
            yield tuple(batch)
            batch, size = [], 0
    if batch:
        yield tuple(batch)
