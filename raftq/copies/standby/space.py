"""Decides what a mirror does about a standby that is short of disk space. `run.py` carries it out.

A standby frees old messages only once it has a newer checkpoint, so it must have room for both at a time.

Rules:

1. The mirror usually copies every batch that the primary retains. If that takes more than a share of the
   standby's room, it copies only what the next checkpoint needs (`needs.py`), until that is committed.
2. A standby that refuses even that is full. It keeps its checkpoint, and the mirror tries again. The primary may be
   lost at any moment, so a complete copy is never deleted for the sake of a newer one.
3. An incomplete first copy starts again if it would fit without the messages that the primary has since finished.
   It has nothing to lose, and no checkpoint that could free those.
"""

import asyncio
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from typing import Final

from raftq.base.limits import MIB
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


class ShortOfSpace(Exception):
    """The mirror must find out which batches are needed before it copies more (rule 1)."""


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
        self._last_room_bytes: int | None = None
        self._one_at_a_time = asyncio.Lock()
        self._unchecked_bytes = 0
        self._finished_bytes = 0
        self._deficit_bytes = 0
        """How far the fullest node is into its reserve."""

    def note_caught_up(self) -> None:
        self.is_short = False
        self._progress.is_full = False
        self._unchecked_bytes = 0
        self.lacking_bytes = None
        self._finished_bytes = 0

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
        # A standby that is being deleted has nothing to free.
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

    def note_finished(self, size: int) -> None:
        """Note how much the next checkpoint would free."""
        self._finished_bytes = size

    def would_fit(self, lacking_bytes: int, freed_bytes: int) -> bool:
        """Whether a refused checkpoint would fit if so much were freed first (rule 3)."""
        return 0 < self._deficit_bytes + lacking_bytes <= freed_bytes
