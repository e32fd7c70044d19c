"""Verifies the snapshots that a peer has rejected or a read has failed on, and replaces a bad one.

A snapshot is sent without being verified, since its receiver does that. A receiver reports no reason: it
only asks for the first chunk again. So the sender then marks its file as a suspect (`SnapshotStore.suspects`).

Rules:

1. A snapshot that fails its checksum is no longer served. One that cannot be read is tried again first.
2. A lost newest snapshot is replaced at once from the state in memory. Waiting for the next entry would
   leave the followers of an idle group without one. So is the older of two: a quiet group takes its next snapshot
   after months, and until then one more flipped bit would cost this replica its whole state.
3. A leader that cannot read a snapshot transfers its leadership. Its disk may not read the replacement
   either, and a follower gets a snapshot only from the leader.
"""

from collections.abc import Callable, Iterator
from typing import Final

from raftq.base.backoff import Backoff
from raftq.base.ids import NEVER, Index, Micros
from raftq.base.limits import READ_RETRY_US, SECOND
from raftq.base.observability.logs import logger
from raftq.errors import Corrupted
from raftq.log.host.view import ReplicaView

_log = logger("raftq.host")

_STEP_US: Final = 1_000
_READ_BACKOFF_US: Final = Backoff(first=SECOND // 10, limit=SECOND)
_REPLACE_BACKOFF_US: Final = Backoff(first=SECOND, limit=60 * SECOND)
"""Between attempts to write a replacement, which fail on a full disk."""


class SnapshotChecker:
    """Checks one replica's suspect snapshots.

    `snapshot_now` begins one of the current state. `transfer_leadership` does nothing on a follower.
    """

    def __init__(
        self, group: ReplicaView, *, snapshot_now: Callable[[], None], transfer_leadership: Callable[[], None]
    ) -> None:
        self._group = group
        self._snapshot_now = snapshot_now
        self._transfer_leadership = transfer_leadership
        self._check: Iterator[int] | None = None
        """The check in progress. It yields the pause after each step, in microseconds."""
        self._next_step = NEVER
        self._next_replacement = NEVER
        self._replacement_pauses = _REPLACE_BACKOFF_US.pauses()

    @property
    def deadline(self) -> Micros:
        return min(self._next_step, self._next_replacement)

    def tick(self, now: Micros, *, has_state: bool) -> None:
        """Take a step. `has_state` tells whether the state machine is restored, and may be saved."""
        suspects = self._group.log.snapshots.suspects
        if self._check is None and suspects:
            self._check = self._check_steps(max(suspects))
            self._next_step = now
        if self._check is not None and now >= self._next_step:
            pause = next(self._check, None)
            if pause is None:
                self._check = None
            self._next_step = NEVER if pause is None and not suspects else Micros(now + (pause or 0))
        self._replace_lost(now, has_state=has_state)

    def _check_steps(self, index: Index) -> Iterator[int]:
        snapshots = self._group.log.snapshots
        pauses = _READ_BACKOFF_US.pauses()
        waited = 0
        while any(meta.index == index for meta in snapshots.good):
            try:
                for _ in snapshots.slices(index):
                    yield _STEP_US
                break
            except (Corrupted, FileNotFoundError) as error:
                self._reject(index, error)
            except OSError as error:
                if waited >= READ_RETRY_US:
                    self._reject(index, error)
                    self._transfer_leadership()  # Rule 3.
                else:
                    pause = next(pauses)
                    waited += pause
                    yield pause
        snapshots.suspects.discard(index)

    def _reject(self, index: Index, error: Exception) -> None:
        group = self._group
        if group.log.reject_snapshot(index, str(error)):
            _log.error("snapshot is damaged, replacing it", group=group.group, index=index, reason=str(error))

    @property
    def _can_replace(self) -> bool:
        """Whether a snapshot is lost, and one of the current state would take its place."""
        group = self._group
        log = group.log
        if log.lost_snapshot:
            return group.applied_index >= max(log.snapshots.corrupted)  # During a replay, the state is earlier.
        return log.lost_spare_snapshot and group.applied_index > log.snapshot.index

    def _replace_lost(self, now: Micros, *, has_state: bool) -> None:
        if not (has_state and self._can_replace):
            self._next_replacement = NEVER
            self._replacement_pauses = _REPLACE_BACKOFF_US.pauses()
        elif self._next_replacement == NEVER or now >= self._next_replacement:
            self._next_replacement = Micros(now + next(self._replacement_pauses))
            self._snapshot_now()
