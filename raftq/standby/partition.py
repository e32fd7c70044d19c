"""Copies one partition's batches and states to its standby."""

from typing import Any, Final

from raftq.backup.cluster import ClusterRequests
from raftq.backup.cut import Cut, Key, read_batches, read_state
from raftq.errors import Corrupted, InvalidArgument, ProducerFenced, QueueNotEmpty
from raftq.ids import GENERATION_OFFSETS, GroupId, Partition, QueueId
from raftq.limits import SECOND
from raftq.partition_copy import PartitionCopy
from raftq.queue.moving import delta, pieces
from raftq.standby.progress import StandbyProgress
from raftq.standby.queues import CannotFollow
from raftq.wire import operations as ops

_END: Final = 1 << 63
_SAME_CLOCK_MICROS: Final = SECOND // 2
"""A smaller difference may be the delay of a response, so timers keep their absolute times."""


class Diverged(CannotFollow):
    """The standby may have the only copy of some messages."""

    def __init__(self, partition: int) -> None:
        super().__init__(
            f"partition {partition} of the primary has lost messages that the standby has; promote "
            "the standby to keep them, or delete it to copy the queue again"
        )


class FollowedPartition:
    """One partition in one run. Methods raise RaftqError and CannotFollow."""

    def __init__(
        self,
        source: ClusterRequests,
        target: ClusterRequests,
        row: ops.StandbyStatus,
        number: int,
        progress: StandbyProgress,
    ) -> None:
        self._progress = progress
        self._source, self._target = source, target
        self.key: Key = (row["source_queue"], number)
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
        self._leader: tuple[GroupId, int] | None = None
        """The group and term whose log is known to continue the standby's."""
        self._compares = True
        self._source_time = self._target_time = 0
        """Log times less this process's monotonic time."""
        self._base = (0, b"")
        """The last saved generation and state."""
        self.revision = 0
        """That of the last saved state; 0 if there is none, or a save has an unknown outcome."""
        self.known_generation = 0
        """The highest that the standby's group knows to be committed."""

    def _now(self) -> int:
        return self._source.outside.clock.monotonic()

    def _count(self, size: int) -> None:
        self._progress.copied_bytes += size

    def located(self, group: GroupId, clock: int) -> None:
        """Note its group on the primary, and that group's log time less the monotonic time."""
        self._group, self._source_time = group, clock

    async def begin(self) -> None:
        if not self._has_begun:
            await self._follow()
            await self._copy.begin()
            self._has_begun = True

    async def _follow(self) -> ops.FollowedPartition:
        request = ops.FOLLOW_PARTITION(
            source_queue=QueueId(self.key[0]), committed=self._first_generation, **self._to
        )
        try:
            reply = await self._target.call(request)
        except QueueNotEmpty as error:
            raise CannotFollow("its standby has lost a group; delete it to copy again") from error
        self.known_generation = reply["generation"]
        self._target_time = reply["log_time"] - self._now()
        return reply

    async def copy_batches(self, end: int, cut: int = 0) -> None:
        """If some below `end` are missing: those up to the cut, or without one all."""
        if self._copy.offset < end:
            self._cut = cut
            await self._copy.copy_batches()

    async def _import(self, request: ops.Call[Any], /) -> Any:
        return await self._write(ops.Call(request, do=ops.STANDBY_BATCHES.name))

    async def _write(self, request: ops.Call[ops.Reply]) -> ops.Reply:
        try:
            return await self._target.call(request)
        except InvalidArgument as error:  # A promotion or a recovery has overtaken the request.
            raise ProducerFenced(str(error)) from error

    async def _export(self, request: ops.Call[Any], /) -> Any:
        """Answers `export_batches`."""
        start, log_time = request["start"], self._source_time + self._now()
        if start >= _END:
            return {"data": b"", "stop": 0, "end": 0, "log_time": log_time}
        while (reply := await self._read(start, _END))["term"] != self._known_term():
            await self._compare(reply["term"])
        self._check_end(reply["end"], is_current=False)
        data = reply["data"] and pieces.placed_after(reply["data"], start)
        return {"data": data, "stop": reply["stop"], "end": reply["end"], "log_time": log_time}

    async def _read(self, start: int, stop: int) -> ops.BackedUpBatches:
        offsets = range(start, stop)
        return await read_batches(self._source, self.key, offsets, group=self._group, cut=self._cut)

    def _known_term(self) -> int | None:
        return self._leader[1] if self._leader and self._leader[0] == self._group else None

    async def _compare(self, term: int) -> None:
        """A forced recovery can reuse offsets. Logs that agree on the last batch agree on those before."""
        followed = await self._follow()
        offset, checksum = followed["last_batch"]
        if followed["copied"] and (data := (await self._read(offset, offset + 1))["data"]):
            first, header = pieces.decode(data, Partition(self.key[1]))[0]
            if (first.base_offset, header.checksum) != (offset, checksum):
                raise Diverged(self.key[1])
        self._leader, self._compares = (self._group, term), True

    def _check_end(self, end: int, *, is_current: bool) -> None:
        """An abandoned group starts its partitions again, far above their former offsets."""
        if (known := self._end) is not None:
            has_restarted = end // GENERATION_OFFSETS > known // GENERATION_OFFSETS
            if has_restarted or (is_current and end < known):
                raise Diverged(self.key[1])

    async def save(self, cut: Cut, generation: int, committed: int) -> int:
        """Send what the cut has captured. Returns the size of the state."""
        at = cut.partitions[self.key]
        self._group, self._cut = at.group, cut.numbers[at.group]
        if at.term != self._known_term():
            await self._compare(at.term)
        self._check_end(at.end, is_current=True)
        await self.copy_batches(at.end, self._cut)
        parts = read_state(self._source, self.key, group=self._group, cut=self._cut)
        state = b"".join([part async for part in parts])
        (base, earlier), self._base, self.revision = self._base, (0, b""), 0
        for part, data in enumerate(delta.encode(state, earlier)):
            position = part * delta.PART_BYTES
            staged = await self._target.call(
                ops.STAGE_STATE(
                    generation=generation, base=base, position=position, data=data, **self._to
                )
            )
            self._target_time = staged["log_time"] - self._now()
            self._count(len(data))
        shift = self._target_time - self._source_time
        request = ops.SAVE_STATE(
            generation=generation,
            committed=committed,
            shift=shift if abs(shift) > _SAME_CLOCK_MICROS else 0,
            arrived=" ".join(at.arrived),
            compares=self._compares,
            **self._to,
        )
        try:
            while not (await self._write(request))["saved"]:
                pass
        except Corrupted as error:
            raise CannotFollow(
                f"{error}; promote its standby, or delete it to copy again"
            ) from error
        self._base, self.revision, self._end = (generation, state), at.revision, at.end
        self._compares = False
        return len(state)
