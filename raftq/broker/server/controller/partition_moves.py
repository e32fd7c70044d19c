"""Carries out the moves of partitions in the groups that this node leads.

The source group's leader copies a partition to the target group. It then proposes the switch to the metadata
group, or a cancellation if either side refuses. After that decision each group's leader applies it in its own
log, and reports that. All of it can be repeated, so a new leader simply starts again.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Final

from raftq.base import levels
from raftq.base.backoff import Backoff
from raftq.base.ids import GENERATION_EPOCHS, MAX_GENERATION, GroupId, Micros, PartitionNumber, QueueId
from raftq.base.jumps import LAST_FLOOR, floor_at
from raftq.base.limits import MAX_REASON_BYTES
from raftq.base.observability.logs import logger
from raftq.base.wire import operations as ops
from raftq.broker.metadata import MetadataMachine
from raftq.broker.metadata.commands import EndMove, MoveFollowed, RaiseFloor
from raftq.broker.metadata.records import MovedPart, PartitionMove
from raftq.broker.partition_copy import PartitionCopy, copy_partitions, is_refusal
from raftq.broker.queue.commands import move
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.moving.totals import totals_digest
from raftq.broker.queue.replies import MoveStep
from raftq.broker.queue.state.export import DetachedPartition
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.transit import FENCED, GONE
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.router import Router
from raftq.errors import Busy, RaftqError
from raftq.log.host import Group

_log = logger("raftq.server")

_BACKOFF_SECONDS: Final = Backoff(first=0.01, limit=0.25)

_Work = Callable[[], Coroutine[Any, Any, None]]
_Key = tuple[GroupId, int, int, str]
"""A group, its term, a move, and what there is to do."""


class PartitionMover:
    """Runs a task for each move in which a group that this node leads has something to do."""

    def __init__(self, context: NodeContext, router: Router, calls: NodeCalls) -> None:
        self._context = context
        self._router = router
        self._calls = calls
        self._tasks: dict[_Key, asyncio.Task[None]] = {}
        self.copies: dict[int, list[PartitionCopy]] = {}
        """By move, the copies that this node is running."""
        self.copied_bytes = 0
        context.events.tick.listen(self._forget_deleted)
        context.events.led.listen(self._advance)
        context.events.deposed.listen(self._advance)
        context.events.metadata_changed.listen(self._advance)

    def _advance(self, _changed: Group | None = None) -> None:
        """Start and cancel tasks after a change of the metadata or of a leader."""
        metadata = self._context.metadata.machine
        wanted: dict[_Key, _Work] = {}
        for row in metadata.partition_moves() if metadata else ():
            # A move to or from another cluster (`is_external`) is not copied by this module.
            is_driven = row.phase == "copying" and not row.is_external
            for number in (row.parts[0].source,) if is_driven else row.pending:
                group = self._router.leading(number)
                if group is not None and not _waits_for_target(row, number):
                    work = self._copy if is_driven else partial(self._follow, group)
                    wanted[number, group.raft.term, row.move, row.phase] = partial(work, row)
        for key in [key for key in self._tasks if key not in wanted]:
            self._tasks.pop(key).cancel()
        for key, step in wanted.items():
            if key not in self._tasks and not self._context.stopped:
                self._tasks[key] = self._calls.spawn(_until_done(step))

    def _forget_deleted(self, _now: Micros) -> None:
        """Remove the records of partitions that have left, once their queues are deleted."""
        metadata = self._context.metadata.machine
        for group in self._context.host.groups.values() if metadata else ():
            if group.leading and isinstance(group.machine, QueueMachine):
                # The group's records of partitions that are moving or have left.
                for each in list(group.machine.transits.values()):
                    if each.phase == GONE and metadata and metadata.was_deleted(each.queue):
                        header = move.encode_move(move.Move(move.FORGET, each.queue, each.number, 0))
                        group.propose(header, b"", lambda *_: None, reserve=True)

    async def _copy(self, row: PartitionMove) -> None:
        call = self._calls.call
        copies = self.copies[row.move] = [
            PartitionCopy((call, _side(row, part, part.source)), (call, _side(row, part, part.target)), self._count)
            for part in row.parts
        ]
        decision = EndMove(row.move, switch=True)
        try:
            await copy_partitions(copies)
        except RaftqError as error:
            if not is_refusal(error):
                raise
            reason = self._context.metadata.name_queues(str(error))[: MAX_REASON_BYTES // 4]
            _log.warning("cancelling a partition move", move=row.move, reason=reason)
            decision = EndMove(row.move, switch=False, reason=reason)
        finally:
            if self.copies.get(row.move) is copies:
                del self.copies[row.move]
        await self._calls.propose(decision)

    def _count(self, size: int) -> None:
        self.copied_bytes += size

    async def _follow(self, group: Group, row: PartitionMove) -> None:
        """Apply the move's switch or cancellation in the group's log, and report that."""
        is_switched = row.phase == "switched"
        floor = self._floor_for(group, row)
        commands = []
        for queue, partition, source, target in row.parts:
            step = partial(move.Move, queue=queue, partition=partition, move=row.move)
            if is_switched:
                step = partial(step, stream=_totals(group, queue, partition))
            if group.group == target:
                action = move.ACTIVATE if is_switched else move.ABORT
                origin = promoted_by(self._router.metadata(), queue, row.move)
                commands.append(step(action, is_external=row.is_external, origin=origin, position=floor))
            elif group.group == source and is_switched:
                destination = (row.note or "another cluster") if row.is_external else ""
                if row.is_external and _live(group, queue, partition):
                    commands.append(step(move.FENCE))  # A forced recovery has lost the fence.
                # Drops the source's copy.
                commands.append(step(move.DEPART, destination=destination))
            elif group.group == source:
                # The source fenced the partition (took it out of service), and must load its state to lift that.
                reply = MoveStep(FENCED)
                while reply.phase == FENCED and not reply.is_loaded:
                    (reply,) = await self._apply(group, [step(move.LOAD)])
                commands.append(step(move.UNFENCE))
        await self._apply(group, commands)
        if is_switched and row.is_external:
            await self._record_floor(group, row)
        await self._calls.propose(MoveFollowed(row.move, group.group, _generation(group, row)))
        _log.info("partition move followed", move=row.move, group=group.group, decision=row.phase)

    def _floor_for(self, group: Group, row: PartitionMove) -> int:
        """The floor to which the move's partitions jump, if it has restored or promoted them. Raises: Busy."""
        metadata = self._router.metadata()
        goes_back = ops.restored_backup(row.note) or promoted_by(metadata, row.parts[0].queue, row.move)
        if row.phase != "switched" or not goes_back or not levels.JUMPS.at(metadata.level):
            return 0
        if not levels.JUMPS.at(machine_of(group).level):
            raise Busy(f"group {group.group} has yet to reach the cluster's feature level")  # It would not jump.
        return floor_at(self._context.environment.clock.wall())

    async def _record_floor(self, group: Group, row: PartitionMove) -> None:
        """If an imported queue has jumps, make its later partitions jump too. The lost time may have had them."""
        queue = row.parts[0].queue
        stops = [each.jumps[-1].stop for each in machine_of(group).partitions_of(queue) if each.jumps]
        floor = min(max(stops, default=0), LAST_FLOOR)
        if floor > self._router.metadata().floor_of(queue):
            await self._calls.propose(RaiseFloor(floor, queue))

    async def _apply(self, group: Group, commands: list[move.Move]) -> list[MoveStep]:
        """Propose the commands together. Raises: RaftqError."""
        futures: list[asyncio.Future[object]] = [self._context.loop.create_future() for _ in commands]
        for command, future in zip(commands, futures, strict=True):
            group.propose(move.encode_move(command), b"", partial(_complete, future), reserve=True)
        replies = []
        for future in futures:
            reply = await future
            if isinstance(reply, RaftqError):
                raise reply
            assert isinstance(reply, MoveStep)
            replies.append(reply)
        return replies


