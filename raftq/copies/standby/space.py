"""Decides what a mirror does about a standby that is short of disk space. `run.py` carries it out.

A standby frees old messages only once it has a newer checkpoint, so it must have room for both at a time.

Rules:

1. The mirror usually copies every batch that the primary retains. If that takes more than a share of the
   standby's room, it copies only what the next checkpoint needs (`needs.py`), until that is committed.
2. A standby that refuses even that is full. It keeps its checkpoint, and the mirror tries again.
3. A checkpoint is given up only if that makes room: the standby stores at least as many bytes that the primary has
   finished with as it lacks. The mirror then deletes the fewest standby queues that suffice, and copies them again.
4. It first waits for as long as the lack shrinks, because compaction or the primary's consumers may make that
   unnecessary.
"""

import asyncio
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from typing import Final, NamedTuple

from raftq.base.limits import MIB, SECOND
from raftq.base.wire import operations as ops
from raftq.copies.backup.cluster import ClusterRequests
from raftq.copies.standby.progress import StandbyProgress
from raftq.errors import InvalidArgument, QueueNotFound

_ROOM_DIVISOR: Final = 16
"""Batches that no checkpoint needs stay until the next one, so they may take only this share of the room."""
_AMPLE_ROOM_BYTES: Final = 1_024 * MIB
"""They may take half of the room beyond this. Readers and audits of a promoted queue would miss them."""
_CONCURRENT_ROOM_BYTES_MIN: Final = 128 * MIB
"""Twice what the mirror can have in flight. A node's free space does not show those batches yet."""
_PATIENCE_MICROS: Final = 20 * SECOND
"""Compaction frees a full disk within a few passes, which are 5 seconds apart."""
_SHRINKING_PERCENT: Final = 90
"""The wait of rule 4 begins again whenever the lack has fallen to this share."""


class ShortOfSpace(Exception):
    """The mirror must find out which batches are needed before it copies more (rule 1)."""


class SpaceBalance(NamedTuple):
    """What the next checkpoint takes and frees in some standby queues that can be given up only together."""

    rows: list[ops.StandbyStatus]
    lacking_bytes: int
    finished_bytes: int
    is_wanted: bool = True
    """False if the primary has deleted the queue."""


def unchecked_bytes_max(room_bytes: int) -> int:
    """How much the mirror copies for one checkpoint before it asks which batches are needed (rule 1)."""
    return max(room_bytes // _ROOM_DIVISOR, (room_bytes - _AMPLE_ROOM_BYTES) // 2)


class StandbySpace:
    """What a mirror has learned about the standby's space since its last checkpoint."""

    def __init__(self, target: ClusterRequests, progress: StandbyProgress) -> None:
        self._target = target
        self._progress = progress
        self.is_short = False
        """Whether only needed batches are copied."""
        self.is_refused = False
        """Whether the standby has refused a write in this attempt."""
        self.lacking_bytes: int | None = None
        """What the next checkpoint lacks, if it frees as much. It may then use some of the nodes' reserve."""
        self.is_making_room = False
        """Whether this attempt has found that giving up a checkpoint makes room, now or after the wait."""
        self._last_room_bytes: int | None = None
        self._one_at_a_time = asyncio.Lock()
        self._unchecked_bytes = 0
        self._finished_bytes = 0
        self._deficit_bytes = 0
        """How far the fullest node is into its reserve."""
        self._waiting_since: int | None = None
        self._awaited_bytes = 0
        """The lack at that time."""

    def note_caught_up(self) -> None:
        self.is_short = False
        self._progress.is_full = False
        self._progress.given_up.clear()
        self._unchecked_bytes = 0
        self._start_over()

    def _start_over(self) -> None:
        self.lacking_bytes = None
        self._finished_bytes = 0
        self._waiting_since = None

    def note_refused(self) -> None:
        self.is_short = True
        self.is_refused = True
        self._progress.is_full = True

    def note_room(self, room_bytes: int) -> None:
        self._last_room_bytes = room_bytes

    def turn(self, room_bytes: int | None) -> AbstractAsyncContextManager[None]:
        """Enter this to send batches to a group with that room. A nearly full standby gets one request at a time."""
        known = [each for each in (room_bytes, self._last_room_bytes) if each is not None]
        is_nearly_full = any(each < _CONCURRENT_ROOM_BYTES_MIN for each in known)
        return self._one_at_a_time if is_nearly_full else nullcontext()

    def spend_unchecked(self, size: int, room_bytes: int | None) -> None:
        """Count batches that may not be needed. Raises: ShortOfSpace."""
        self._unchecked_bytes += size
        if room_bytes is not None and self._unchecked_bytes > unchecked_bytes_max(room_bytes):
            self.is_short = True
        if self.is_short:
            raise ShortOfSpace

    def begin_attempt(self, lacking_bytes: int) -> None:
        frees_as_much = self._finished_bytes >= max(lacking_bytes, 1)
        self.lacking_bytes = lacking_bytes if frees_as_much else None
        self.is_refused = False
        self._deficit_bytes = 0

    async def stored_bytes(self, row: ops.StandbyStatus, partition: int, ranges: Sequence[tuple[int, int]]) -> int:
        """The size of a standby partition's batches within these ranges. Raises: RaftqError."""
        total = 0
        # A standby that is being deleted has nothing to give up.
        with suppress(InvalidArgument, QueueNotFound):
            for first in range(0, len(ranges), ops.MEASURED_RANGES_MAX):
                request = ops.MEASURE_STANDBY(
                    group=row["queue"]["partitions"][partition]["group"],
                    queue=row["queue"]["id"],
                    partition=partition,
                    ranges=list(map(list, ranges[first : first + ops.MEASURED_RANGES_MAX])),
                )
                reply = await self._target.call(request)
                total += reply["stored_bytes"]
                self._deficit_bytes = max(self._deficit_bytes, -reply["room_bytes"])
        return total

    def to_give_up(self, balances: list[SpaceBalance]) -> list[SpaceBalance]:
        """After a refusal, choose the standbys to delete now (rules 3 and 4)."""
        now = self._progress.now()
        self._finished_bytes = sum(each.finished_bytes for each in balances)
        lacking_bytes = self._deficit_bytes + sum(each.lacking_bytes for each in balances)
        if not 0 < lacking_bytes <= self._finished_bytes:
            self._waiting_since = None
            return []
        self.is_making_room = True
        has_shrunk = 100 * lacking_bytes <= _SHRINKING_PERCENT * self._awaited_bytes
        if self._waiting_since is None or has_shrunk:
            self._waiting_since = now
            self._awaited_bytes = lacking_bytes
        if now - self._waiting_since < _PATIENCE_MICROS:
            return []
        self._start_over()
        chosen = []
        for balance in sorted(balances, key=_cheapest_first):
            if lacking_bytes > 0 and balance.finished_bytes:
                chosen.append(balance)
                lacking_bytes -= balance.finished_bytes
        return chosen


def _cheapest_first(balance: SpaceBalance) -> tuple[bool, int]:
    """Standbys without a checkpoint to lose come first, and then those that free the most."""
    has_checkpoint = balance.is_wanted and any(row["generation"] for row in balance.rows)
    return has_checkpoint, -balance.finished_bytes
