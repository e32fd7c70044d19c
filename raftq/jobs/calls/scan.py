"""Iterates over the jobs of a queue and of its dead-letter queue, without delivering any.

The tools' lists, counts, searches and bulk changes all use this scan. It decodes the messages that
`raftq.client.internal.message_walk` reads. A scan consists of *legs*: each is one pass over one partition, for the jobs
in some states. Failing jobs get legs of their own, so that a backlog does not delay finding them.
"""

import math
from collections.abc import AsyncGenerator, Collection, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raftq import AsyncClient, QueueStats
from raftq.base.endings import FILTERED
from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.base.limits import OFFSET_MAX
from raftq.client.internal.message_copies import detach
from raftq.client.internal.message_walk import MessageStateRange, MessageWalker, WalkedMessage, WalkStep
from raftq.errors import AccessDenied, InvalidArgument, InvalidQueueName, QueueNotFound
from raftq.jobs.calls.job_messages import begins_like_call, call_in
from raftq.jobs.calls.job_state import state_of
from raftq.jobs.calls.job_summary import MessageLocation, SeenJob, died_as_job, forwarded, in_own_queue, origin_of
from raftq.jobs.calls.log_names import holds_flows, is_application_log
from raftq.jobs.calls.result_records import MemberErrors, ResultLogs

FOREIGN_MAX: Final = 2_000
"""Unless it is named, a queue that begins with this many messages that are not jobs is taken to have none."""
_TRIED: Final = {"dead": ("dead",), "retrying": ("delayed", "ready"), "running": ("in_flight",)}
"""The job states that a leader can list without walking the backlog, each with its message states."""


class ScanLeg(NamedTuple):
    """One pass over one partition, for the jobs in `states`.

    With a message state in `tried`, the leader lists only dead or delivered messages in it, and skips the backlog.
    """

    messages: MessageWalker
    partition: int
    states: Collection[str]
    tried: str | None = None
    offsets: range = range(OFFSET_MAX)


class ScanStep(NamedTuple):
    """The jobs that one request has found. `examined` also counts other messages. The leg continues at `stop`."""

    jobs: list[SeenJob]
    examined: int
    unreadable: int
    stop: int


class JobSelection(NamedTuple):
    """Selects jobs of a queue, including those in its dead-letter queue. A `task` of None means all.

    The `name` of some flows selects them in place of their task.
    """

    queue: str
    task: str | None
    states: Collection[str]

    def has(self, job: SeenJob) -> bool:
        is_of_queue = self.queue in {job.place.queue, job.dead_letter_queue}
        is_of_task = self.task in {None, job.call.task} or self.task == job.name
        return is_of_queue and is_of_task and job.state in self.states


class ListingCursor(NamedTuple):
    """Where a listing continues: the index of a leg, and an offset in its partition."""

    leg: int = 0
    offset: int = 0


@dataclass(slots=True)
class JobListing:
    """A list of jobs, which grows while it is read. `next` is None once it is complete."""

    next: ListingCursor | None = field(default_factory=ListingCursor)
    jobs: list[SeenJob] = field(default_factory=list)
    examined: int = 0
    unreadable: int = 0
    seen_tasks: set[str] = field(default_factory=set)
    """The tasks of all the jobs that were examined, selected or not."""
    body_bytes: int = 0
    max_bytes: int | None = None
    """The list ends early once its jobs take this much memory."""
    foreign_max: float = math.inf
    """The list also ends after this many messages, if none of them is a job."""

    def is_full(self, limit: int | None) -> bool:
        is_large = self.max_bytes is not None and self.body_bytes >= self.max_bytes
        return is_large or len(self.jobs) == limit

    def start_next_page(self) -> None:
        """Forget the jobs, so that `JobScan.fill` has room to continue."""
        self.jobs = []
        self.body_bytes = 0


def legs_of(messages: MessageWalker, states: Collection[str]) -> list[ScanLeg]:
    """Return the legs that find a queue's own messages in these states, the failing ones first."""
    partitions = range(messages.partitions)
    legs = [
        ScanLeg(messages, partition, (state,), tried)
        for state, message_states in _TRIED.items()
        if state in states
        for tried in message_states
        for partition in partitions
    ]
    if backlog := [state for state in states if state not in _TRIED]:
        legs += [ScanLeg(messages, partition, backlog) for partition in partitions]
    return legs


