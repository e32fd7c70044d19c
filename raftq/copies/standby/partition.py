"""Copies one partition from the primary cluster to its standby queue, for `run.py`.

Batches are copied as they appear. The partition's state is copied at each consistent cut (a snapshot of all
partitions), as a delta from the last one, and saved as a numbered checkpoint (a `generation`).
After a change of the primary's leader, the copier first checks that the primary's log continues the standby's.
If the standby is short of space, it reads the state first, and copies only the batches that this needs.
"""

from contextlib import nullcontext
from typing import Any, Final

from raftq.base.env.offload import offload
from raftq.base.ids import GENERATION_OFFSETS, GroupId, PartitionNumber, QueueId
from raftq.base.jumps import FIRST_FLOOR, Jumps
from raftq.base.limits import SECOND
from raftq.base.wire import operations as ops
from raftq.broker.partition_copy import PartitionCopy
from raftq.broker.queue.moving import delta, pieces, state_stream
from raftq.copies.backup.cluster import ClusterRequests
from raftq.copies.backup.cut import ConsistentCut, Key, Leadership, leadership_of, read_batches, read_state
from raftq.copies.standby.continuity import CannotFollow, Diverged, PrimaryHistory, StandbyMessages
from raftq.copies.standby.needs import CheckpointNeeds
from raftq.copies.standby.progress import StandbyProgress
from raftq.copies.standby.space import ShortOfSpace, StandbySpace
from raftq.errors import (
    Corrupted,
    InvalidArgument,
    NotInstalled,
    ProducerFenced,
    ProtocolError,
    QueueNotEmpty,
    StorageFull,
)

_END: Final = 1 << 63
_SAME_CLOCK_US: Final = SECOND // 2
"""A smaller difference may be the delay of a response, so timers keep their absolute times."""


