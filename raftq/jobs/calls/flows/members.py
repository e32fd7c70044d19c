"""Finds the jobs that a flow has sent, its members, and requests their statuses in bulk.

The plan names a member's queue and the journal its position, and the application can write anything in both.

Rules:
1. Before a member is cancelled, aborted or redriven, the job at its position must be seen to have the planned
   id and to name the flow. Only those who may send to its queue can make it do so.
2. Unless a queue has the application's label, or the reader's own code declares it, its statuses pass the same
   check. A member that fails it has the status "unknown", so nothing shows or changes that job.
3. If the job cannot be read, the member counts only in a queue that belongs to the application.
4. Every unlabeled queue seems to belong to the empty prefix. A reader who lacks the key of such a queue is
   refused, because the job may as well be a true member as a stranger's.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from raftq import MessageStatus, Receipt
from raftq.base.endings import FORMER_DEAD_LETTERS
from raftq.base.limits import MAX_PARTITIONS, OFFSET_MAX
from raftq.base.reserved_names import APPLICATION_LABEL
from raftq.client.internal.call_results import UNKNOWN
from raftq.client.internal.control_requests import BaseClient
from raftq.client.internal.message_walk import MessageWalker
from raftq.client.internal.stored_messages import StoredBodies
from raftq.errors import AccessDenied, InvalidQueueName, QueueNotFound
from raftq.jobs.calls.flows.flow_journal import FlowJournal, MemberReceipts, OpenIntent, Sent
from raftq.jobs.calls.flows.flow_plan import FlowPlan, PlannedCall
from raftq.jobs.calls.format import Call
from raftq.jobs.calls.job_messages import JobId, call_in
from raftq.jobs.calls.job_summary import MessageLocation

_SEND_SECONDS: Final = 120.0
"""Calls are looked for within this time of their intent. It allows for a slow send, and for the nodes' clocks."""


class FlowMember(NamedTuple):
    """A call of a flow that has been sent. `queue` is the full name, with the application's prefix."""

    number: int
    planned: PlannedCall
    queue: str
    receipt: Receipt

    @property
    def place(self) -> MessageLocation:
        return MessageLocation(self.queue, self.receipt.partition, self.receipt.offset)

    @property
    def id(self) -> JobId:
        token = self.planned.abridged_call.id
        assert token is not None
        return JobId(self.queue, self.receipt.partition, self.receipt.offset, token)


def members_of(journal: FlowJournal, plan: FlowPlan, receipts: Mapping[int, Receipt] | None = None) -> list[FlowMember]:
    """Return the members with these receipts, in order. By default, those that are sent and have not succeeded."""
    placed = journal.state.placed if receipts is None else receipts
    prefix = journal.application.prefix
    return [
        FlowMember(number, plan.calls[number], prefix + plan.calls[number].queue, placed[number])
        for number in sorted(placed)
        if 0 <= number < len(plan.calls)
    ]


def by_queue(members: Iterable[FlowMember]) -> dict[str, list[FlowMember]]:
    groups = defaultdict(list)
    for member in members:
        groups[member.queue].append(member)
    return groups


async def acked_among(client: BaseClient[Any], members: Iterable[FlowMember]) -> set[MessageLocation]:
    """Return the locations of those members that are acknowledged. They may be of several flows.

    Raises: RaftqError.
    """
    acked: set[MessageLocation] = set()
    for queue, own in by_queue(members).items():
        with suppress(AccessDenied, QueueNotFound):
            found = await client.message_status(queue, [member.receipt for member in own])
            pairs = zip(own, found, strict=True)
            acked.update(member.place for member, status in pairs if status.state == "acked")
    return acked


async def statuses_of(journal: FlowJournal, members: Iterable[FlowMember]) -> dict[int, MessageStatus]:
    """Return the status of each member, by its number. It needs the send permission. Raises: RaftqError."""
    statuses: dict[int, MessageStatus] = {}
    for queue, claimed in by_queue(members).items():
        statuses |= dict.fromkeys((member.number for member in claimed), UNKNOWN)
        if not await journal.queues.has(queue) and not await _may_change(journal, queue):
            continue
        own = [member for member in claimed if _is_position(member.receipt)]
        with suppress(QueueNotFound, InvalidQueueName):
            found = await journal.client.message_status(queue, [member.receipt for member in own])
            by_number = dict(zip((member.number for member in own), found, strict=True))
            if not journal.queues.surely_has(queue):
                known = [member for member in own if by_number[member.number] != UNKNOWN]
                own = await confirmed(journal, known, for_change=False)
            statuses |= {member.number: by_number[member.number] for member in own}
    return statuses


async def _may_change(journal: FlowJournal, queue: str) -> bool:
    user = await journal.client.whoami()  # A refused request would fill the audit trail.
    return user.may("send", queue) and user.may("receive", queue)


def _is_position(receipt: Receipt) -> bool:
    return 0 <= receipt.partition < MAX_PARTITIONS and 0 <= receipt.offset < OFFSET_MAX


