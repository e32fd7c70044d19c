"""Finds the copy that a retry from a dead-letter queue has sent of a job, so that the job's handle can follow it.

No index leads to a copy. Its header names the first job, so the job's queue is searched for that.
"""

from collections.abc import AsyncGenerator
from typing import Any, Final

from raftq.base.endings import REPEATED
from raftq.base.reserved_names import FIRST_JOB_HEADER
from raftq.client.internal.message_walk import MessageStateRange, MessageWalker, WalkedMessage, WalkStep
from raftq.client.internal.messages import BaseMessage
from raftq.client.internal.requests import BaseClient
from raftq.client.internal.results import UNFINISHED
from raftq.jobs.calls.format import call_id_at
from raftq.jobs.calls.ids import JobId
from raftq.jobs.calls.job_logs import JobRef
from raftq.jobs.calls.progress import first_job
from raftq.jobs.calls.reading import call_in
from raftq.jobs.calls.seen import MessageLocation

_NEWEST_MAX: Final = 20_000
"""A copy that waits for its first delivery, or has finished, is looked for among this many messages."""


class CopySearch:
    """Looks for the copies of one job. `first` is its own first job, if it is a copy itself."""

    def __init__(self, client: BaseClient[Any], job_id: JobId, first: JobRef | None) -> None:
        self._client = client
        self._job_id = job_id
        self._first = first
        self._searched_to: dict[int, int] = {}
        """By partition. A caller that polls a dead job then reads only the new messages."""
        self._copies: dict[tuple[int, int], WalkedMessage] = {}

    async def latest(self, *, searches_backlog: bool) -> WalkedMessage | None:
        """Return the copy that has succeeded, or else the newest, with unfinished ones first. Raises: RaftqError."""
        messages = await MessageWalker.open(self._client, self._job_id.queue, only=_is_copy)
        for partition in range(messages.partitions):
            async for step in self._candidates(messages, partition, searches_backlog=searches_backlog):
                own = (each for each in step.found if self._is_own(each.message))
                self._copies |= {(partition, each.message.offset): each for each in own}
        copies = [each._replace(detail=await messages.detail_at(*at)) for at, each in list(self._copies.items())]
        # Two retries at once send two copies, and the queue may drop one as a duplicate.
        copies = [each for each in copies if each.detail.reason != REPEATED and not each.is_for_others]
        return max(copies, key=_rank, default=None)

    async def _candidates(
        self, messages: MessageWalker, partition: int, *, searches_backlog: bool
    ) -> AsyncGenerator[WalkStep]:
        newest = await messages.retained(partition, newest=_NEWEST_MAX // messages.partitions)
        start = max(newest.start, self._searched_to.get(partition, 0))
        if partition == self._job_id.partition:
            start = max(start, self._job_id.offset + 1)
        older = range(newest.start)
        for tried in (None,) if searches_backlog else ("in_flight", "delayed", "dead"):
            if older:
                async for step in messages.walk(partition, older, tried=tried, keeps=lambda _: True):
                    yield step
        if start < newest.stop:
            async for step in messages.read(partition, [MessageStateRange(start, newest.stop, "unknown")]):
                yield step
        self._searched_to[partition] = newest.stop

    def _is_own(self, message: BaseMessage) -> bool:
        first, call = first_job(message), call_in(message.body)
        own_place = MessageLocation(*self._job_id[:3])
        if first is None or call is None or (message.partition, message.offset) == own_place[1:]:
            return False
        if self._first is not None:
            return first == self._first
        token = call_id_at(call, first.place, first.sent_at)
        return JobId.at(call, token, **first.place._asdict()) == self._job_id


def _is_copy(message: BaseMessage) -> bool:
    return FIRST_JOB_HEADER in message.headers


def _rank(copy: WalkedMessage) -> tuple[bool, bool, int, int]:
    message, state = copy.message, copy.detail.state
    return state == "acked", state in UNFINISHED, message.source.log_time_us(message.offset), message.offset
