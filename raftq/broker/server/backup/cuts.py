"""Serves, on a group's leader, that group's part of a consistent cut of all partitions.

A backup, or the mirror process that feeds a standby cluster, must not capture an ack in one group without the
send that preceded it in another. So it first freezes every group (`backup_hold`): the leader defers all commands
that finish messages, and pauses retention. Once all are frozen, it captures the partitions' states and resumes
the groups. It then reads the captured states and their batches, and ends the cut, which lets retention go on.
"""

import asyncio
from typing import Final

from raftq.base import batch
from raftq.base.ids import GroupId, PartitionNumber, QueueId
from raftq.base.limits import LOWEST_LIVE_LEVEL, SECOND
from raftq.base.wire import operations as ops
from raftq.broker.queue.commands import layout
from raftq.broker.queue.moving import pieces, state_stream
from raftq.broker.queue.moving.backups import BackupCaptures
from raftq.broker.queue.replies import no_partition
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.revisions import PartitionRevisions
from raftq.broker.server.admin.damage_check import DamageCheck
from raftq.broker.server.admin.partition_export import StateReader, excusing_gaps, find_partition, read_piece
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.dead_letters.forwarder import producer_of
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.read_budget import ReadBudget
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import InvalidArgument, SessionExpired, StorageFull
from raftq.log.host import Group

_BUDGET_DIVISOR: Final = 4
"""A backup only reads, so it may use four times the rate of a replica that catches up: at least 128 MiB/s."""

_LOST_RANGES_MAX: Final = 100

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
"""The commands that a freeze does not defer. None of them records that a client has finished with a message."""


class _CapturedPartition:
    """One partition at the cut."""

    def __init__(self, group: Group, captures: BackupCaptures, partition: Partition, now: int) -> None:
        captures.add(partition, now)
        self.partition = partition
        # The messages below `released` are truncated.
        self.released, self.end = partition.bounds.released, partition.next_offset
        self._reader = StateReader(excusing_gaps(group, partition, captures.stream(partition)))
        self._last: tuple[bytes, bool] = (b"", False)

    def read(self, position: int) -> tuple[bytes, bool]:
        """Return the state's next chunk, or the last one again for a retry. Raises: SessionExpired."""
        if position == self._reader.position:
            self._last = self._reader.read()
        elif position != self._reader.position - len(self._last[0]):
            raise SessionExpired("that part of the captured state has been read")
        return self._last


class _GroupCut:
    """One group's part in a cut, from the freeze until the captured state has been read.

    It ends by itself when the freeze times out or, once the group has resumed, when it is no longer renewed.
    """

    def __init__(self, group: Group, number: int, freeze_us: int, cuts: "dict[int, _GroupCut]") -> None:
        self._cuts, cuts[number] = cuts, self
        self.group, self.number, self._term = group, number, group.raft.term
        self.captured: dict[tuple[int, int], _CapturedPartition] = {}
        self.states = machine_of(group).captures()
        self._is_resumed = False
        group.proposals.deferred.begin(self, _PASSING)
        group.maintenance.retention.paused_by[self] = None
        self._timer = asyncio.get_running_loop().call_later(freeze_us / SECOND, self.end)

    def check(self) -> None:
        """Refuse with SessionExpired if the cut is no longer valid: the leader has changed, or it timed out."""
        group = self.group
        if not group.leading or group.raft.term != self._term:
            raise SessionExpired(f"group {group.group} has changed its leader")
        is_frozen = self._is_resumed or self in group.proposals.deferred.owners
        if not is_frozen or self not in group.maintenance.retention.paused_by:
            raise SessionExpired(f"group {group.group} has ended its hold, which took too long")

    def resume(self) -> None:
        self._is_resumed = True
        self._timer.cancel()
        seconds = ops.BACKUP_LEASE_US / SECOND
        self._timer = asyncio.get_running_loop().call_later(seconds, self.end)
        self.group.proposals.deferred.end(self)

    def end(self) -> None:
        self._timer.cancel()
        self.captured.clear()
        self._cuts.pop(self.number, None)
        self.group.maintenance.retention.resume(self)
        self.group.wake_for_maintenance()
        self.group.proposals.deferred.end(self)


