"""Makes retrying and scheduled jobs ready, for `raftq job run` and the dashboard."""

from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from raftq import AsyncClient
from raftq.base.call_errors import after_effect
from raftq.client.internal.message_walk import MessageWalker
from raftq.client.internal.waking import MessageWaker, WakeOutcome
from raftq.errors import AccessDenied
from raftq.jobs.calls.finding import JobDetails
from raftq.jobs.calls.job_state import PARKED_REASON
from raftq.jobs.calls.job_summary import WAITING, SeenJob
from raftq.jobs.calls.scan import JobScan, ScanLeg

GIVEN_UP: Final = "given_up"
REFUSALS: Final = {
    "parked": PARKED_REASON,
    GIVEN_UP: "it expires before its next attempt, and its on_failure is enqueued",
}
"""The states in which a delayed job cannot run now, each with the reason."""

_JOB_STATES: Final = {"in_flight": "running", "delayed": "retrying", "settled": "succeeded", "released": "unknown"}
"""The states that have another name for a job than for its message."""


@dataclass(slots=True)
class RunNow:
    """Makes some waiting jobs ready, and records the outcomes so far. Its methods raise `RaftqError`."""

    client: AsyncClient
    dry_run: bool = False
    by_task: Counter[str] = field(default_factory=Counter)
    """The jobs that it has made ready."""
    skipped: dict[str, str] = field(default_factory=dict)
    """The state of each job that it has left as it was, by id."""
    waiting_for_key: list[str] = field(default_factory=list)
    """The ids of the jobs that still wait for an earlier job of their key."""
    seen_tasks: set[str] = field(default_factory=set)
    """The tasks of all the jobs that were examined, selected or not."""
    _wakers: dict[str, MessageWaker] = field(default_factory=dict)

    @property
    def changed(self) -> int:
        return self.by_task.total()

    @property
    def paused_queues(self) -> list[str]:
        return [queue for queue, waker in self._wakers.items() if waker.is_paused]

    async def run_named(self, named: Sequence[JobDetails]) -> None:
        """Wake these jobs. If one of their queues refuses, none is changed."""
        by_queue: dict[str, dict[str, SeenJob]] = defaultdict(dict)
        for job in named:
            if job.seen is not None and job.seen.state in WAITING:
                by_queue[job.seen.place.queue][job.id] = job.seen
            else:
                self.skipped[job.id] = job.state
        for queue in by_queue:
            await self._open(queue)
        for queue, jobs in by_queue.items():
            await self._wake(queue, list(jobs.values()))

    async def run_retrying(self, queue: str, task: str | None, on_progress: Callable[[], None] = lambda: None) -> None:
        """Wake each job of a queue, or of one of its tasks, that waits for a retry.

        It ends at the offsets at which the queue ended when it began, or new failures could keep it running.
        """
        await self._open(queue)
        scan = JobScan(self.client)
        partitions = (await self.client.describe_queue(queue)).partitions
        messages = await MessageWalker.open(self.client, queue)
        unreadable = 0
        for row in partitions[: messages.partitions]:
            leg = ScanLeg(messages, row.partition, ("retrying",), "delayed", range(row.next_offset))
            async for found in scan.walk(leg):
                unreadable += found.unreadable
                self.seen_tasks.update(job.call.task for job in found.jobs)
                if chosen := [job for job in found.jobs if task in {None, job.call.task}]:
                    await self._wake(queue, chosen)
                    on_progress()
        if unreadable:
            with after_effect(has_effect=self.changed > 0 and not self.dry_run):
                raise AccessDenied(
                    f"{unreadable} of the messages cannot be decrypted or decoded, and were left as they are; "
                    "give the queue's key with encryption_keys"
                )

    async def _open(self, queue: str) -> None:
        self._wakers[queue] = MessageWaker(self.client, queue, dry_run=self.dry_run)
        await self._wakers[queue].check()

    async def _wake(self, queue: str, jobs: list[SeenJob]) -> None:
        self.skipped |= {str(job.id): GIVEN_UP for job in jobs if job.is_given_up}
        jobs = [job for job in jobs if not job.is_given_up]
        if not jobs:
            return
        outcomes = await self._wakers[queue].wake([job.held.receipt for job in jobs])
        for job, outcome in zip(jobs, outcomes, strict=True):
            self._note(job, outcome)

    def _note(self, job: SeenJob, outcome: WakeOutcome) -> None:
        if outcome.is_woken:
            self.by_task[job.call.task] += 1
        else:
            self.skipped[str(job.id)] = _JOB_STATES.get(outcome.state, outcome.state)
        if outcome.waits_for_key:
            self.waiting_for_key.append(str(job.id))
