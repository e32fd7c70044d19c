"""Counts the jobs of each task within a time limit, for the tools' overview of tasks.

The count also records what it has left out. Failing jobs are counted first. Each state has its own limit of
messages, so a million dead jobs hide no retries.

The work is split into legs: a leg (`scan.ScanLeg`) is one pass over one partition for some states.
"""

import asyncio
import re
from collections import Counter
from collections.abc import Collection, Coroutine, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from typing import Any, Final

from raftq import QueueStats
from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.base.task_groups import together
from raftq.client.internal.message_walk import MessageWalker
from raftq.errors import RaftqError
from raftq.jobs.calls.job_queues import lacks_worker, may_have_successes, may_hold_messages
from raftq.jobs.calls.records import AckedJob
from raftq.jobs.calls.scan import FOREIGN_MAX, JobScan, ScanLeg, legs_of
from raftq.jobs.calls.seen import STATES, SeenJob
from raftq.jobs.calls.successes import SuccessSearch

MESSAGES_MAX: Final = 20_000
"""The most messages that are examined for each queue and message state."""
_QUEUES_MAX: Final = 200
_FAILING_SECONDS: Final = 3.0
_BACKLOG_SECONDS: Final = 1.5
_SUCCESSES_MAX: Final = 1_000
"""The count of a task ends after this many, which leaves time to find the rare tasks."""
_FINISHED_FOREIGN_MAX: Final = 500
"""A queue's search for successes ends after this many messages if none is a job.

This is lower than `FOREIGN_MAX`, the same limit for unfinished ones, because every queue in use has some."""
_REQUESTS_MAX: Final = 8
_WALKS_MAX: Final = 12
"""This bounds memory: each walk keeps a page of states while it waits to send a request."""
_VARYING: Final = re.compile(r"\b[0-9a-f-]{8,}\b|\d+")
"""Errors that differ only in ids and numbers count as one."""


@dataclass(slots=True)
class CommonError:
    """A group of errors that differ only in ids and numbers, with one example."""

    example: str
    count: int = 0
    varies: bool = False


@dataclass(slots=True)
class TaskCount:
    """The jobs with one `SeenJob.name` in one queue, by state."""

    queue: str
    task: str
    states: Counter[str] = field(default_factory=Counter)
    errors: dict[str, CommonError] = field(default_factory=dict)
    may_have_more_successes: bool = False

    @property
    def failing(self) -> int:
        return self.states["retrying"] + self.states["dead"]

    def commonest_errors(self, count: int) -> list[CommonError]:
        return sorted(self.errors.values(), key=lambda error: -error.count)[:count]

    def add(self, job: SeenJob) -> None:
        state = job.state
        self.states[state] += 1
        if state in {"retrying", "dead"}:
            text = job.detail.error or job.cause or "no error was reported"
            error = self.errors.setdefault(_VARYING.sub("", text), CommonError(text))
            error.count += 1
            error.varies |= text != error.example


@dataclass(slots=True)
class QueueCoverage:
    """Records how much of a queue has been counted.

    `open_legs` are the unfinished passes. It is None until the queue has been found.
    """

    stats: QueueStats
    open_legs: list[ScanLeg] | None = None
    examined: Counter[str | None] = field(default_factory=Counter)
    unreadable: int = 0
    has_jobs: bool = False

    @property
    def is_complete(self) -> bool:
        return self.open_legs == [] and not self.unreadable

    @property
    def uncounted(self) -> int:
        """The number of messages that were left out. It is an estimate, because the queue changes meanwhile."""
        counts = self.stats.subscriptions.get(DEFAULT_SUBSCRIPTION)
        unfinished = counts.depth + counts.dead if counts else 0
        return max(unfinished - self.examined.total(), 0) + self.unreadable

    def lacks(self, state: str) -> bool:
        """Return whether the count of jobs in this state may be too low."""
        if self.open_legs is None or self.unreadable or self.stats.unavailable_partitions:
            return True
        counts = self.stats.subscriptions[DEFAULT_SUBSCRIPTION]
        scheduled = counts.delayed - self.examined["delayed"]
        if (state == "ready" and not counts.ready) or (state == "scheduled" and not scheduled):
            return False
        return any(state in leg.states for leg in self.open_legs)


