"""The main loop of `raftq mirror --standby`, which keeps standby copies of a primary cluster's queues in another
cluster.

It repeats the steps of a `MirrorRun`, retries through the failures of either cluster, and starts a new run
when the old one cannot continue.
"""

import asyncio
from typing import Final

from raftq.base.backoff import Backoff
from raftq.base.limits import SECOND
from raftq.base.wire import operations as ops
from raftq.client.client import AsyncClient
from raftq.copies.backup.cluster import ClusterRequests
from raftq.copies.standby.moves import MovePause
from raftq.copies.standby.notices import MirrorNotices, WatchedQueue
from raftq.copies.standby.old_standby import OldStandbyNotice
from raftq.copies.standby.progress import StandbyProgress
from raftq.copies.standby.run import MirrorContext, MirrorRun
from raftq.copies.standby.selection import QueueSelection
from raftq.copies.standby.space import StandbySpace
from raftq.errors import (
    Busy,
    Corrupted,
    ProducerFenced,
    QueueExists,
    QueueNotFound,
    RaftqError,
    SessionExpired,
)
from raftq.federation.live_level import require_live_level
from raftq.federation.weaker_place import TargetCheck

_BACKOFF_SECONDS: Final = Backoff(first=0.05, limit=1.0)
_ATTEMPTS_MIN: Final = 3
"""The fewest attempts with `once`. On slow hardware, one attempt can outlast the timeout."""
_TRANSIENT: Final = (SessionExpired, QueueNotFound, ProducerFenced, Corrupted)
"""A capture of the primary that expired; a queue moved, deleted or promoted meanwhile; or damage in transit."""


class StandbyMirror:
    """Keeps standby copies of the queues that match `patterns`, which are separated by commas.

    Both clients need the admin permission. `allow_open` lets a secured cluster have an open standby.
    """

    def __init__(
        self,
        source: AsyncClient,
        target: AsyncClient,
        patterns: str,
        target_queue: str | None = None,
        *,
        allow_open: bool | None = None,
    ) -> None:
        self._target_check = TargetCheck(source, target, allow_open=allow_open)
        primary, selection = ClusterRequests(source), QueueSelection(patterns, target_queue)
        self.progress = StandbyProgress(primary.outside.clock.monotonic)
        standby = ClusterRequests(target)
        space = StandbySpace(standby, self.progress)
        self._shared = MirrorContext(primary, standby, selection, self.progress, space)
        self._moves = MovePause(primary)
        """Pauses the primary's partition moves if they keep breaking its captures (consistent cuts)."""
        self._run = MirrorRun(self._shared)

    async def run(self, *, once: bool = False) -> None:
        """Mirror until cancelled or, with `once`, until the standby has all that the primary had at this call.

        Raises:
            QueueExists: No queue can be followed; with `once`, some queue cannot.
            QueueNotFound: With `once`, a pattern matches no queue, or an incomplete one.
            ProducerFenced: Another mirror has taken over.
            InvalidArgument: The primary is secured, and the standby's cluster is open.
            RaftqError: Access is denied; with `once`, also a cluster that stays unavailable or full.
        """
        primary, standby = self._shared.source, self._shared.target
        for cluster in (primary, standby):
            await require_live_level(cluster.client)
        await self._target_check.run()
        notice = OldStandbyNotice(primary, standby)
        await notice.send()
        repeating = [asyncio.create_task(notice.repeat())]
        if not once:  # A planned switch promotes as soon as that has ended.
            notices = MirrorNotices(primary, standby, self.progress, watched=self._watched)
            repeating.append(asyncio.create_task(notices.repeat()))
        try:
            await self._follow(once=once)
        finally:
            for task in repeating:
                task.cancel()

    def _watched(self) -> list[WatchedQueue]:
        return self._run.watched()

    async def _follow(self, *, once: bool) -> None:
        shared, progress = self._shared, self.progress
        self._run = MirrorRun(shared)
        pauses = _BACKOFF_SECONDS.pauses()
        give_up_at, failures, is_repeated = None, 0, False
        while True:
            hold = shared.hold.needed_us  # How long a capture needs to freeze the primary.
            try:
                await self._target_check.run()
                wait = await self._run.step(always_cuts=once)
            except RaftqError as error:
                failures += 1
                if isinstance(error, SessionExpired) and shared.hold.needed_us > hold:
                    failures = 0  # The next capture may freeze the primary for longer.
                give_up_at = give_up_at or progress.now() + shared.source.client.timeout * SECOND
                is_spent = failures >= _ATTEMPTS_MIN and progress.now() > give_up_at
                is_transient = error.retriable or isinstance(error, _TRANSIENT)
                is_late = once and (is_spent or isinstance(error, TimeoutError))
                if shared.is_taken_over or not is_transient or is_late:
                    raise
                progress.error = str(error)
                if isinstance(error, (Busy, QueueNotFound)):
                    await self._moves.cut_lost()
                if self._run.has_ended or isinstance(error, (ProducerFenced, Corrupted)):
                    self._run = MirrorRun(shared)
                await asyncio.sleep(next(pauses))
                continue
            progress.error, pauses = None, _BACKOFF_SECONDS.pauses()
            await self._moves.end()
            is_flawed = any(each.problem or each.warning for each in progress.queues.values())
            if once and is_flawed and not is_repeated:
                # The obstacle may have been a standby that this step has since changed or deleted.
                self._run = MirrorRun(shared)
                is_repeated = True
                continue
            self._check(once=once)
            if once:
                return
            await asyncio.sleep(wait / SECOND)

    def _check(self, *, once: bool) -> None:
        progress = self.progress
        if (problems := progress.problems) and (once or not progress.followed):
            lines = [f"queue {name!r} is not followed: {text}" for name, text in problems.items()]
            raise QueueExists(".\n".join(lines))
        if once and progress.incomplete:
            raise QueueNotFound(
                f"queue {progress.incomplete[0]!r} was left out: it is a standby itself, or is still "
                "being restored; finish that, or choose a pattern without it"
            )
        for pattern in self._shared.selection.patterns.split(",") if once else ():
            if not any(ops.matches(pattern, name) for name in progress.queues):
                raise QueueNotFound(f"no queue of the primary matches {pattern!r}")
