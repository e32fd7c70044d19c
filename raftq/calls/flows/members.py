"""Finds the jobs that a flow (a workflow) has sent, its members, and requests their statuses in bulk.

The plan names a member's queue and the journal its position, and the application can write anything in both.

Rules:
1. A member in another application's queue has the status "unknown", so nothing shows or changes that job.
2. Before a member is cancelled, aborted or redriven, the job at its position must be seen to have the planned
   id and to name the flow. A user who may not read the queue relies on rule 1.
3. A queue without a label may be that of an application that has no logs yet. Unless the reader's own code
   declares it, its statuses pass the check of rule 2 as well.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from raftq.calls.flows.journal import FlowJournal
from raftq.calls.flows.plan import FlowPlan, PlannedCall
from raftq.calls.flows.state import OpenIntent
from raftq.calls.format import Call
from raftq.calls.grants import current_user
from raftq.calls.ids import JobId
from raftq.calls.reading import call_in
from raftq.calls.seen import MessageLocation
from raftq.client.administration.message_status import UNKNOWN
from raftq.client.client import BaseClient
from raftq.client.message_walk import MessageWalker
from raftq.client.options import OFFSET_MAX
from raftq.client.producing.receipts import Receipt
from raftq.client.results import MessageStatus
from raftq.client.stored import StoredBodies
from raftq.errors import AccessDenied, InvalidQueueName, QueueNotFound
from raftq.limits import MAX_PARTITIONS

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


def members_of(plan: FlowPlan, placed: Mapping[int, Receipt], prefix: str) -> list[FlowMember]:
    """Return the members with these receipts, in their order."""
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


async def acked_among(
    client: BaseClient[Any], members: Iterable[FlowMember]
) -> set[MessageLocation]:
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


async def statuses_of(
    journal: FlowJournal, members: Iterable[FlowMember]
) -> dict[int, MessageStatus]:
    """Return the status of each member, by its number. It needs the send permission. Raises: RaftqError."""
    statuses: dict[int, MessageStatus] = {}
    for queue, claimed in by_queue(members).items():
        statuses |= dict.fromkeys((member.number for member in claimed), UNKNOWN)
        if not await is_own_queue(journal, queue):
            continue
        own = [member for member in claimed if _is_position(member.receipt)]
        with suppress(QueueNotFound, InvalidQueueName):
            found = await journal.client.message_status(queue, [member.receipt for member in own])
            by_number = dict(zip((member.number for member in own), found, strict=True))
            if not _is_surely_own(journal, queue):
                known = [member for member in own if by_number[member.number] != UNKNOWN]
                own = await confirmed(journal, known)
            statuses |= {member.number: by_number[member.number] for member in own}
    return statuses


async def is_own_queue(journal: FlowJournal, queue: str) -> bool:
    """Return whether the flow's records may name this queue (rule 1). Raises: RaftqError."""
    application = journal.application
    return application.declares(queue) or await journal.owners.belongs_to(application.prefix, queue)


def _is_surely_own(journal: FlowJournal, queue: str) -> bool:
    return journal.application.declares(queue) or journal.owners.is_labeled(queue)


def _is_position(receipt: Receipt) -> bool:
    return 0 <= receipt.partition < MAX_PARTITIONS and 0 <= receipt.offset < OFFSET_MAX


def is_sent_by(flow: JobId, call: Call) -> bool:
    """Return whether a stored call names this flow. Only those who may send to its queue can make it do so."""
    # A flow that has returned from a dead-letter queue has another position, and the same token.
    return call.flow is not None and call.flow["id"].split(":", 3)[-1] == flow.token


async def confirmed(journal: FlowJournal, members: Sequence[FlowMember]) -> list[FlowMember]:
    """Leave out the members whose positions hold other jobs (rule 2). Raises: RaftqError.

    Pass only those with a known status. An empty position could get another job before it is used.
    """
    if not members:
        return []
    user = await current_user(journal.client)
    strangers: set[int] = set()
    for queue, claimed in by_queue(members).items():
        if not user.may("receive", queue):
            continue
        try:
            strangers |= await _strangers_among(journal, queue, claimed)
        except QueueNotFound:
            continue
        except AccessDenied:  # The user lacks the queue's key, so its jobs are encrypted.
            if not _is_surely_own(journal, queue) and not journal.log.config.get("encrypted"):
                strangers.update(member.number for member in claimed)
    return [member for member in members if member.number not in strangers]


async def _strangers_among(journal: FlowJournal, queue: str, members: list[FlowMember]) -> set[int]:
    """Return the numbers of the members that the queue's messages contradict. Each batch is read once."""
    strangers = set()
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
        if call is None or call.id != member.id.token or not is_sent_by(journal.flow, call):
            strangers.add(member.number)
    return strangers


async def find_in_doubt(journal: FlowJournal, plan: FlowPlan) -> list[FlowMember]:
    """Search the queues for unfinished members whose send is not recorded. Raises: RaftqError.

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
    user = await journal.client.whoami()  # A refused request would fill the audit trail.
    receipts: dict[int, Receipt] = {}
    for queue, numbers in wanted.items():
        may_change = user.may("send", queue) and user.may("receive", queue)
        if may_change and await is_own_queue(journal, queue):
            with suppress(AccessDenied, QueueNotFound, InvalidQueueName):
                messages = await MessageWalker.open(journal.client, queue)
                receipts |= await _search_queue(messages, numbers, intent)
    return members_of(plan, receipts, prefix)


async def _search_queue(
    messages: MessageWalker, numbers: Mapping[str | None, int], intent: OpenIntent
) -> dict[int, Receipt]:
    """Return the receipts of the unfinished calls. `numbers` maps their ids to their members."""
    receipts = {}
    for partition in range(messages.partitions):
        since = await messages.retained(partition, since=intent.first_at - _SEND_SECONDS)
        later = await messages.retained(partition, since=intent.last_at + _SEND_SECONDS)
        offsets = range(since.start, later.start)
        pages = messages.walk(partition, offsets, tried=None, keeps=lambda row: row.state != "dead")
        async for page in pages:
            for found in page.found:
                call = call_in(found.message.body)
                if call is not None and call.id in numbers:
                    receipts[numbers[call.id]] = found.receipt
    return receipts
