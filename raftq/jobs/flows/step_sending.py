"""Enqueues the calls of a flow's step exactly once, even if the worker crashes in the middle.

The worker records its intent in the flow's journal, sends the calls with dedup ids, and then records their receipts.
`raftq.jobs.calls.flows.flow_journal` has the rules for a resend.

Rules:
1. A plan reaches only the queues that the worker's application declares. Whoever may store a plan
   could otherwise use the worker's grants on any queue.
2. A worker confirms that it still has the flow before each send. A worker that was paused for longer than
   the dedup window would otherwise repeat what its successor has sent.
3. A queue with a size limit gets a step in parts that fit. A send that waits for space holds up an abort
   and a stopping worker, and leaves its calls in doubt. A full queue does not hold back the others' parts.
4. The real queues decide which results are secret, and so are encrypted in a plain journal or result log. A plan lists
   the encrypted queues that its sender knew, but a queue may be created after the flow was stored.
"""

import asyncio
import hashlib
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import accumulate
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from raftq import QueueSummary, Receipt
from raftq.base.env import ambient
from raftq.base.limits import SECOND
from raftq.base.task_groups import together
from raftq.client import tracing
from raftq.client.internal.control_requests import BaseClient, ControlRequests
from raftq.client.internal.own_sends import BATCH_SHARE
from raftq.errors import (
    AccessDenied,
    InvalidArgument,
    InvalidQueueName,
    MessageTooLarge,
    QueueFull,
    QueueNotFound,
    RaftqError,
)
from raftq.jobs.calls.flows.flow_journal import FlowJournal, Intent, MemberReceipts, Sent, now, seconds_to_resend
from raftq.jobs.calls.flows.flow_plan import FlowPlan, PlannedCall
from raftq.jobs.calls.flows.members import FlowMember, by_queue, members_of
from raftq.jobs.calls.format import FLOW_TASK, InFlow
from raftq.jobs.calls.log_setup import check_key
from raftq.jobs.calls.result_records import MemberErrors
from raftq.jobs.core.app_settings import Settings
from raftq.jobs.core.log_access import CachedPermission
from raftq.jobs.core.task_queues import REFRESH_SECONDS, OutgoingCall, TaskQueues, takes_delays
from raftq.jobs.definitions import TaskRegistry
from raftq.jobs.flows.flow import lacks_window, outgoing_of
from raftq.jobs.flows.flow_deliveries import FlowLease
from raftq.jobs.on_failure import Failure, call_bytes_max, with_failure
from raftq.jobs.outcomes import JobOutcome
from raftq.worker.worker_log import describe

_CALLS_AT_ONCE: Final = 2_500
"""Preparing more would hold up the worker's client for tens of milliseconds."""

_ABORTED_DELAY_SECONDS: Final = 3_600.0
"""An aborted flow resends only to learn where its calls are. A call that is stored anew must not start."""

_IN_DOUBT: Final = (
    "its calls may have been sent before a crash, and their queue would no longer drop duplicates. "
    "A retry sends those without a stored success again"
)
_JOURNAL_LOST: Final = (
    "the journal was deleted or replaced, so the flow's calls may have been sent, and their queues "
    "would no longer drop duplicates. A retry sends those without a stored success again"
)


class _SeenQueue(NamedTuple):
    is_encrypted: bool
    seen_at: float


class ExposureCheck:
    """Looks up the encryption of the queues of a flow's jobs. Its methods raise `RaftqError`."""

    def __init__(self, client: BaseClient[Any], settings: Settings) -> None:
        self._client = client
        self._settings = settings
        self._grants: dict[str, CachedPermission] = {}
        self._seen: dict[str, _SeenQueue] = {}

    async def secret_of(self, plan: FlowPlan, member: int, outcome: JobOutcome) -> str | None:
        """Return the encrypted queue whose data the member's outcome has, or None if it is not secret."""
        name = plan.calls[member].queue
        is_secret = name in plan.encrypted_queues or await self._is_encrypted(name, outcome)
        return self._settings.queue_prefix + name if is_secret else None

    async def may_send(self, name: str) -> bool:
        """Return whether this worker may send to the queue, and so see its options."""
        grant = CachedPermission(self._client, "send", self._settings.queue(name))
        return await self._grants.setdefault(name, grant).is_given()

    async def _is_encrypted(self, name: str, outcome: JobOutcome) -> bool:
        """Ask the queue if it can be seen. An outcome also says yes where its worker was in doubt."""
        seen = self._seen.get(name)
        if seen is not None and ambient.monotonic_seconds() - seen.seen_at < REFRESH_SECONDS:
            return seen.is_encrypted
        if await self.may_send(name):
            with suppress(QueueNotFound):
                queue = await self._client.get_queue(self._settings.queue(name))
                self._seen[name] = _SeenQueue(bool(queue.config.get("encrypted")), ambient.monotonic_seconds())
                return self._seen[name].is_encrypted
        return bool(outcome.is_encrypted)


