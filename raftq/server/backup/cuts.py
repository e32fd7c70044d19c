"""A group's part of a backup's cut: the hold, the captured partitions and the pause of retention."""

import asyncio
from itertools import starmap
from typing import Final

from raftq import batch, levels
from raftq.errors import Busy, InvalidArgument, QueueNotFound, SessionExpired, StorageFull
from raftq.host import Group
from raftq.host.catch_up import CatchUpShare
from raftq.ids import GroupId, Partition, QueueId
from raftq.limits import SECOND
from raftq.queue.commands import layout
from raftq.queue.moving import pieces
from raftq.queue.replies import no_partition
from raftq.queue.state.partition import Partition as PartitionState
from raftq.queue.state.revisions import Revisions
from raftq.server.admin.damage_check import DamageCheck
from raftq.server.admin.partition_export import StateReader, read_piece
from raftq.server.context import NodeContext, machine_of
from raftq.server.dead_letters.forwarder import producer_of
from raftq.server.routing.answering import answer_map
from raftq.server.routing.calls import Calls
from raftq.server.routing.operations import Operations
from raftq.server.routing.request import Request
from raftq.server.routing.router import Router
from raftq.wire import operations as ops

_BUDGET_DIVISOR: Final = 4
"""A backup only reads, so it may use four times the rate of a replica that catches up: at least 128 MiB/s."""

_PASSING: Final = frozenset(
    {
        batch.PUBLISH,
        layout.TICK,
        layout.DELIVER,
        layout.LEASE,
        layout.OPEN_SESSION,
        layout.OPEN_PRODUCER,
        layout.OPEN_PRODUCER_AT,
        layout.OPEN_AS,
    }
)
"""The commands that are not held. None of them records that a client has finished with a message."""


class _Captured:
    """One partition at the cut."""

    def __init__(self, group: Group, partition: PartitionState, now: int) -> None:
        self.partition = partition
        self.released, self.end = partition.released, partition.next_offset
        self._reader = StateReader(machine_of(group).capture(partition, now))
        self._last: tuple[bytes, bool] = (b"", False)

    def read(self, position: int) -> tuple[bytes, bool]:
        """Raises: SessionExpired."""
        if position == self._reader.position:
            self._last = self._reader.read()
        elif position != self._reader.position - len(self._last[0]):
            raise SessionExpired("that part of the captured state has been read")
        return self._last


class _Cut:
    """It ends at its timer: first that of the hold, and after the release that of a lease."""

    def __init__(
        self, group: Group, number: int, hold_micros: int, cuts: "dict[int, _Cut]"
    ) -> None:
        self._cuts, cuts[number] = cuts, self
        self.group, self.number, self._term = group, number, group.raft.term
        self.captured: dict[tuple[int, int], _Captured] = {}
        self._is_released = False
        group.held.begin(self, _PASSING)
        group.retention.paused_by[self] = None
        self._timer = asyncio.get_running_loop().call_later(hold_micros / SECOND, self.end)

    def check(self) -> None:
        """Raises: SessionExpired."""
        group = self.group
        if not group.leading or group.raft.term != self._term:
            raise SessionExpired(f"group {group.group} has changed its leader")
        is_held = self._is_released or self in group.held.owners
        if not is_held or self not in group.retention.paused_by:
            raise SessionExpired(f"group {group.group} has ended its hold, which took too long")

    def release(self) -> None:
        self._is_released = True
        self._timer.cancel()
        seconds = ops.BACKUP_LEASE_MICROS / SECOND
        self._timer = asyncio.get_running_loop().call_later(seconds, self.end)
        self.group.held.end(self)

    def end(self) -> None:
        self._timer.cancel()
        self.captured.clear()
        self._cuts.pop(self.number, None)
        self.group.retention.resume(self)
        self.group.wake_for_maintenance()
        self.group.held.end(self)