class FollowedPartition:
    """Copies one partition during one run of the mirror. Methods raise RaftqError and CannotFollow."""

    def __init__(
        self,
        source: ClusterRequests,
        target: ClusterRequests,
        row: ops.StandbyStatus,
        number: int,
        progress: StandbyProgress,
        history: PrimaryHistory,
        space: StandbySpace,
    ) -> None:
        self._space = space
        self._room_bytes: int | None = None
        """What the standby's group last reported of its free space."""
        self.needs: CheckpointNeeds | None = None
        """What the last captured state needs, while the standby is short of space."""
        self._row = row
        self._history = history
        self._progress = progress
        self._source, self._target = source, target
        self.key: Key = (row["source_queue"], number)
        # A standby is filled like the target of a partition move, with the mirror's run as the move's number.
        self._to: ops.InMove = {
            "group": row["queue"]["partitions"][number]["group"],
            "move": row["run"],
            "queue": row["queue"]["id"],
            "partition": number,
        }
        self._first_generation = row["generation"]
        self._end = row["ends"][number] if row["generation"] and row["ends"][number:] else None
        """The next offset in the last saved state."""
        self._copy = PartitionCopy((self._export, self._to), (self._import, self._to), self._count)
        self._has_begun = False
        self._group, self._cut = GroupId(0), 0
        self._leader: Leadership | None = None
        """The leader whose log is known to continue the standby's."""
        self._compares = True
        """Whether the next save also fails if the primary needs a message that the standby has finished."""
        self._target_level = 0
        """The feature level of the standby's cluster."""
        self._source_time = self._target_time = 0
        """Each side's log time (the clock of its Raft log), minus this process's monotonic time."""
        self._base = (0, b"")
        """The last saved generation and state."""
        self.revision = 0
        """The primary's change counter at the last saved state; 0 if there is none, or a save is in doubt."""
        self.known_generation = 0
        """The highest generation that the standby's group knows to be committed."""

    @property
    def copied(self) -> int:
        """The offset after the last batch that the standby has."""
        return self._copy.offset

    def _now(self) -> int:
        return self._source.outside.clock.monotonic()

    def _count(self, size: int) -> None:
        self._progress.copied_bytes += size

    def located(self, row: ops.StandbyStatus, group: GroupId, clock: int, *, target_level: int) -> None:
        """Note the standby's status, the partition's group on the primary, and its log time minus monotonic time."""
        self._row = row
        self._group, self._source_time = group, clock
        self._target_level = target_level

    async def begin(self) -> None:
        if not self._has_begun:
            await self._follow()
            await self._copy.begin()
            self._has_begun = True

    async def _follow(self, single_at: int | None = None) -> ops.FollowedPartition:
        request = ops.FOLLOW_PARTITION(source_queue=QueueId(self.key[0]), committed=self._first_generation, **self._to)
        if single_at is not None:
            request["single_at"] = single_at
        try:
            reply = await self._store(request)
        except QueueNotEmpty as error:
            raise CannotFollow("its standby has lost a group; delete it to copy again") from error
        self.known_generation = reply["generation"]
        self._target_time = reply["log_time"] - self._now()
        return reply

    async def copy_batches(self, end: int, cut: int = 0) -> None:
        """If batches below `end` are missing, copy all up to the `cut`, or without one up to the present end."""
        if self._copy.offset < end:
            self._cut = cut
            await self._copy.copy_batches()

    async def _import(self, request: ops.Call[Any], /) -> Any:
        """Respond to `import_batches` for the `PartitionCopy`. A request without data only asks for the progress."""
        async with self._space.turn(self._room_bytes) if request["data"] else nullcontext():
            reply = await self._send_batches(request)
        self._room_bytes = reply["room_bytes"]
        self._space.note_room(reply["room_bytes"])
        return reply

    async def _send_batches(self, request: ops.Call[Any]) -> ops.StandbyImportProgress:
        call: ops.Call[ops.StandbyImportProgress] = ops.Call(request, do=ops.STANDBY_BATCHES.name)
        if self._space.lacking_bytes is not None:
            call["lacking_bytes"] = self._space.lacking_bytes
        return await self._write(call)

    async def _write(self, request: ops.Call[ops.Reply]) -> ops.Reply:
        try:
            return await self._store(request)
        except InvalidArgument as error:  # A promotion or a recovery has overtaken the request.
            raise ProducerFenced(str(error)) from error

    async def _store(self, request: ops.Call[ops.Reply]) -> ops.Reply:
        try:
            return await self._target.call(request)
        except StorageFull:
            self._space.note_refused()
            raise

    async def _export(self, request: ops.Call[Any], /) -> Any:
        """Respond to `export_batches` for the `PartitionCopy`, with batches read from the primary."""
        start, log_time = request["start"], self._source_time + self._now()
        if start >= _END:
            return {"data": b"", "stop": 0, "end": 0, "log_time": log_time}
        # What the standby lacks below the end of a saved state was finished by then.
        first = max(start, self._end or 0)
        reply = await self._read_needed(first, self.needs) if self.needs else None
        if self.needs and reply is None:
            return {"data": b"", "stop": self.needs.end, "end": self.needs.end, "log_time": log_time}
        if reply is None:
            reply = await self._read_compared(first)
            if reply["data"]:
                self._space.spend_unchecked(len(reply["data"]), self._room_bytes)
        # A piece is the encoding in which a range of batches is transferred.
        data = reply["data"] and pieces.placed_after(reply["data"], start)
        return {"data": data, "stop": reply["stop"], "end": reply["end"], "log_time": log_time}

    async def _read_compared(self, start: int) -> ops.BackedUpBatches:
        """The first batches from `start` on, of a leader whose log continues the standby's."""
        while True:
            reply = await self._read(range(start, _END))
            self._check_end(reply["end"], is_current=False)
            leader = leadership_of(self._group, reply)
            if leader == self._leader:
                return reply
            await self._compare(leader)

    async def _read_needed(self, start: int, needs: CheckpointNeeds) -> ops.BackedUpBatches | None:
        """The first needed batches from `start` on, if there are any. Raises: ShortOfSpace."""
        while (first := needs.first_from(start)) < needs.end:
            try:
                reply = await self._read_compared(first)
            except NotInstalled, ProtocolError:  # The node cannot split the batch at `first`.
                reply = await self._read_compared(start)
            if self.needs is not needs:
                raise ShortOfSpace  # Another leader may need other messages.
            if not reply["data"]:
                break
            reply = needs.select(reply)
            if reply["data"]:
                return reply
            start = reply["stop"]
        return None

    async def _read(self, offsets: range) -> ops.BackedUpBatches:
        reply = await read_batches(self._source, self.key, offsets, group=self._group, cut=self._cut)
        self._check_level(reply.get("level", 0))
        if self._end is not None and Jumps.of(reply.get("jumps", ())).has_lost(self._end):
            raise Diverged(self.key[1])
        return reply

    def _check_level(self, needed: int) -> None:
        """Raise CannotFollow if the partition needs a feature level that the standby's cluster lacks.

        A queue can begin to use such a feature at any time. That must not stop the other standbys.
        """
        if needed > self._target_level:
            raise CannotFollow(f"it needs feature level {needed}; upgrade the standby's cluster")

    async def _compare(self, leader: Leadership) -> None:
        """Raise CannotFollow unless this leader's log continues the standby's; see `continuity.py`."""

        async def is_unbroken() -> bool:
            return await self._history.continues_under(leader, self._row)

        followed = await self._follow()
        vouched_end = _END  # The nodes' uptime also covers the time after the checkpoint.
        if "mark" in self._row:
            vouched_end = dict(enumerate(self._row["ends"])).get(self.key[1], 0)
        messages = StandbyMessages(self._follow, followed, saved_end=self._end or 0, vouched_end=vouched_end)
        await messages.check(self._read, PartitionNumber(self.key[1]), is_unbroken)
        self._leader, self._compares = leader, True
        self.needs = None

    def _check_end(self, end: int, *, is_current: bool) -> None:
        """Raise Diverged if the primary's end has gone back, or has jumped because its group restarted empty.

        Below feature level 10, an abandoned group restarts its partitions far above their former offsets.
        From that level on it records a jump, which `_read` checks.
        """
        if (known := self._end) is not None:
            has_restarted = end < FIRST_FLOOR and end // GENERATION_OFFSETS > known // GENERATION_OFFSETS
            if has_restarted or (is_current and end < known):
                raise Diverged(self.key[1])

    async def read_captured(self, cut: ConsistentCut) -> bytes:
        """Compare the partition with its standby, and return the state that the cut has captured."""
        at = cut.partitions[self.key]
        self._group, self._cut = at.group, cut.numbers[at.group]
        self._check_end(at.end, is_current=True)
        if at.leadership != self._leader:
            await self._compare(at.leadership)
        parts = read_state(self._source, self.key, group=self._group, cut=self._cut)
        state = b"".join([part async for part in parts])
        self._check_level(state_stream.needed_level([state]))
        if self._space.is_short:
            self.needs = await offload(CheckpointNeeds, state)
        return state

    def lacking_bytes(self) -> int:
        """About how much the standby lacks of what the last captured state needs."""
        return self.needs.bytes_from(self._copy.offset) if self.needs else 0

    async def finished_bytes(self) -> int:
        """How much the standby stores of the messages that the last captured state has finished."""
        if self.needs is None:
            return 0
        ranges = self.needs.finished_below(self._copy.offset)
        return await self._space.stored_bytes(self._row, self.key[1], ranges)

    async def save(self, cut: ConsistentCut, generation: int, committed: int) -> int:
        """Send what the cut has captured. Returns the size of the state."""
        at = cut.partitions[self.key]
        state = await self.read_captured(cut)
        await self.copy_batches(at.end, self._cut)
        (base, earlier), self._base, self.revision = self._base, (0, b""), 0
        for part, data in enumerate(delta.encode(state, earlier)):
            position = part * delta.PART_BYTES
            staged = await self._store(
                ops.STAGE_STATE(generation=generation, base=base, position=position, data=data, **self._to)
            )
            self._target_time = staged["log_time"] - self._now()
            self._count(len(data))
        shift = self._target_time - self._source_time
        request = ops.SAVE_STATE(
            generation=generation,
            committed=committed,
            shift=shift if abs(shift) > _SAME_CLOCK_US else 0,
            # The subscriptions whose dead letters in flight have reached their target queue.
            arrived=" ".join(at.arrived),
            compares=self._compares,
            **self._to,
        )
        try:
            while not (await self._write(request))["saved"]:
                pass
        except Corrupted as error:
            raise CannotFollow(f"{error}; promote its standby, or delete it to copy again") from error
        self._base, self.revision, self._end = (generation, state), at.revision, at.end
        self._compares = False
        return len(state)