def promoted_by(metadata: MetadataMachine, queue: QueueId, number: int) -> int:
    """The `origin` of the move's ACTIVATE: 0 unless the move promotes a standby."""
    # A standby is a copy of another cluster's queue. Its `generation` numbers its checkpoints.
    row = metadata.standbys.get(queue)
    return row.generation + 1 if row is not None and row.move == number else 0


def _waits_for_target(row: PartitionMove, group: GroupId) -> bool:
    """Whether this is the source, which keeps its copy until the target is in service."""
    _, _, source, target = row.parts[0]
    return row.phase == "switched" and group == source and target in row.pending


def _totals(group: Group, queue: QueueId, partition: PartitionNumber) -> int:
    """Return a digest of the moving partition's counts; 0 if its state is not decoded, as after a restart."""
    transit = machine_of(group).transit(queue, partition)
    export = transit and (transit.export or transit.loaded)
    return totals_digest(export.partition) if isinstance(export, DetachedPartition) else 0


def _live(group: Group, queue: QueueId, number: PartitionNumber) -> list[Partition]:
    return [each for each in machine_of(group).partitions_of(queue) if each.number == number]


def _generation(group: Group, row: PartitionMove) -> int:
    """Return the highest generation among the move's partitions that the group serves.

    A partition's generation rises each time it restarts empty. The partitions may be from another cluster.
    """
    generations = [
        max(each.first_generation, each.epoch // GENERATION_EPOCHS)
        for part in row.parts
        for each in _live(group, part.queue, part.partition)
    ]
    return min(max(generations, default=0), MAX_GENERATION)


def _side(row: PartitionMove, part: MovedPart, group: GroupId) -> ops.InMove:
    return {"group": group, "move": row.move, "queue": part.queue, "partition": part.partition}


def _complete(future: asyncio.Future[object], reply: object, _position: object) -> None:
    if not future.done():
        future.set_result(reply)


async def _until_done(work: _Work) -> None:
    """Retry until it succeeds, or is cancelled because the move or the leader has changed."""
    for pause in _BACKOFF_SECONDS.pauses():
        with suppress(RaftqError):
            await work()
            return
        await asyncio.sleep(pause)
