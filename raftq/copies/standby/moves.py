"""Briefly keeps a standby's primary cluster from starting to move partitions between groups.

The mirror needs a consistent cut (a state of each partition, taken together), and a move that runs meanwhile
spoils it. Without this pause, a series of moves could keep the standby from advancing.
"""

from contextlib import suppress
from typing import Final

from raftq.base.wire import operations as ops
from raftq.copies.backup.cluster import RENEW_SECONDS, ClusterRequests
from raftq.errors import RaftqError

_LOSSES_MIN: Final = 2
"""A single move costs one cut, and needs no remedy."""


class MovePause:
    """Pauses moves after repeated failed cuts, by taking the cluster's backup lease, which also delays backups.

    It never renews the backup lease, because a backup waits for only one to expire. While cuts keep failing,
    it leaves half of the time to moves and backups.
    """

    def __init__(self, primary: ClusterRequests) -> None:
        self._primary = primary
        self._run = self._losses = self._next_at = 0

    async def cut_lost(self) -> None:
        self._losses += 1
        outside = self._primary.outside
        if self._losses < _LOSSES_MIN or outside.clock.monotonic() < self._next_at:
            return
        self._run = self._run or 1 + outside.entropy.bits(62)
        with suppress(RaftqError):  # A running backup keeps moves from starting too.
            await self._set_backup_lease(is_running=True)
            self._next_at = outside.clock.monotonic() + 2 * ops.BACKUP_LEASE_US

    async def end(self) -> None:
        if self._run:
            with suppress(RaftqError):  # The backup lease expires.
                await self._set_backup_lease(is_running=False)
        self._run = self._losses = self._next_at = 0

    async def _set_backup_lease(self, *, is_running: bool) -> None:
        request = ops.BACKUP_LEASE(run=self._run, is_running=is_running, cut_at=0)
        await self._primary.call(request, RENEW_SECONDS)
