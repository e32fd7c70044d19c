"""After a forced recovery, makes exactly one group serve each partition. Runs on the metadata leader.

A log that was recovered after quorum loss, of the metadata group or of a queue group, may lack the last steps
of a partition's move. So every group reports where it differs from the metadata, and each round takes one
step for each such partition:

    its group serves it              all other copies are dropped
    a complete copy exists           the newest one is placed in the metadata, and then opened
    none does                        it restarts empty, above all its earlier offsets

A partition waits for a group without a leader, if that may have a better copy.
"""

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from raftq.base.ids import METADATA_GROUP, GroupId, Micros, PartitionNumber, QueueId
from raftq.base.observability.logs import logger
from raftq.base.placement.partition_planner import Part
from raftq.base.wire import operations as ops
from raftq.broker.metadata import MetadataMachine, Queue
from raftq.broker.metadata.commands import EndRepair, RepairPartition
from raftq.broker.metadata.table_rows import OUTSIDE, RepairMarker
from raftq.broker.queue.commands import move_commands
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.transit import COPYING, FENCED, GONE, OPEN, VERIFIED
from raftq.broker.server.context import NodeContext
from raftq.broker.server.controller.lost_groups import restart_command, restart_floor
from raftq.broker.server.controller.partition_moves import promoted_by
from raftq.broker.server.controller.replica_search import ReplicaSearch
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.node_calls import NodeCalls
from raftq.broker.server.routing.router import Router
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import Busy, InvalidArgument, RaftqError

_log = logger("raftq.server")

_PAUSE_SECONDS: Final = 0.5
_CLEAN_ROUNDS: Final = 2
"""A step of a closed move may still have been in flight during the first."""
_UNUSED: Final = "unused"
"""The group that the metadata names has never had a message of the partition."""
_DROP: Final = {
    OPEN: move_commands.FENCE,
    FENCED: move_commands.DEPART,
    COPYING: move_commands.ABORT,
    VERIFIED: move_commands.ABORT,
}
"""The next step toward dropping a copy in each phase. A fenced copy is out of service."""


class PartitionPresence(NamedTuple):
    """What one group has of a partition, and from which move."""

    phase: str
    move: int


def best_copy(
    copies: Mapping[GroupId, PartitionPresence], host: GroupId, opened: set[tuple[GroupId, int]]
) -> GroupId | None:
    """Return the group with the newest complete copy of a partition, if any.

    `opened` has the moves that each group has activated, so that colocated partitions agree.
    """
    complete = [group for group, each in copies.items() if each.phase in {OPEN, FENCED, VERIFIED}]
    return max(
        complete,
        key=lambda group: (copies[group].move, (group, copies[group].move) in opened, group == host),
        default=None,
    )


def differences(metadata: MetadataMachine, group: GroupId, machine: QueueMachine) -> Iterator[ops.HoldingRow]:
    """The partitions that the group should serve and does not, and its copies of others."""
    # Stale: the metadata group itself was recovered, so it may lack moves.
    is_stale = metadata.repair is not None and metadata.repair.is_stale
    for queue in metadata.queues():
        live = {each.number: each for each in machine.partitions_of(queue.queue)}
        for number, host in enumerate(queue.groups):
            key = (queue.queue, PartitionNumber(number))
            # A transit is a group's record of a partition that is moving, has left (GONE), or is a standby: a
            # copy of another cluster's. VERIFIED is a complete copy that is not in service yet.
            if (transit := machine.transit(*key)) is not None and transit.standby:
                if (row := metadata.standbys.get(queue.queue)) and row.move:
                    yield *key, VERIFIED, row.move
            elif transit is not None:
                if not transit.destination and (host == group or transit.phase != GONE):
                    yield *key, transit.phase, transit.move
            elif key[1] in live and host != group:
                yield *key, OPEN, live[key[1]].last_move
            elif key[1] not in live and host == group and may_have_arrived(queue):
                yield *key, GONE, 0
            elif host == group and is_stale and _is_unused(live.get(key[1])):
                yield *key, _UNUSED, 0


def _is_unused(partition: Partition | None) -> bool:
    if partition is None:
        return True
    return not partition.last_move and not partition.published


def _without_unused(copies: Mapping[GroupId, PartitionPresence]) -> Mapping[GroupId, PartitionPresence]:
    """Drop the reports of an unused partition, unless a move that the metadata has lost put it elsewhere."""
    if any(each.phase == OPEN for each in copies.values()):
        return copies
    return {group: each for group, each in copies.items() if each.phase != _UNUSED}


def may_have_arrived(queue: Queue) -> bool:
    """Whether a group that lacks one of the queue's partitions must leave that to the repair."""
    # `placement` counts the moves of its partitions.
    return bool(queue.placement) and queue.state != "deleting"