class JobScan:
    """Reads jobs for one command or page, with the client's permissions and keys. It raises `RaftqError`."""

    def __init__(self, client: AsyncClient, *, accepts_stale: bool = False) -> None:
        self.client = client
        self.results = ResultLogs(client, accepts_stale=accepts_stale)
        self.denied: list[str] = []
        """The dead-letter queues that were left out, because the user may not receive from them."""
        self._targets: dict[str, str | None] = {}
        self._member_errors: dict[str, MemberErrors] = {}

    async def legs(
        self, queue: str, states: Collection[str], *, stats: QueueStats | None = None, unordered_max: int = 0
    ) -> list[ScanLeg]:
        """Return the legs that find all of a queue's jobs in these states. Its `stats` save a request.

        A queue with at most `unordered_max` messages has no backlog to skip, so one pass finds them all.
        """
        own = await MessageWalker.open(self.client, queue)
        if stats is None:
            [stats] = await self.client.queue_stats(queue)
        self._targets[queue] = stats.dead_letter_queue
        legs = []
        if "dead" in states:
            legs = await self.forwarded_legs(queue)
            if stats.dead_letter_sources:  # Its ready messages are the dead jobs of others.
                states = {*states, "ready"}
        counts = stats.subscriptions.get(DEFAULT_SUBSCRIPTION)
        if counts and 0 < counts.depth + counts.dead <= unordered_max:
            return legs + [ScanLeg(own, partition, states) for partition in range(own.partitions)]
        return legs + legs_of(own, states)

    async def forwarded_legs(self, queue: str) -> list[ScanLeg]:
        """Return the legs through the queue's dead-letter queue, if it has one."""
        target = await self._target_of(queue)
        if target is None:
            return []
        try:
            messages = await MessageWalker.open(self.client, target)
            await messages.detail_at(0, 0)  # This checks the right to receive.
        except QueueNotFound, InvalidArgument:  # It may have no default subscription.
            return []
        except AccessDenied:
            self.denied.append(target)
            return []
        return legs_of(messages, ("ready",))

    async def walk(self, leg: ScanLeg) -> AsyncGenerator[ScanStep]:
        def keeps(detail: MessageStateRange) -> bool:
            return state_of(detail) in leg.states

        steps = leg.messages.walk(leg.partition, leg.offsets, tried=leg.tried, keeps=keeps)
        async for step in steps:
            yield await self._take_jobs(step)

    async def _take_jobs(self, step: WalkStep) -> ScanStep:
        """Return the jobs among the messages, and empty the step, so that a waiting walk keeps none."""
        jobs = []
        malformed = 0
        for held in step.found:
            if job := await self.job_in(held):
                jobs.append(job)
            elif begins_like_call(held.message.body) and call_in(held.message.body) is None:
                malformed += 1
        examined = len(step.found)
        step.found.clear()
        return ScanStep(jobs, examined, step.unreadable + malformed, step.stop)

    async def job_in(self, held: WalkedMessage) -> SeenJob | None:
        """Return the job in a message, or None if it has none. A dead letter appears as a job of its source."""
        call = call_in(held.message.body)
        if call is None or is_application_log(held.message.queue):  # A result looks like a call.
            return None
        origin = origin_of(held.message)
        is_dead_letter = origin is not None and state_of(held.detail) == "ready"
        if origin and is_dead_letter and await self._target_of(origin.queue) == held.message.queue:
            return forwarded(call, held, origin) if died_as_job(held.message) else None
        if held.detail.state == "acked":
            held = held._replace(detail=await self._meaning_of_ack(held, origin))
        return in_own_queue(call, held)

    async def _meaning_of_ack(self, held: WalkedMessage, origin: MessageLocation | None) -> MessageStateRange:
        """Return the state to show for an acknowledged message.

        Two kinds are acknowledged without running, and must not count as successes: a dead letter that was
        returned to another subscription, and one that a redrive has moved out of its dead-letter queue.
        """
        if held.is_for_others:
            return held.detail._replace(state="discarded", reason=FILTERED)
        if origin and await self._target_of(origin.queue) == held.message.queue:
            return held.detail._replace(state="unknown")
        return held.detail

    async def fill(
        self, listing: JobListing, legs: Sequence[ScanLeg], selection: JobSelection, limit: int | None
    ) -> None:
        """Add jobs from `listing.next` on, up to `limit`. The listing stays valid if this is cancelled."""
        listed = set()  # A job that changes its state can be in two legs.
        while listing.next is not None and listing.next.leg < len(legs):
            number, offset = listing.next
            async for found in self.walk(legs[number]._replace(offsets=range(offset, OFFSET_MAX))):
                listing.examined += found.examined
                listing.unreadable += found.unreadable
                listing.seen_tasks.update(job.call.task for job in found.jobs)
                for job in filter(selection.has, found.jobs):
                    if listing.is_full(limit):
                        listing.next = ListingCursor(number, job.held.message.offset)
                        return
                    if job.id not in listed:
                        listed.add(job.id)
                        detach(job.held.message)
                        listing.jobs.append(await self._with_member_errors(job))
                        listing.body_bytes += job.kept_bytes
                listing.next = ListingCursor(number, found.stop)
                if not listing.seen_tasks and listing.examined + listing.unreadable > listing.foreign_max:
                    return
            listing.next = ListingCursor(number + 1)
        listing.next = None

    async def _with_member_errors(self, job: SeenJob) -> SeenJob:
        """Add to a flow's error those of its failed jobs, as far as the user may read them."""
        queue = job.place.queue
        if not holds_flows(queue):
            return job
        errors = self._member_errors.setdefault(queue, MemberErrors.of_flows(self.client, queue))
        error = await errors.added_to(job.detail.error)
        return job._replace(detail=job.detail._replace(error=error))

    async def _target_of(self, queue: str) -> str | None:
        """Return the name of the queue's dead-letter queue, or None."""
        if queue not in self._targets:
            try:
                summary = await self.client.get_queue(queue)
                self._targets[queue] = summary.config.get("dead_letter_queue") or None
            except AccessDenied, InvalidQueueName, QueueNotFound:
                self._targets[queue] = None
        return self._targets[queue]
