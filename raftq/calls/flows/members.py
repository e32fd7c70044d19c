"""Finds the jobs that a flow (a workflow) has sent, its members, and requests their statuses in bulk."""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

from raftq.calls.flows.journal import FlowJournal
from raftq.calls.flows.plan import FlowPlan, PlannedCall
from raftq.calls.flows.state import OpenIntent
from raftq.calls.ids import JobId
from raftq.calls.reading import call_in
from raftq.calls.seen import MessageLocation
from raftq.client.administration.message_status import UNKNOWN
from raftq.client.client import BaseClient
from raftq.client.message_walk import MessageWalker
from raftq.client.producing.receipts import Receipt
from raftq.client.results import MessageStatus
from raftq.errors import AccessDenied, QueueNotFound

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
        token = self.planned.call.id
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
    client: BaseClient[Any], members: Iterable[FlowMember]
) -> dict[int, MessageStatus]:
    """Return the status of each member, by its number. It needs the send permission. Raises: RaftqError."""
    statuses = {}
    for queue, own in by_queue(members).items():
        try:
            found = await client.message_status(queue, [member.receipt for member in own])
        except QueueNotFound:
            found = [UNKNOWN] * len(own)
        for member, status in zip(own, found, strict=True):
            statuses[member.number] = status
    return statuses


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
        planned = plan.calls[number]
        wanted[prefix + planned.queue][planned.call.id] = number
    user = await journal.client.whoami()  # A refused request would fill the audit trail.
    receipts: dict[int, Receipt] = {}
    for queue, numbers in wanted.items():
        if user.may("send", queue) and user.may("receive", queue):
            with suppress(AccessDenied, QueueNotFound):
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
