"""Reads the errors of a flow's failed jobs, with the reader's own grants.

Whoever may start a flow can read the stored error of every flow. So that error only names the failed members,
and a reader who may receive from their queues or the log of results gets their errors from there.
"""

import re
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from typing import Any, Final, Self

from raftq import DeadLetter, MessageStatus
from raftq.base.failures import without_given_up
from raftq.base.security.permissions import User
from raftq.base.text.display import start_of
from raftq.client.internal.message_walk import MessageWalker
from raftq.client.internal.requests import BaseClient
from raftq.client.internal.stored import read_stored
from raftq.errors import AccessDenied, RaftqError
from raftq.jobs.calls.flow_queues import holds_flows
from raftq.jobs.calls.format import call_id
from raftq.jobs.calls.ids import JobId
from raftq.jobs.calls.job_logs import ApplicationInfo
from raftq.jobs.calls.job_state import job_state
from raftq.jobs.calls.log_names import FLOWS_QUEUE, RESULTS_LOG
from raftq.jobs.calls.own_queues import OwnQueues
from raftq.jobs.calls.reading import call_in
from raftq.jobs.calls.records import read_records

NAMED_MAX: Final = 3
"""A flow's error names this many failed members."""

_ERROR_LENGTH_MAX: Final = 500
_NAMED_MEMBER: Final = re.compile(r" \(([^\s()]{1,200})\): [a-z ]{0,40}(?=; |\Z)")
"""Matches the text of a `FailedMember` without an error. One that was stored with its error is left as it is."""


class MemberErrors:
    """Reads the errors of one application's jobs. An error that cannot be read is left out."""

    def __init__(self, client: BaseClient[Any], application: ApplicationInfo) -> None:
        self._client = client
        self._application = application
        self._queues = OwnQueues(client, application)
        self._user: User | None = None

    @classmethod
    def of_flows(cls, client: BaseClient[Any], flows_queue: str) -> Self:
        return cls(client, ApplicationInfo(flows_queue.removesuffix(FLOWS_QUEUE)))

    async def added_to(self, flow_error: str) -> str:
        """Return a flow's stored error, with the error of each member that it names."""
        text, start = "", 0
        for named in islice(_NAMED_MEMBER.finditer(flow_error), NAMED_MAX):
            error = await self.error_of(named[1])
            text += flow_error[start : named.end()] + (f": {error}" if error else "")
            start = named.end()
        return text + flow_error[start:]

    async def added_to_letter(self, letter: DeadLetter) -> DeadLetter:
        """Return a dead letter. If it is a flow, its error gets those of its members."""
        if not holds_flows(letter.queue):
            return letter
        return replace(letter, error=await self.added_to(letter.error))

    async def error_of(self, text: str) -> str:
        """Return the error of the job with this id, or ""."""
        try:
            job = JobId.parse(text)
            # The grants are checked first, because a refused request would fill the audit trail.
            self._user = user = self._user or await self._client.whoami()
        except RaftqError:
            return ""
        status = MessageStatus("unknown")
        with suppress(RaftqError):
            if user.may("receive", job.queue) and await self._queues.has(job.queue):
                status = await self._status_of(job)
        error = without_given_up(status.error)
        log = self._application.prefix + RESULTS_LOG
        if user.may("receive", log):
            with suppress(RaftqError):
                error = await self._recorded_error(log, job, status) or error
        return start_of(error, _ERROR_LENGTH_MAX)

    async def _status_of(self, job: JobId) -> MessageStatus:
        """Return the status at the job's position, unless that is seen to be another job's."""
        messages = await MessageWalker.open(self._client, job.queue)
        if job.partition >= messages.partitions or not await self._may_be_stored(job, messages):
            return MessageStatus("unknown")
        detail = await messages.detail_at(job.partition, job.offset)
        return MessageStatus("unknown", detail.reason, detail.error, detail.delivery_count)

    async def _may_be_stored(self, job: JobId, messages: MessageWalker) -> bool:
        queue, partition, offset, token = job
        try:
            stored = await read_stored(self._client, queue, partition=partition, offset=offset)
            held = stored or await messages.dead_at(partition, offset)
        except AccessDenied:  # The reader lacks the queue's key.
            held = None
        if held is None:
            return self._queues.surely_has(queue)
        call = call_in(held.message.body)
        return call is not None and call.flow is not None and call_id(call, held.message) == token

    async def _recorded_error(self, log: str, job: JobId, status: MessageStatus) -> str:
        """Return the error in the application's own log of results, unless a later attempt has failed."""
        records = await read_records(self._client, log, token=job.token, call_id=job.token)
        death = MessageStatus("dead", delivery_count=status.delivery_count if status.error else 0)
        record = job_state(death, [each for each in records if each.id == str(job)]).record
        return "" if record is None else record.error