class PlacementRepair:
    """Runs the repair on the metadata leader, and serves `group_holdings` on each group's leader."""

    def __init__(self, context: NodeContext, router: Router, calls: NodeCalls, search: ReplicaSearch) -> None:
        self._context = context
        self._router = router
        self._calls = calls
        self._search = search
        self._running: tuple[tuple[int, RepairMarker], asyncio.Task[None]] | None = None

    @serves(ops.GROUP_HOLDINGS)
    async def _group_holdings(self, call: ServerCall, fields: ops.GetHoldings) -> ops.Holdings:
        if call.metadata.version < fields["version"]:
            raise Busy("this node's metadata is behind")
        return {"partitions": list(differences(call.metadata, call.group.group, call.machine))}

    def tick(self, _now: Micros) -> None:
        """Called a few times a second."""
        metadata, leader = self._context.metadata.machine, self._router.leading(METADATA_GROUP)
        repair = metadata.repair if metadata is not None else None
        key = (leader.raft.term, repair) if leader is not None and repair is not None else None
        if self._running is not None and self._running[0] != key:
            self._running[1].cancel()
            self._running = None
        if key is not None and (self._running is None or self._running[1].done()):
            self._running = key, self._calls.spawn(self._run(key[1]))

    async def _run(self, repair: RepairMarker) -> None:
        clean, dropped = 0, set[Part]()
        while clean < _CLEAN_ROUNDS:
            clean = clean + 1 if await self._round(repair, dropped) else 0
            await asyncio.sleep(_PAUSE_SECONDS)
        with suppress(RaftqError):  # The next tick starts again.
            await self._calls.propose(EndRepair(repair.number))

    async def _round(self, repair: RepairMarker, dropped: set[Part]) -> bool:
        """Take one step for each partition. Return whether every group responded, and nothing was left to do."""
        metadata = self._router.metadata()
        finished = {row.move for row in metadata.partition_moves() if row.is_finished}
        found, silent = await self._collect_differences(metadata)
        opened = {(g, h.move) for copies in found.values() for g, h in copies.items() if h.phase == OPEN}
        is_clean = not silent
        for part, copies in found.items():
            rows = [row for row in metadata.partition_moves() if row.move not in finished]
            moving = [row for row in rows if any(each[:2] == part for each in row.parts)]
            host = metadata.group_of(*part)
            if host is None or part in dropped or any(row.is_external for row in moving):
                continue
            is_clean = False
            best = best_copy(copies, host, opened) if host in copies else host
            is_certain = host not in copies or not silent or (best == host and not repair.is_stale)
            if moving or host in silent or not is_certain:
                continue
            with suppress(RaftqError):  # The next round tries again.
                if best is None and copies[host].phase == GONE:
                    await self._restart(repair, part, host, dropped)
                else:
                    await self._step(repair, part, copies, host=host, best=best)
        return is_clean

    async def _collect_differences(
        self, metadata: MetadataMachine
    ) -> tuple[dict[Part, Mapping[GroupId, PartitionPresence]], set[GroupId]]:
        """The differences by partition and group, and the groups that did not respond."""
        found: dict[Part, dict[GroupId, PartitionPresence]] = {}
        groups = [each.group for each in metadata.groups() if each.group and each.state == "active"]
        silent, version = set(groups), metadata.version
        for group in groups:
            if self._router.leaders.of(group) is None:
                continue
            with suppress(RaftqError):
                reply = await self._calls.call(ops.GROUP_HOLDINGS(group=group, version=version))
                silent.remove(group)
                for queue, number, phase, of_move in reply["partitions"]:
                    part = (QueueId(queue), PartitionNumber(number))
                    found.setdefault(part, {})[group] = PartitionPresence(phase, of_move)
        return {part: rest for part in found if (rest := _without_unused(found[part]))}, silent

    async def _step(
        self,
        repair: RepairMarker,
        part: Part,
        copies: Mapping[GroupId, PartitionPresence],
        *,
        host: GroupId,
        best: GroupId | None,
    ) -> None:
        if host not in copies:
            for group, (phase, number) in copies.items():
                _log.warning("dropping a stale copy of a partition", partition=part, group=group)
                await self._apply(group, move_commands.Move(_DROP[phase], *part, number + (phase == OPEN)))
        elif best is None:
            await self._apply(host, move_commands.Move(move_commands.ABORT, *part, copies[host].move))
        elif best != host:
            _log.warning("partition found in another group", partition=part, group=best)
            # The generation rises with each empty restart, and sets where offsets begin.
            generation = _highest_generation(self._router.metadata())
            await self._calls.propose(RepairPartition(repair.number, *part, best, generation))
        else:
            phase, number = copies[host]
            command = move_commands.Move(
                move_commands.UNFENCE if phase == FENCED else move_commands.ACTIVATE, *part, number
            )
            command = command._replace(origin=promoted_by(self._router.metadata(), part[0], number))
            if phase == FENCED:  # The target may have served the partition in the time that the recovery has lost.
                floor = restart_floor(self._router.metadata(), self._context.environment.clock.wall())
                command = command._replace(position=floor)
            row = self._router.metadata().partition_move(number)
            if row is not None and row.phase == "switched" and row.parts[0].target == OUTSIDE:
                destination = row.note or "another cluster"
                command = command._replace(action=move_commands.DEPART, destination=destination)
            await self._apply(host, command)

    async def _restart(self, repair: RepairMarker, part: Part, host: GroupId, dropped: set[Part]) -> None:
        metadata = self._router.metadata()
        if (queue := metadata.queue_by_id(part[0])) is None:
            return
        found = await self._search.run(sorted(set(queue.groups)), queues=[queue.queue])
        subscriptions = found.subscriptions.get(queue.queue)
        generation = _highest_generation(metadata) + 1
        _log.error("partition lost in a recovery restarts empty", partition=part, group=host)
        await self._calls.propose(RepairPartition(repair.number, *part, host, generation))
        floor = restart_floor(metadata, self._context.environment.clock.wall())
        header = restart_command(queue, part[1], generation, subscriptions, floor=floor)
        try:
            await self._calls.call(ops.GROUP_PROPOSE(group=host, header=header))
        except InvalidArgument:
            dropped.add(part)  # By a deletion that the recovery of group 0 has lost.

    async def _apply(self, group: GroupId, command: move_commands.Move) -> None:
        await self._calls.call(ops.GROUP_PROPOSE(group=group, header=move_commands.encode_move(command)))


def _highest_generation(metadata: MetadataMachine) -> int:
    return max(group.highest_generation for group in metadata.groups())