class JobCensus:
    """Counts the jobs of some queues once. `take` fills `tasks` and `coverage`."""

    def __init__(self, scan: JobScan, queues: Collection[QueueStats]) -> None:
        self.tasks: dict[tuple[str, str], TaskCount] = {}
        in_use = sorted(filter(may_hold_messages, queues), key=_trouble, reverse=True)
        self.coverage = {stats.name: QueueCoverage(stats) for stats in in_use}
        self.successes = {
            stats.name: SuccessSearch(scan, stats.name, reads_records=False)
            for stats in sorted(queues, key=_search_order)
            if may_have_successes(stats)
        }
        self.unconfirmed: dict[AckedJob, TaskCount] = {}
        """The acknowledged jobs that count as successes although their records have not been read."""
        self._scan = scan
        self._request_slots = asyncio.Semaphore(_REQUESTS_MAX)
        self._walks = asyncio.Semaphore(_WALKS_MAX)

    async def take(self) -> None:
        queues = list(self.coverage.values())[:_QUEUES_MAX]
        await _within(_FAILING_SECONDS, [self._count_failing(queue) for queue in queues])
        backlogs = [
            self._count(queue, leg) for queue in queues for leg in queue.open_legs or () if not _is_urgent(queue, leg)
        ]
        await _within(_BACKLOG_SECONDS, backlogs)

    async def count_successes(self, messages_max: int, seconds: float) -> None:
        """Add the successes among about this many of each queue's newest finished messages.

        Finding the acknowledged jobs and reading their records take at most `seconds` each.
        """
        with_jobs = {queue for queue, _ in self.tasks}
        searches = sorted(self.successes.values(), key=lambda each: each.queue not in with_jobs)
        await _within(seconds, [self._count_finished(each, messages_max) for each in searches[:_QUEUES_MAX]])
        await _within(seconds, [self._confirm_successes()])

    async def _confirm_successes(self) -> None:
        """Correct the counts by the jobs' records. Rare tasks come first, because one error changes them most."""
        jobs = sorted(self.unconfirmed, key=lambda job: self.unconfirmed[job].states["succeeded"])
        with suppress(RaftqError):
            async for job, state in self._scan.results.states_of(jobs):
                if state != "succeeded":
                    self._uncount(self.unconfirmed[job])
                del self.unconfirmed[job]

    def _uncount(self, count: TaskCount) -> None:
        count.states["succeeded"] -= 1
        if not count.states.total():
            del self.tasks[count.queue, count.task]

    async def _count_finished(self, search: SuccessSearch, messages_max: int) -> None:
        with suppress(RaftqError):
            async with aclosing(search.steps()) as steps:
                while search.examined < (messages_max if search.seen_tasks else _FINISHED_FOREIGN_MAX):
                    async with self._request_slots:
                        jobs = await anext(steps, None)
                    if jobs is None:
                        return
                    while jobs:  # Free the messages before waiting to send the next request.
                        acked = AckedJob.of(jobs[-1])
                        count = self.unconfirmed[acked] = self._add(jobs.pop())
                        if count.states["succeeded"] > _SUCCESSES_MAX and not search.is_complete:
                            search.unwanted_tasks.add(count.task)
                            count.may_have_more_successes = True

    async def _count_failing(self, queue: QueueCoverage) -> None:
        with suppress(RaftqError):
            async with self._request_slots:
                messages = await MessageWalker.open(self._scan.client, queue.stats.name)
            queue.open_legs = legs_of(messages, STATES)
        urgent = [leg for leg in queue.open_legs or () if _is_urgent(queue, leg)]
        await together(self._count(queue, leg) for leg in urgent)

    async def _count(self, queue: QueueCoverage, leg: ScanLeg) -> None:
        """Count the jobs of one leg. A leg that fails or is cut short stays in `open_legs`."""
        assert queue.open_legs is not None
        # Requests that wait for a missing leader must not use up the request slots of other queues.
        request_slots = asyncio.Semaphore() if queue.stats.unavailable_partitions else self._request_slots
        walks = asyncio.Semaphore() if queue.stats.unavailable_partitions else self._walks
        with suppress(RaftqError):
            async with walks, aclosing(self._scan.walk(leg)) as steps:
                while True:
                    async with request_slots:
                        limit = MESSAGES_MAX if queue.has_jobs or leg.tried else FOREIGN_MAX
                        if queue.examined[leg.tried] > limit:
                            return
                        found = await anext(steps, None)
                    if found is None:
                        queue.open_legs.remove(leg)
                        return
                    queue.examined[leg.tried] += found.examined + found.unreadable
                    queue.unreadable += found.unreadable
                    queue.has_jobs |= bool(found.jobs)
                    found.jobs.reverse()
                    while found.jobs:  # Free the messages before waiting to send the next request.
                        self._add(found.jobs.pop())

    def _add(self, job: SeenJob) -> TaskCount:
        key = job.place.queue, job.name
        if key not in self.tasks:
            self.tasks[key] = TaskCount(*key)
        self.tasks[key].add(job)
        return self.tasks[key]


def _trouble(stats: QueueStats) -> int:
    own = sum(counts.dead + counts.delayed for counts in stats.subscriptions.values())
    return own + (stats.depth if stats.dead_letter_sources else 0)


def _search_order(stats: QueueStats) -> tuple[int, bool]:
    """Return a sort key that puts queues with workers first, because the time may not suffice for all."""
    return stats.unavailable_partitions, lacks_worker(stats)


def _is_urgent(queue: QueueCoverage, leg: ScanLeg) -> bool:
    return leg.tried is not None or bool(queue.stats.dead_letter_sources)


async def _within(seconds: float, work: Sequence[Coroutine[Any, Any, None]]) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await together(work)