def is_sent_by(flow: JobId, call: Call) -> bool:
    """Return whether a stored call names this flow. The queue counts too, as any flow can take any token."""
    # A flow that has returned from a dead-letter queue has another position.
    match call.flow and call.flow["id"].split(":", 3):
        case [queue, _, _, token]:
            return (queue, token) == (flow.queue, flow.token)
    return False


async def confirmed(
    journal: FlowJournal, members: Sequence[FlowMember], *, for_change: bool = True
) -> list[FlowMember]:
    """Leave out the members whose positions hold other jobs (rules 1, 3 and 4). Raises: RaftqError.

    Pass only those with a known status. An empty position could get another job before it is used.
    """
    if not members:
        return []
    user = await journal.client.whoami()
    is_member: dict[int, bool] = {}
    for queue, claimed in by_queue(members).items():
        counts_unread = await journal.queues.has(queue)
        try:
            if user.may("receive", queue):
                is_member |= await _compare(journal, queue, claimed)
        except QueueNotFound:
            pass
        except AccessDenied as error:  # The user lacks the queue's key.
            if counts_unread and not journal.queues.surely_has(queue):
                # The flows of encrypted jobs have an encrypted journal.
                counts_unread = bool(journal.log.config.get("encrypted"))
                if counts_unread and for_change and not journal.application.prefix:
                    raise _cannot_compare(queue) from error
        for member in claimed:
            is_member.setdefault(member.number, counts_unread)
    return [member for member in members if is_member[member.number]]


def _cannot_compare(queue: str) -> AccessDenied:
    return AccessDenied(
        f"the flow names jobs in the encrypted queue {queue!r}, which may be another application's; "
        f"give its key, or label it with {APPLICATION_LABEL}="
    )


async def _compare(journal: FlowJournal, queue: str, members: list[FlowMember]) -> dict[int, bool]:
    """Return for each member whose message is still stored whether that is its job. Each batch is read once."""
    is_member = {}
    partitions: dict[int, StoredBodies] = {}
    messages = None
    for member in sorted(members, key=lambda each: each.place):
        _, partition, offset = member.place
        if partition not in partitions:
            partitions[partition] = StoredBodies(journal.client, queue, partition)
        body = await partitions[partition].at(offset)
        if body is None:  # A dead letter outlasts the log's retention.
            messages = messages or await MessageWalker.open(journal.client, queue)
            letter = await messages.dead_at(partition, offset)
            if letter is None:
                continue
            body = letter.message.body
        call = call_in(body)
        is_member[member.number] = call is not None and call.id == member.id.token and is_sent_by(journal.flow, call)
    return is_member


async def find_in_doubt(journal: FlowJournal, plan: FlowPlan) -> list[FlowMember]:
    """Search the queues for the unfinished and dead members whose send is not recorded. Raises: RaftqError.

    It skips the queues that the user cannot read or change, so only a resend is sure to find all.
    """
    intent = journal.state.intent
    if intent is None:
        return []
    prefix = journal.application.prefix
    wanted: dict[str, dict[str | None, int]] = defaultdict(dict)
    for number in journal.state.in_doubt:
        if 0 <= number < len(plan.calls):
            planned = plan.calls[number]
            wanted[prefix + planned.queue][planned.abridged_call.id] = number
    receipts: dict[int, Receipt] = {}
    for queue, numbers in wanted.items():
        if await _may_change(journal, queue) and await journal.queues.has(queue):
            with suppress(AccessDenied, QueueNotFound, InvalidQueueName):
                messages = await MessageWalker.open(journal.client, queue)
                receipts |= await _search_queue(messages, journal.flow, numbers, intent)
    return members_of(journal, plan, receipts)


async def record_found(journal: FlowJournal, members: Sequence[FlowMember]) -> None:
    """Record the positions of members that were in doubt. Raises: RaftqError."""
    if members:
        receipts = MemberReceipts.of({member.number: member.receipt for member in members})
        await journal.append(Sent(jobs=receipts, is_complete=False))


async def _search_queue(
    messages: MessageWalker, flow: JobId, numbers: Mapping[str | None, int], intent: OpenIntent
) -> dict[int, Receipt]:
    """Return the receipts of the unfinished and dead calls. `numbers` maps their ids to their members."""
    receipts = {}
    for partition in range(messages.partitions):
        since = await messages.retained(partition, since=intent.first_at - _SEND_SECONDS)
        later = await messages.retained(partition, since=intent.last_at + _SEND_SECONDS)
        offsets = range(since.start, later.start)
        pages = messages.walk(partition, offsets, tried=None, keeps=lambda row: row.reason not in FORMER_DEAD_LETTERS)
        async for page in pages:
            for found in page.found:
                call = call_in(found.message.body)
                if call is not None and call.id in numbers and is_sent_by(flow, call):
                    receipts[numbers[call.id]] = found.receipt
    return receipts