class BackupCuts:
    """Handles the backup operations that run on a group's leader. Its cuts are independent."""

    def __init__(self, context: NodeContext, calls: NodeCalls) -> None:
        self._context = context
        self._budget = ReadBudget(context)
        self._cuts: dict[int, _GroupCut] = {}
        self._revisions: dict[GroupId, PartitionRevisions] = {}
        self._damage = DamageCheck(context, calls)
        context.events.deposed.listen(self._deposed)
        context.events.closed.listen(self._end_all)

    def _end_all(self) -> None:
        while self._cuts:
            self._cuts.popitem()[1].end()

    def _deposed(self, group: Group) -> None:
        self._revisions.pop(group.group, None)
        for cut in [each for each in self._cuts.values() if each.group is group]:
            cut.end()

    def _revision(self, group: Group, partition: Partition) -> int:
        """Return a number for the partition's present state, by which a mirror skips unchanged partitions."""
        if group.group not in self._revisions:
            first = self._context.environment.entropy.bits(62)
            self._revisions[group.group] = machine_of(group).revisions(first)
        return self._revisions[group.group].of(partition)

    @serves(ops.PARTITION_REVISIONS)
    async def _read_revisions(self, call: ServerCall, fields: ops.GetRevisions) -> ops.Revisions:
        group = call.group
        found = [find_partition(group, *key) for key in fields["partitions"]]
        rows = [(self._revision(group, each), each.next_offset) if each else (0, 0) for each in found]
        return {"partitions": rows, "log_time": group.raft.log_time()}

    def _find(self, group: Group, fields: ops.InCut) -> _GroupCut:
        """Return the valid cut that a request names. Raises: SessionExpired."""
        cut = self._cuts.get(fields["cut"])
        if cut is None or cut.group is not group:
            raise SessionExpired(f"group {group.group} has changed its leader, or ended the cut")
        cut.check()
        return cut

    @serves(ops.BACKUP_HOLD)
    async def _hold(self, call: ServerCall, fields: ops.HoldGroup) -> ops.HeldGroup:
        group, machine = call.group, call.machine
        if group.log.is_full:
            raise StorageFull(f"the disk of group {group.group}'s leader is full; free some space")
        # The leader chooses the number, so that a late duplicate cannot revive an interrupted freeze.
        number = self._context.environment.entropy.bits(62)
        cut = _GroupCut(group, number, fields["hold_us"], self._cuts)
        await call.propose(machine.tick_command())
        cut.check()
        shipments: list[ops.ShipmentRow] = []  # Batches of dead letters that are being forwarded.
        for source in machine.with_outgoing():
            found = machine.outgoing(*source, limit=1)
            if found is not None and (sent := found.shipment) is not None:
                to = (sent.queue, sent.partition, producer_of(source), sent.sequence)
                shipments.append((*source, *to))
        return {"cut": number, "shipments": shipments}

    @serves(ops.BACKUP_CAPTURE)
    async def _capture(self, call: ServerCall, fields: ops.CapturePartitions) -> ops.CapturedPartitions:
        group, cut = call.group, self._find(call.group, fields)
        if any(position >= len(fields["partitions"]) for position, _ in fields["producers"]):
            raise InvalidArgument("a producer must refer to one of the partitions")
        # Unlike a read, an entry also waits for publishes that were acknowledged before their commit.
        # The rest sees the state exactly at that entry, so it must not await.
        await call.propose(call.machine.tick_command())
        cut.check()
        keys = [(queue, number) for queue, number in fields["partitions"]]
        if any(key in cut.captured for key in keys):
            raise SessionExpired("a partition is captured once in a cut")
        found, now = [_live(call, *key) for key in keys], group.raft.log_time()
        known = {each[0]: each[1] for each in fields.get("known") or ()}
        # Only a mirror sends `known`, the revisions that it has copied.
        is_followed = fields.get("known") is not None
        revisions = [self._revision(group, each) if is_followed else 0 for each in found]
        for at, (key, partition) in enumerate(zip(keys, found, strict=True)):
            if revisions[at] != known.get(at):
                cut.captured[key] = _CapturedPartition(group, cut.states, partition, now)
        producers = [found[at].producers.get(number) for at, number in fields["producers"]]
        return {
            "bounds": [(each.bounds.released, each.next_offset) for each in found],
            "sequences": [each.next_sequence if each else 0 for each in producers],
            "revisions": revisions,
            "log_time": now,
            "term": group.raft.term,
            "run": self._context.host.guard.run,
        }

    @serves(ops.BACKUP_RELEASE)
    async def _resume(self, call: ServerCall, fields: ops.InCut) -> ops.Empty:
        self._find(call.group, fields).resume()
        return {}

    @serves(ops.BACKUP_END)
    async def _end(self, call: ServerCall, fields: ops.InCut) -> ops.Empty:
        if (cut := self._cuts.get(fields["cut"])) and cut.group is call.group:
            cut.end()
        return {}

    @serves(ops.BACKUP_BATCHES)
    async def _batches(self, call: ServerCall, fields: ops.BackupBatches) -> ops.BackedUpBatches:
        await self._budget.admit(call)
        group, partition = call.group, _live(call, fields["queue"], fields["partition"])
        truncated_to, end = partition.bounds.released, partition.next_offset
        if fields["cut"]:
            captured = _captured(self._find(group, fields), fields)
            if captured.partition is not partition:
                raise SessionExpired(f"queue {partition.queue} was moved after the cut")
            truncated_to, end = captured.released, captured.end
        offsets = range(max(fields["start"], truncated_to), min(fields["stop"], end))
        found: list[pieces.BatchFields] = []  # A piece is the run of batches in one response.
        stop = offsets.stop
        if offsets.start < stop:
            found, stop = read_piece(group, partition, offsets, copied=fields["start"], check=self._damage)
        data = pieces.encode(found) if found else b""
        self._budget.spent(len(data) // _BUDGET_DIVISOR)
        reply: ops.BackedUpBatches = {
            "data": data,
            "stop": stop,
            "released": truncated_to,
            "end": end,
            "term": group.raft.term,
            "run": self._context.host.guard.run,
            "audit_from": partition.bounds.audit_from,
            "level": max(state_stream.level_for(partition), LOWEST_LIVE_LEVEL),
        }
        if partition.bounds.lost:
            reply["lost"] = list(partition.bounds.lost)[-_LOST_RANGES_MAX:]
        if partition.jumps:
            reply["jumps"] = [(start, stop) for start, stop in partition.jumps]
        return reply

    @serves(ops.BACKUP_STATE)
    async def _state(self, call: ServerCall, fields: ops.BackupState) -> ops.BackedUpState:
        data, done = _captured(self._find(call.group, fields), fields).read(fields["position"])
        return {"data": data, "done": done}


def _captured(cut: _GroupCut, fields: ops.OfCutPartition) -> _CapturedPartition:
    if (found := cut.captured.get((fields["queue"], fields["partition"]))) is None:
        raise InvalidArgument("the cut has not captured this partition")
    return found


def _live(call: ServerCall, queue: int, number: int) -> Partition:
    """Return the partition, or fail the request with QueueNotFound, also if the partition is moving."""
    if (partition := find_partition(call.group, queue, number)) is None:
        # If it were raised, the router would ask the metadata leader and respond with Busy.
        call.fail(no_partition(QueueId(queue), PartitionNumber(number)))
    return partition