class CannotSend(Exception):
    """No worker can send the calls."""


class InDoubt(CannotSend):
    """The calls may be in their queues, and it is too late for a resend."""


class Unsent(Exception):
    """Some calls are not stored, because of `error`. `full_queues` are at their `max_messages`."""

    def __init__(self, error: RaftqError, *, full_queues: Sequence[str] = ()) -> None:
        super().__init__(describe(error))
        self.error = error
        self.full_queues = full_queues


class SentPart(NamedTuple):
    """The queues of one part of a step, by their names in the cluster."""

    queues: Sequence[str] = ()
    """Those that have got calls."""
    full_queues: Sequence[str] = ()
    """Those that only their `max_messages` has kept from getting more."""


class TargetQueues:
    """Checks the queues to which a worker sends the calls of flows: grants, dedup window, key and capacity."""

    def __init__(self, client: BaseClient[Any], queues: TaskQueues, tasks: TaskRegistry) -> None:
        self.queues = queues
        self.exposure = ExposureCheck(client, queues.settings)
        self._client = client
        self.tasks = tasks
        self._stored: dict[str, int] = {}
        """How many messages each queue with a limit had ever stored at its last check, with the part sent then."""

    async def check(self, names: Iterable[str], plan: FlowPlan) -> dict[str, QueueSummary]:
        """Return these queues as they are now, if the worker can send to them. Raises: CannotSend, Unsent."""
        try:
            return {name: await self._check(name, plan) for name in dict.fromkeys(names)}
        except RaftqError as error:
            raise send_error(error) from error

    async def require_grant(self, name: str) -> None:
        """Check the permission to send to a queue, which also shows its jobs' statuses. Raises: RaftqError."""
        if not await self.exposure.may_send(name):
            in_cluster = self.queues.settings.queue(name)
            raise AccessDenied(f"this worker lacks the permission send on {in_cluster!r}")

    async def require_grants(self, members: Iterable[FlowMember]) -> None:
        """Check before asking for members, as refused requests would fill the audit trail. Raises: RaftqError."""
        for name in dict.fromkeys(member.planned.queue for member in members):
            await self.require_grant(name)

    def require_declared(self, name: str) -> None:
        """Refuse a queue that the worker's application does not declare (rule 1). Raises: AccessDenied."""
        if name not in self.tasks.declared_queues():
            raise AccessDenied(
                f"the queue {name[:80]!r} is not declared in this worker; import its tasks, or name "
                "it in Jobs(queues=...)"
            )

    async def _check(self, name: str, plan: FlowPlan) -> QueueSummary:
        self.require_declared(name)
        await self.require_grant(name)
        if self.queues.is_stale(name) or name in plan.encrypted_queues:
            self.queues.forget(name)
        queue = await self.queues.summary(name)
        if not queue.config.get("dedup_window_us"):
            self.queues.forget(name)  # An operator may give it one.
            raise CannotSend(lacks_window(queue.name))
        if name in plan.encrypted_queues and not queue.config.get("encrypted"):
            raise CannotSend(f"the queue {queue.name!r} is no longer encrypted")
        check_key(self._client, queue)
        return queue

    async def count_fitting(self, queue: QueueSummary, calls: Sequence[PlannedCall]) -> int:
        """Return how many of these calls to send now, which is at least one (rule 3). Raises: CannotSend, Unsent."""
        count = len(calls)
        if queue.config.get("overflow", "reject") != "reject":
            return count
        if bytes_max := queue.config.get("max_bytes"):  # A sender cannot see how many are free.
            totals = list(accumulate(len(call.body) for call in calls))
            count = max(bisect_right(totals, bytes_max // BATCH_SHARE), 1)
        if not queue.config.get("max_messages"):
            return count
        try:
            return await self._limit_to_space(queue.name, count)
        except QueueNotFound:
            return 1  # The send creates it again.
        except QueueFull as error:
            raise Unsent(error, full_queues=[queue.name]) from error
        except RaftqError as error:
            raise send_error(error) from error

    async def has_space(self, name: str) -> bool:
        """Return whether a queue is below its `max_messages`. Raises: RaftqError."""
        queue = await self._client.describe_queue(name)
        limit: int = queue.config.get("max_messages", 0)
        return not limit or queue.depth < limit

    async def _limit_to_space(self, name: str, count: int) -> int:
        """Return how many of `count` messages the queue takes. Raises: QueueFull, or another RaftqError."""
        queue = await self._client.describe_queue(name)
        limit = queue.config.get("max_messages")
        if not limit:
            return count
        space = max(limit - queue.depth, 0)
        stored = sum(partition.next_offset for partition in queue.partitions)
        if stored > self._stored.get(name, stored):
            # Other senders would take all the space that becomes free, unless this send waits too.
            space = max(space, limit // BATCH_SHARE, 1)
        count = min(count, space)
        self._stored[name] = stored + count
        if not count:
            raise QueueFull(f"the queue {name!r} is full")
        return count


def send_error(error: RaftqError) -> CannotSend | Unsent:
    """Classify a failed send: `CannotSend` if the calls are at fault, `Unsent` if this worker or an outage is."""
    if isinstance(error, (InvalidArgument, MessageTooLarge)):
        return CannotSend(describe(error))
    return Unsent(error)


class FlowCalls:
    """Sends the calls of one flow. Its methods raise `CannotSend`, `Unsent`, or the journal's `RaftqError`."""

    def __init__(self, targets: TargetQueues, journal: FlowJournal, plan: FlowPlan, lease: FlowLease) -> None:
        self._targets = targets
        self._journal = journal
        self._plan = plan
        self._lease = lease
        self._headers = tracing.continuing(lease.message.headers) | (plan.headers or {}) or None

    async def send_part(self, step: int, members: range) -> SentPart:
        """Send the step's members that are in doubt, or else the unsent ones that fit. Record their receipts."""
        state, calls = self._journal.state, self._plan.calls
        unsent = state.unsent(members if state.intent is None else state.intent.members)
        queues = await self._targets.check((calls[member].queue for member in unsent), self._plan)
        part: list[int] = []
        used_queues: list[str] = []
        full_queues: list[str] = []
        refusals: list[RaftqError] = []
        for name, queue in queues.items():
            own = [member for member in unsent if calls[member].queue == name]
            try:
                count = await self._targets.count_fitting(queue, [calls[member] for member in own])
            except Unsent as refusal:
                if not refusal.full_queues:
                    raise
                refusals.append(refusal.error)
                full_queues.append(queue.name)
                continue
            part += own[:count]
            used_queues.append(queue.name)
            if count < len(own) and not queue.config.get("max_bytes"):
                full_queues.append(queue.name)
        if refusals and not part:
            raise Unsent(refusals[0], full_queues=full_queues)
        # The lease is this worker's delivery of the flow. A stopping worker lets this send finish.
        await self._lease.to_the_end(self._send_part(step, part, queues))
        return SentPart(queues=used_queues, full_queues=full_queues)

    async def _send_part(self, step: int, members: list[int], queues: dict[str, QueueSummary]) -> None:
        window = min(queue.config["dedup_window_us"] for queue in queues.values()) / SECOND
        journal = self._journal
        if self._age() > window / 2 and await self._may_have_lost_records():
            raise CannotSend(_JOURNAL_LOST)
        is_resend = journal.state.intent is not None
        await journal.append(Intent(members=members, window=window))
        seconds = None
        if is_resend:
            await journal.read()  # Only a read has the times of the cluster's clock.
            intent = journal.state.intent
            if intent is None or journal.state.unsent(members) != members:
                return  # Another worker has gone on.
            seconds = seconds_to_resend(intent, window)
            if not seconds:
                raise InDoubt(_IN_DOUBT)
        await self._lease.confirm()
        receipts: dict[int, Receipt] = {}
        async with asyncio.timeout(seconds):
            errors = await together(
                self._send_to(name, queue, step, members, receipts) for name, queue in queues.items()
            )
        problems = [error for found in errors for error in found]
        is_complete = not is_resend and all(each.outcome == "not_applied" for each in problems)
        await journal.defer(
            Sent(
                jobs=MemberReceipts.of(receipts),
                is_complete=is_complete,
                problem=describe(problems[0]) if problems else "",
            )
        )
        if problems or is_resend:  # A job that crashes its worker would otherwise stay in doubt.
            await journal.flush()
        if problems:
            raise send_error(problems[0])

    async def _may_have_lost_records(self) -> bool:
        """Return whether an earlier delivery may have written to a journal that is gone."""
        journal = self._journal
        if self._lease.is_first_delivery or not journal.state.is_blank:
            return False
        if self._plan.journal_id is not None:
            return self._plan.journal_id != journal.log.id
        # The sender could not see the journal. One that is older than the flow has all its records.
        message = self._lease.message
        created_us = await ControlRequests(journal.client).queue_created_us(journal.log.name)
        return created_us > message.source.log_time_us(message.offset)

    def _age(self) -> float:
        return now(self._journal.client) - self._lease.message.timestamp

    async def _send_to(
        self, queue_name: str, queue: QueueSummary, step: int, members: Sequence[int], receipts: dict[int, Receipt]
    ) -> list[RaftqError]:
        """Send one queue's members until an error, which later ones of its key must not overtake."""
        own = [member for member in members if self._plan.calls[member].queue == queue_name]
        errors = []
        for start in range(0, len(own), _CALLS_AT_ONCE):
            part = own[start : start + _CALLS_AT_ONCE]
            calls = [self._outgoing(queue, step, member) for member in part]
            results = await self._targets.queues.send_many(queue_name, calls)
            for member, result in zip(part, results, strict=True):
                if isinstance(result, RaftqError):
                    errors.append(result)
                else:
                    receipts[member] = result
            if errors:
                break
        return errors

    def _outgoing(self, queue: QueueSummary, step: int, member: int) -> OutgoingCall:
        state = self._journal.state
        planned = self._plan.calls[member]
        if state.is_aborted and takes_delays(queue.config):
            planned = replace(planned, delay=_ABORTED_DELAY_SECONDS)
        call = replace(planned.call, flow=InFlow(id=str(self._journal.flow), step=step))
        dedup_id = f"{call.id}/{state.resends[member]}"  # A retry of the flow gets new ids.
        return outgoing_of(planned, call, dedup_id=dedup_id, headers=self._headers)

    async def send_on_failure(self, cause: str) -> None:
        """Send the `on_failure` call for the flow's current failure, at least once, as for a task."""
        death = str(self._journal.state.retries)
        outgoing = await on_failure_call(self._targets, self._journal, self._plan, cause, death, self._headers)
        await self._lease.confirm()
        try:
            await self._targets.queues.send(outgoing)
        except RaftqError as error:
            raise send_error(error) from error


async def on_failure_call(
    targets: TargetQueues, journal: FlowJournal, plan: FlowPlan, cause: str, death: str, headers: dict[str, str] | None
) -> OutgoingCall:
    """Return a flow's `on_failure` call. `death` tells this death from the flow's others, for the dedup id.

    Raises: CannotSend, Unsent, RaftqError.
    """
    planned = plan.on_failure
    assert planned is not None
    queue = (await targets.check([planned.queue], plan))[planned.queue]
    await targets.count_fitting(queue, [planned])
    call_id = hashlib.sha256(f"{planned.call.id}/{death}".encode(errors="backslashreplace")).hexdigest()[:32]
    outgoing = outgoing_of(planned, replace(planned.call, id=call_id), dedup_id=call_id, headers=headers)
    # The errors of encrypted jobs must not be stored in the clear.
    if queue.config.get("encrypted") or not await _has_encrypted_failure(journal, plan):
        cause = await MemberErrors(journal.client, journal.application).added_to(cause)
    failure = Failure(job_id=str(journal.flow), task=FLOW_TASK, error=cause)
    return with_failure(outgoing, failure, call_bytes_max(queue.config))


async def _has_encrypted_failure(journal: FlowJournal, plan: FlowPlan) -> bool:
    """Return whether a member that has not succeeded is, or may be, in an encrypted queue."""
    members = members_of(journal, plan)
    if any(member.planned.queue in plan.encrypted_queues for member in members):
        return True
    for queue in by_queue(members):
        try:
            if (await journal.client.get_queue(queue)).config.get("encrypted"):
                return True
        except AccessDenied, InvalidQueueName, QueueNotFound:
            return True
    return False
