"""Carries out the moves of partitions in the groups that this node leads.

The source group's leader copies a partition to the target group. It then proposes the switch to the metadata
group, or a cancellation if either side refuses. After that decision each group's leader applies it in its own
log, and reports that. All of it can be repeated, so a new leader simply starts again.

The metadata leader monitors the moves: it logs and counts them, and cancels those that are stuck.

The source group fences a partition, which takes it out of service, before the move switches. It never lifts
the fence by itself, so without this a target group that has no quorum ("dead") would block it for ever.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Final

from raftq.base import levels
from raftq.base.backoff import Backoff
from raftq.base.ids import GENERATION_EPOCHS, MAX_GENERATION, METADATA_GROUP, GroupId, Micros, PartitionNumber, QueueId
from raftq.base.jumps import LAST_FLOOR, floor_at
from raftq.base.limits import MAX_REASON_BYTES, SECOND
from raftq.base.observability.logs import logger
from raftq.base.wire import operations as ops
from raftq.broker.metadata import MetadataMachine
from raftq.broker.metadata.commands import EndMove, MoveFollowed, RaiseFloor
from raftq.broker.metadata.table_rows import MovedPart, PartitionMove
from raftq.broker.partition_copy import PartitionCopy, copy_partitions, is_refusal
from raftq.broker.queue.commands import move_commands
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.moving.state_stream import totals_digest
from raftq.broker.queue.replies import MoveStep
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.transit import FENCED, GONE, DetachedPartition
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.routing.node_calls import NodeCalls
from raftq.broker.server.routing.router import Router
from raftq.broker.server.stats.group_health import GroupHealth
from raftq.errors import Busy, RaftqError
from raftq.log.host import Group

_log = logger("raftq.server")

_BACKOFF_SECONDS: Final = Backoff(first=0.01, limit=0.25)

_Work = Callable[[], Coroutine[Any, Any, None]]
_Key = tuple[GroupId, int, int, str]
"""A group, its term, a move, and what there is to do."""

TARGET_DEAD_US: Final = 5 * SECOND
"""A target that is dead for this long loses its move. A restart of its nodes should take less."""
SOURCE_DEAD_US: Final = 30 * SECOND
"""Cancelling for a dead source makes nothing available, so it can wait longer."""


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
                        header = move_commands.encode_move(
                            move_commands.Move(move_commands.FORGET, each.queue, each.number, 0)
                        )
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
            step = partial(move_commands.Move, queue=queue, partition=partition, move=row.move)
            if is_switched:
                step = partial(step, stream=_totals(group, queue, partition))
            if group.group == target:
                action = move_commands.ACTIVATE if is_switched else move_commands.ABORT
                origin = promoted_by(self._router.metadata(), queue, row.move)
                commands.append(step(action, is_external=row.is_external, origin=origin, position=floor))
            elif group.group == source and is_switched:
                destination = (row.note or "another cluster") if row.is_external else ""
                if row.is_external and _live(group, queue, partition):
                    commands.append(step(move_commands.FENCE))  # A forced recovery has lost the fence.
                # Drops the source's copy.
                commands.append(step(move_commands.DEPART, destination=destination))
            elif group.group == source:
                # The source fenced the partition (took it out of service), and must load its state to lift that.
                reply = MoveStep(FENCED)
                while reply.phase == FENCED and not reply.is_loaded:
                    (reply,) = await self._apply(group, [step(move_commands.LOAD)])
                commands.append(step(move_commands.UNFENCE, position=floor))
        await self._apply(group, commands)
        if is_switched and row.is_external:
            await self._record_floor(group, row)
        await self._calls.propose(MoveFollowed(row.move, group.group, _generation(group, row)))
        _log.info("partition move followed", move=row.move, group=group.group, decision=row.phase)

    def _floor_for(self, group: Group, row: PartitionMove) -> int:
        """The floor to which a restored, promoted or returned partition jumps; otherwise 0. Raises: Busy."""
        metadata = self._router.metadata()
        goes_back = ops.restored_backup(row.note) or promoted_by(metadata, row.parts[0].queue, row.move)
        jumps = row.floor or (row.phase == "switched" and goes_back)
        if not jumps or not levels.JUMPS.at(metadata.level):
            return 0
        if not levels.JUMPS.at(machine_of(group).level):
            raise Busy(f"group {group.group} has yet to reach the cluster's feature level")  # It would not jump.
        return row.floor or floor_at(self._context.environment.clock.wall())

    async def _record_floor(self, group: Group, row: PartitionMove) -> None:
        """If an imported queue has jumps, make its later partitions jump too. The lost time may have had them."""
        queue = row.parts[0].queue
        stops = [each.jumps[-1].stop for each in machine_of(group).partitions_of(queue) if each.jumps]
        floor = min(max(stops, default=0), LAST_FLOOR)
        if floor > self._router.metadata().floor_of(queue):
            await self._calls.propose(RaiseFloor(floor, queue))

    async def _apply(self, group: Group, commands: list[move_commands.Move]) -> list[MoveStep]:
        """Propose the commands together. Raises: RaftqError."""
        futures: list[asyncio.Future[object]] = [self._context.loop.create_future() for _ in commands]
        for command, future in zip(commands, futures, strict=True):
            group.propose(move_commands.encode_move(command), b"", partial(_complete, future), reserve=True)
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


class MoveMonitor:
    """Monitors the moves. It runs on every node, and acts while that node leads the metadata group."""

    def __init__(self, context: NodeContext, router: Router, calls: NodeCalls, health: GroupHealth) -> None:
        self._context = context
        self._router = router
        self._calls = calls
        self._health = health
        self._dead_since: dict[GroupId, Micros] = {}
        self._cancelling: set[int] = set()
        self._phases: dict[int, str] | None = None
        self.outcomes: Counter[str] = Counter()
        """The decisions that this node has seen as the metadata leader."""

    def is_dead(self, group: GroupId) -> bool:
        return self._health.dead(group) is not None

    def stays_dead(self, group: GroupId) -> bool:
        """Whether it has been dead for longer than a restart takes."""
        return self._is_dead_for(group, TARGET_DEAD_US)

    def running(self) -> list[PartitionMove]:
        """The unfinished moves within this cluster that no dead group blocks."""
        rows = self._router.metadata().partition_moves()
        return [r for r in rows if not (r.is_finished or r.is_external or self.obstacle(r))]

    def obstacle(self, row: PartitionMove) -> str | None:
        """Why a move that was switched or cancelled cannot finish. It names the target if that is dead."""
        # `pending` has the groups that have yet to apply that decision.
        dead = [group for group in row.pending if self.stays_dead(group)]
        target = row.parts[0].target
        return f"group {target if target in dead else dead[0]} has no quorum" if dead else None

    def fenced_us(self) -> list[int]:
        """How long each fenced partition has been so, in the groups that this node leads."""
        return [
            max(group.raft.log_time() - transit.since, 0)
            for group in self._context.host.groups.values()
            if group.leading and isinstance(group.machine, QueueMachine)
            # The partitions that are moving in or out.
            for transit in group.machine.transits.values()
            if transit.phase == FENCED
        ]

    def _is_dead_for(self, group: GroupId, micros: int) -> bool:
        now = self._context.now()
        waited = now - self._dead_since.get(group, now)
        return waited >= self._context.host.delays.stretch(micros, self._router.needed_by(group))

    def tick(self, now: Micros) -> None:
        """Called a few times a second."""
        dead = self._health.dead_groups()
        self._dead_since = {each.group: self._dead_since.get(each.group, now) for each in dead}
        metadata = self._context.metadata.machine
        if metadata is None or self._router.leading(METADATA_GROUP) is None:
            self._phases = None
            return
        rows = metadata.partition_moves()
        for row in rows:
            if self._phases is not None and self._phases.get(row.move) != row.phase:
                self._note(row)
            # External: to or from another cluster.
            if row.phase == "copying" and not row.is_external:
                self._check(row)
        self._phases = {row.move: row.phase for row in rows}

    def _note(self, row: PartitionMove) -> None:
        if row.phase != "copying":
            self.outcomes[row.phase] += 1
        first, metadata = row.parts[0], self._router.metadata()
        _log.info(
            "partition move",
            move=row.move,
            phase=row.phase,
            queue=found.name if (found := metadata.queue_by_id(first.queue)) else "",
            partition=first.partition,
            partitions=len(row.parts),
            source=first.source,
            target=first.target,
            note=row.note,
        )

    def _check(self, row: PartitionMove) -> None:
        _, _, source, target = row.parts[0]
        for group, micros in ((target, TARGET_DEAD_US), (source, SOURCE_DEAD_US)):
            if self._is_dead_for(group, micros) and row.move not in self._cancelling:
                self._cancelling.add(row.move)
                self._calls.spawn(self._cancel(row.move, f"group {group} has no quorum"))

    async def _cancel(self, move: int, reason: str) -> None:
        _log.warning("cancelling a partition move", move=move, reason=reason)
        with suppress(RaftqError):  # The next tick tries again.
            await self._calls.propose(EndMove(move, switch=False, reason=reason))
        self._cancelling.discard(move)
