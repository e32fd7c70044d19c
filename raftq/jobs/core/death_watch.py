"""Watches a worker's queues for the deaths that no worker has seen, such as an expiry, to give each its `on_failure`.
A caller in another language gets the record of such a death in the same way.

The cluster records which deaths are reported, and gives a page of the others to one worker at a time.

Rules:

1. A death is recorded as reported only after its `on_failure` is stored. A crash repeats the call.
2. A worker that has enqueued an `on_failure` ahead of its nack announces that, so the dead letter gets no second.
3. A dead letter that this worker cannot deal with is left to others, and holds up no later one.
4. No error ends the worker.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import Final

from raftq import DeadLetter
from raftq.base.env import ambient
from raftq.base.failure_texts import without_given_up
from raftq.base.task_groups import at_most, race
from raftq.base.text.display import escape
from raftq.client.internal.death_reports import DeathPage, DeathReports
from raftq.client.internal.message_copies import BaseMessage
from raftq.errors import QueueNotFound, RaftqError
from raftq.jobs.calls.job_messages import cause_of_death
from raftq.worker.worker_log import describe, log

_POLL_SECONDS: Final = 2.0
_POLL_SECONDS_MAX: Final = 300.0
_SECONDS_PER_LEFT: Final = 0.05
"""Each dead letter that a pass has left puts the next pass off by this much, because that reads it again."""
_UNSUPPORTED_SECONDS: Final = 10.0
"""How often a worker asks whether the feature level has risen."""
_REFUSED_SECONDS: Final = 60.0
_RENEW_SECONDS: Final = 4.0
"""How often a page that takes long has its progress recorded, which keeps it from other workers."""
_SENDS_AT_ONCE: Final = 16
_WARN_EVERY_SECONDS: Final = 60.0

Report = Callable[[DeadLetter], Awaitable[bool]]
"""Enqueues what follows a dead letter, if anything. Returns False to leave it to other workers. Raises: RaftqError."""


def error_of(letter: DeadLetter) -> str:
    """Return the last error of a dead job, or else why it has died."""
    return without_given_up(letter.error) or cause_of_death(None, letter.reason, 0)


async def announce_death(reports: DeathReports, message: BaseMessage) -> None:
    """Tell the cluster that the job has had its `on_failure`. If that fails, its dead letter gets a second."""
    with suppress(RaftqError):
        await reports.announce(message)


class DeathWatch:
    """Passes each unreported dead letter of some queues to `report`."""

    def __init__(self, reports: DeathReports, queues: Sequence[str], report: Report) -> None:
        self._reports = reports
        self._queues = queues
        self._report = report
        self._lock = asyncio.Lock()
        """Two passes at once would both have this worker's claim."""
        self._pause = _POLL_SECONDS
        self._warn_at = 0.0

    async def run(self) -> None:
        while True:
            with suppress(RaftqError):
                await self.look()
            await asyncio.sleep(self._pause)

    async def catch_up(self) -> None:
        """Make passes until one finds nothing to report. Raises: RaftqError in an outage."""
        while await self.look():  # noqa: ASYNC110 - another worker's claim ends without notice.
            await asyncio.sleep(_POLL_SECONDS)

    async def look(self) -> bool:
        """Make one pass, and return whether a dead letter was reported or is about to be.

        Raises: RaftqError in an outage.
        """
        async with self._lock:
            if not await self._reports.is_supported():
                self._pause = _UNSUPPORTED_SECONDS
                return False
            self._pause = _POLL_SECONDS
            has_work = False
            outage = None
            for queue in self._queues:
                try:
                    has_work |= await self._look_at(queue)
                except QueueNotFound:
                    continue
                except Exception as error:  # Rule 4.
                    if isinstance(error, RaftqError) and error.retriable:
                        outage = error
                    else:
                        self._pause = max(self._pause, _REFUSED_SECONDS)
                        self._warn(queue, error)
            if outage is not None:
                raise outage
            return has_work

    async def _look_at(self, queue: str) -> bool:
        has_work = False
        async with aclosing(self._reports.pages(queue)) as pages:
            async for page in pages:
                if page.is_pending:
                    has_work = True
                    continue
                reported = await self._report_page(page)
                has_work |= reported > 0
                left = len(page.letters) - reported
                self._pause = min(self._pause + left * _SECONDS_PER_LEFT, _POLL_SECONDS_MAX)
        return has_work

    async def _report_page(self, page: DeathPage) -> int:
        """Return how many of the page's dead letters are now reported."""
        reported: set[int] = set()

        async def report(index: int, letter: DeadLetter) -> None:
            try:
                if await self._report(letter):
                    reported.add(index)
            except Exception as error:  # Rule 3.
                self._warn(letter.queue, error)

        async def renew() -> None:
            while True:
                await asyncio.sleep(_RENEW_SECONDS)
                with suppress(RaftqError):
                    await self._reports.record(page, reported, keeps_claim=True)

        sends = (report(index, letter) for index, letter in enumerate(page.letters) if letter is not None)
        await race([partial(at_most, _SENDS_AT_ONCE, sends), renew])
        await self._reports.record(page, reported)
        return len(reported)

    def _warn(self, queue: str, error: Exception) -> None:
        if ambient.monotonic_seconds() >= self._warn_at:
            self._warn_at = ambient.monotonic_seconds() + _WARN_EVERY_SECONDS
            log.error("dead jobs of %r wait for their on_failure: %s", queue, escape(describe(error)))