class BackupCuts:
    """Handles the backup operations that run on a group's leader. Its cuts are independent."""

    def __init__(self, context: NodeContext, router: Router, operations: Operations) -> None:
        self._context = context
        self._router = router
        self._calls = Calls(context, router)
        self._share = CatchUpShare(context.host.catch_up)
        self._cuts: dict[int, _Cut] = {}
        self._revisions: dict[GroupId, Revisions] = {}
        operations.register(ops.PARTITION_REVISIONS, self._read_revisions)
        self._damage = DamageCheck(context, router)
        operations.register(ops.BACKUP_HOLD, self._hold)
        operations.register(ops.BACKUP_CAPTURE, self._capture)
        operations.register(ops.BACKUP_RELEASE, self._release)
        operations.register(ops.BACKUP_END, self._end)
        operations.register(ops.BACKUP_BATCHES, self._batches)
        operations.register(ops.BACKUP_STATE, self._state)
        context.events.deposed.listen(self.deposed)
        context.events.closed.listen(self.stop)

    def deposed(self, group: Group) -> None:
        self._revisions.pop(group.group, None)
        for cut in [each for each in self._cuts.values() if each.group is group]:
            cut.end()

    def _revision(self, group: Group, partition: PartitionState) -> int:
        if group.group not in self._revisions:
            first = self._context.environment.entropy.bits(62)
            self._revisions[group.group] = machine_of(group).revisions(first)
        return self._revisions[group.group].of(partition)

    def _read_revisions(self, request: Request[ops.Revisions], fields: ops.GetRevisions) -> None:
        if (group := self._router.lead_or_forward(request, fields["group"])) is None:
            return

        def row(queue: int, number: int) -> tuple[int, int]:
            try:
                partition = _live(group, queue, number)
            except QueueNotFound:
                return 0, 0
            return self._revision(group, partition), partition.next_offset

        def read(_: object) -> ops.Revisions:
            rows = list(starmap(row, fields["partitions"]))
            return {"partitions": rows, "log_time": group.raft.log_time()}

        group.read(answer_map(request, read))

    def stop(self) -> None:
        while self._cuts:
            self._cuts.popitem()[1].end()

    def _find(self, request: Request, fields: ops.InCut) -> _Cut | None:
        """None if the request was forwarded. Raises: SessionExpired."""
        if (group := self._router.lead_or_forward(request, fields["group"])) is None:
            return None
        cut = self._cuts.get(fields["cut"])
        if cut is None or cut.group is not group:
            raise SessionExpired(f"group {group.group} has changed its leader, or ended the cut")
        cut.check()
        return cut

    def _hold(self, request: Request[ops.HeldGroup], fields: ops.HoldGroup) -> None:
        if (group := self._router.lead_or_forward(request, fields["group"])) is None:
            return
        machine = machine_of(group)
        if not levels.BACKUPS.at(machine.level):
            raise Busy(
                f"group {group.group} has not activated feature level {levels.BACKUPS.level}",
                retry_after=0.1,
            )
        if group.log.is_full:
            raise StorageFull(f"the disk of group {group.group}'s leader is full; free some space")
        # The leader chooses the number, so that a late duplicate cannot revive an interrupted hold.
        number = self._context.environment.entropy.bits(62)
        cut = _Cut(group, number, fields["hold_us"], self._cuts)

        def held(_: object) -> ops.HeldGroup:
            cut.check()
            shipments: list[ops.ShipmentRow] = []
            for source in machine.with_outgoing():
                found = machine.outgoing(*source, limit=1)
                if found is not None and (sent := found.shipment) is not None:
                    to = (sent.queue, sent.partition, producer_of(source), sent.sequence)
                    shipments.append((*source, *to))
            return {"cut": number, "shipments": shipments}

        group.propose(machine.tick_command(), b"", answer_map(request, held), reserve=True)

    def _capture(
        self, request: Request[ops.CapturedPartitions], fields: ops.CapturePartitions
    ) -> None:
        if (cut := self._find(request, fields)) is None:
            return
        if any(position >= len(fields["partitions"]) for position, _ in fields["producers"]):
            raise InvalidArgument("a producer must refer to one of the partitions")
        group = cut.group

        def capture(_: object) -> ops.CapturedPartitions:
            cut.check()
            keys = [(queue, number) for queue, number in fields["partitions"]]
            if any(key in cut.captured for key in keys):
                raise SessionExpired("a partition is captured once in a cut")
            found, now = [_live(group, *key) for key in keys], group.raft.log_time()
            known = {each[0]: each[1] for each in fields.get("known") or ()}
            is_followed = fields.get("known") is not None
            revisions = [self._revision(group, each) if is_followed else 0 for each in found]
            for at, (key, partition) in enumerate(zip(keys, found, strict=True)):
                if revisions[at] != known.get(at):
                    cut.captured[key] = _Captured(group, partition, now)
            producers = [found[at].producers.get(number) for at, number in fields["producers"]]
            return {
                "bounds": [(each.released, each.next_offset) for each in found],
                "sequences": [each.next_sequence if each else 0 for each in producers],
                "revisions": revisions,
                "log_time": now,
                "term": group.raft.term,
            }

        # Unlike a read, an entry also waits for publishes that were acknowledged before their commit.
        tick = machine_of(group).tick_command()
        group.propose(tick, b"", answer_map(request, capture), reserve=True)

    def _release(self, request: Request[ops.Empty], fields: ops.InCut) -> None:
        if (cut := self._find(request, fields)) is not None:
            cut.release()
            request.answer_map({})

    def _end(self, request: Request[ops.Empty], fields: ops.InCut) -> None:
        if (group := self._router.lead_or_forward(request, fields["group"])) is not None:
            if (cut := self._cuts.get(fields["cut"])) and cut.group is group:
                cut.end()
            request.answer_map({})

    def _batches(self, request: Request[ops.BackedUpBatches], fields: ops.BackupBatches) -> None:
        if (group := self._router.lead_or_forward(request, fields["group"])) is None:
            return
        if not self._share.may_spend():
            self._calls.spawn(self._retry(request))
            return
        try:
            partition = _live(group, fields["queue"], fields["partition"])
        except QueueNotFound as error:
            request.fail(error)  # If it were raised, the router would ask group 0 and answer Busy.
            return
        released, end = partition.released, partition.next_offset
        if fields["cut"] and (cut := self._find(request, fields)):
            captured = _captured(cut, fields)
            if captured.partition is not partition:
                raise SessionExpired(f"queue {partition.queue} was moved after the cut")
            released, end = captured.released, captured.end
        start, stop = max(fields["start"], released), min(fields["stop"], end)
        found, stop = (
            read_piece(group, partition, start, stop, self._damage) if start < stop else ([], stop)
        )
        data = pieces.encode(found) if found else b""
        self._share.spent(len(data) // _BUDGET_DIVISOR)
        request.answer_map(
            {"data": data, "stop": stop, "released": released, "end": end, "term": group.raft.term}
        )

    async def _retry(self, request: Request) -> None:
        await asyncio.sleep(max(self._share.deadline - self._context.now(), 0) / SECOND)
        self._router.handle(request)

    def _state(self, request: Request[ops.BackedUpState], fields: ops.BackupState) -> None:
        if (cut := self._find(request, fields)) is not None:
            data, done = _captured(cut, fields).read(fields["position"])
            request.answer_map({"data": data, "done": done})


def _captured(cut: _Cut, fields: ops.OfCutPartition) -> _Captured:
    if (found := cut.captured.get((fields["queue"], fields["partition"]))) is None:
        raise InvalidArgument("the cut has not captured this partition")
    return found


def _live(group: Group, queue: int, number: int) -> PartitionState:
    """Raises: QueueNotFound, also if the partition is moving."""
    for partition in machine_of(group).partitions_of(QueueId(queue)):
        if partition.number == number:
            return partition
    raise no_partition(QueueId(queue), Partition(number))
