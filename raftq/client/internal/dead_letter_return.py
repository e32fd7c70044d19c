"""Returns dead letters from a dead-letter queue: it sends copies to a target queue, then has them removed.

SQS move tasks, the dashboard, `raftq job retry` and `raftq dead return` all use `DeadLetterReturner`, so all
send the same copies. `copies_of` builds their headers, and tells which must not be sent.

Rules:
1. A dead letter is removed only after its copy has reached a quorum, so a crash can duplicate but not lose it.
2. A dead letter is kept in the dead-letter queue if its subscription would not get the copy. A filter can
   change while the copy is in flight, so the copy's status is checked before the removal too.
3. A copy's dedup id has the dead letter's position, so two dead letters of one message both return. It also has
   its timestamp and former offset, because a restore or a recovery gives a position to another dead letter,
   which would be dropped as a duplicate. If a copy duplicates an earlier one that was filtered out, it is sent
   again without the id. Otherwise it could not return within the dedup window.
4. If a send stores only some copies, as in a full queue, their dead letters are removed before the error is
   raised.
5. A queue that drops its oldest messages counts as full when it would drop one (`ReturnCapacity`).
6. A cancelled return first runs to its end. Stopping between the send and the removal would duplicate its messages.
"""

import asyncio
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, Final, NamedTuple, Protocol

from raftq.base.batch import HeaderValue
from raftq.base.batch.returned import marker_for
from raftq.base.endings import FILTERED, SETTLED_BEFORE
from raftq.base.filters import Matcher, encode_filter
from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.base.limits import SECOND
from raftq.base.queue_options import FILTERS_KEY, wants_marked_bodies
from raftq.base.reserved_names import (
    DEAD_HEADER_PREFIX,
    FOREIGN_HEADER,
    RETURNED_HEADER,
    SQS_HEADER_PREFIX,
    SQS_SENDER_HEADER,
    OwnSender,
    is_copied,
)
from raftq.base.task_groups import shielded
from raftq.base.wire import operations as ops
from raftq.client import legacy
from raftq.client.api import QueueClient
from raftq.client.client import AsyncClient
from raftq.client.encryption import OVERHEAD_BYTES, Keyring
from raftq.client.internal.control_requests import ControlRequests
from raftq.client.internal.message_walk import WalkedMessage
from raftq.client.message import BaseMessage, Message
from raftq.client.producing.outgoing import checked_headers
from raftq.client.producing.receipts import Receipt
from raftq.client.results import QueueDescription
from raftq.errors import InvalidArgument, QueueFull, RaftqError

__all__ = [
    "SHOWN_DEDUP_ID",
    "DeadLetterReturner",
    "Kept",
    "KeyOrder",
    "Sent",
    "check_removal",
    "return_from_log",
    "sole_subscription",
]

_DESCRIBE_SECONDS: Final = 1.0
"""Describing a queue needs all of its Raft groups, and a return must not wait for one that it does not use."""

Describe = Callable[[str], Awaitable[QueueDescription]]

SHOWN_DEDUP_ID: Final = SQS_HEADER_PREFIX + "MessageDeduplicationId"
_NO_MESSAGE: Final = (0, 1 << 60)
"""A request for this position checks permissions, and changes no message."""
_BEHIND: Final = "an earlier message with its key is in flight, is delayed or cannot be decrypted"

Sent = dict[BaseMessage, Receipt | None]
"""Dead letters that can be removed, each with the receipt of its copy.

The receipt is None if no copy is needed, because the message was meant for another subscription."""
Kept = dict[BaseMessage, str]
"""Dead letters that stay in the dead-letter queue, each with the reason."""


class DeadLetterCopy(NamedTuple):
    """The headers and timestamp to send with a dead letter's body and key.

    A marker header is valid only with this `timestamp`.
    """

    headers: dict[str, HeaderValue]
    timestamp: float | None
    receiver: str | None = None
    """The subscription that must have got the copy before the dead letter is removed."""
    refusal: str = ""
    """Why the copy must not be sent, or "" if it may be."""

    @property
    def header_bytes(self) -> int:
        return len(checked_headers(self.headers))


def filter_refusal(queue: str, subscription: str) -> str:
    return f"the filter of subscription {subscription} of {queue} no longer matches"


def missing_refusal(queue: str, subscription: str) -> str:
    return f"subscription {subscription} of {queue} no longer exists"


class _SubscriptionFilters:
    """A queue's subscriptions with their filters."""

    def __init__(self, queue: QueueDescription) -> None:
        self._queue = queue
        self.names = list(queue.subscriptions)
        texts = {name: encode_filter(wanted) for name, wanted in queue.filters.items()}
        self._matcher = Matcher(texts.get(name, "") for name in self.names)

    def check_filters(self, copy: DeadLetterCopy, *, is_exclusive: bool) -> DeadLetterCopy:
        """Return the copy with a refusal if no subscription would get it, or with its receiver."""
        queue = self._queue.name
        mask = self._matcher.match(copy.headers)
        matching = [name for bit, name in enumerate(self.names) if mask >> bit & 1]
        if copy.receiver in matching:
            return copy
        if copy.receiver in self.names:
            return copy._replace(refusal=filter_refusal(queue, copy.receiver))
        if copy.receiver and is_exclusive:
            return copy._replace(refusal=missing_refusal(queue, copy.receiver))
        if not self._queue.filters:
            return copy._replace(receiver=None)
        if not matching:
            return copy._replace(refusal=f"no filter of {queue} matches")
        return copy._replace(receiver=matching[0])


async def copies_of(
    letters: Sequence[BaseMessage],
    *,
    queue: str,
    config: Mapping[str, object],
    describe: Describe,
    clock: Callable[[], int],
    is_exclusive: bool = False,
) -> dict[BaseMessage, DeadLetterCopy]:
    """Return the copies to send to `queue`, by dead letter and in order. One without a copy is only removed.

    The dead letter of a deleted subscription goes to all others, or is refused with `is_exclusive`.

    A copy is a new message, which every subscription would get. So it can be *marked* with a header that names the
    one subscription in which it had died. To all others it is then *foreign*, and they drop it
    (`raftq.base.batch.returned`).

    Rules:

    1. A copy is marked if it returns to the queue in which it died, its subscription exists, and the queue has
       another. If the subscriptions cannot be listed, it is marked anyway, because receivers check too.
    2. A foreign message that was dead-lettered gets no copy in the queue that it came from. The subscription
       that it was meant for has had its own.
    3. A copy that needs a marker is refused if it has a key, in a log with retention by key (`keep_last`). It can
       supersede a message that another subscription still waits for, which would then get neither. Without the marker,
       all would get an old value again.
    4. A copy is refused if its subscription has a filter that it does not match. A copy for any
       subscription is refused if it matches no filter. Sending it would lose the dead letter.

    Raises: RaftqError.
    """
    subscriptions = [_subscription_of(letter, queue) for letter in letters]
    filters = None
    if FILTERS_KEY in config and not all(subscriptions):
        # Only the description tells in which subscription such a copy has to arrive.
        filters = _SubscriptionFilters(await describe(queue))
    elif any(subscriptions):
        filters = await _filters_if_available(describe, queue)
    # A time from before that wait could be late in a queue that is ordered by timestamp.
    now_us = clock()
    return _build_copies(letters, queue, config, filters, now_us=now_us, is_exclusive=is_exclusive)


def _build_copies(
    letters: Sequence[BaseMessage],
    queue: str,
    config: Mapping[str, object],
    filters: _SubscriptionFilters | None,
    *,
    now_us: int,
    is_exclusive: bool,
) -> dict[BaseMessage, DeadLetterCopy]:
    """Apply the rules of `copies_of` without any I/O. `filters` is None if the subscriptions are unknown."""
    existing = None if filters is None else filters.names
    copies = {}
    for letter in letters:
        subscription = _subscription_of(letter, queue)
        if subscription and _died_as_foreign(letter, queue, subscription, existing or ()):
            continue
        headers = {name: value for name, value in letter.headers.items() if is_copied("header", name)}
        is_one_of_several = existing is None or (subscription in existing and len(existing) > 1)
        if subscription and is_one_of_several and letter.key and config.get("keep_last"):
            refusal = f"{queue} has keep_last, so its other subscriptions would get it too; send the key's value again"
            copy = DeadLetterCopy(headers, None, subscription, refusal)
        elif subscription and is_one_of_several:
            headers[RETURNED_HEADER] = marker_for(subscription, queue=queue, time_us=now_us)
            copy = DeadLetterCopy(headers, now_us / SECOND, subscription)
        else:
            copy = DeadLetterCopy(headers, None, subscription)
        copies[letter] = filters.check_filters(copy, is_exclusive=is_exclusive) if filters else copy
    return copies


def _subscription_of(letter: BaseMessage, queue: str) -> str | None:
    """Return the subscription in which the message died, if that was in this queue."""
    subscription = letter.headers.get(DEAD_HEADER_PREFIX + "subscription")
    is_from_queue = letter.headers.get(DEAD_HEADER_PREFIX + "queue") == queue
    return subscription if is_from_queue and isinstance(subscription, str) else None


def _died_as_foreign(letter: BaseMessage, queue: str, subscription: str, existing: Collection[str]) -> bool:
    if letter.headers.get(FOREIGN_HEADER) is True:
        return True
    time_us = letter.source.time_us(letter.offset)
    return legacy.died_as_foreign(letter.headers, queue, subscription, existing, time_us=time_us)


async def _filters_if_available(describe: Describe, queue: str) -> _SubscriptionFilters | None:
    try:
        async with asyncio.timeout(_DESCRIBE_SECONDS):
            return _SubscriptionFilters(await describe(queue))
    except RaftqError, TimeoutError:
        return None


class ReturnCapacity:
    """Waits for free capacity, in all for as long as a send to a full queue does.

    Such a queue accepts any send. The copies would push out its backlog and then each other, and their dead letters
    would be removed all the same.
    """

    def __init__(self, clusters: Sequence[AsyncClient], queue: str, seconds: float) -> None:
        # The public description leaves the capacity out.
        self._clusters = [ControlRequests(each, seconds) for each in clusters]
        self._back_off = self._clusters[0].start_retries()
        self._queue = queue

    async def wait_for_some(self, sizes: Sequence[int]) -> int:
        """Return how many of the first messages fit, once one does. Raises: QueueFull, RaftqError."""
        while not (count := await self._count_fitting(sizes)):
            await self._back_off(
                QueueFull(
                    f"queue {self._queue!r} would drop its oldest messages for these dead letters; "
                    "consume, or raise the limit"
                )
            )
        return count

    async def _count_fitting(self, sizes: Sequence[int]) -> int:
        """Go by the fullest partition, because all the messages may be sent to it."""
        totals = list(accumulate(sizes))
        count = len(sizes)
        request = ops.DESCRIBE_QUEUE(name=self._queue)
        pages = [page for cluster in self._clusters for page in await cluster.call_in_pages(request)]
        for page in pages:
            for row in page["partitions"]:
                if "free_messages" in row:
                    count = min(count, row["free_messages"])
                if "free_bytes" in row:
                    count = min(count, bisect_right(totals, row["free_bytes"]))
        return count


class NamedQueue(Protocol):
    """A queue's name, id and options, as both a `QueueSummary` and the gateway's `SqsQueue` have them."""

    @property
    def name(self) -> str: ...
    @property
    def id(self) -> int: ...
    @property
    def config(self) -> Mapping[str, Any]: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class DeadLetterReturner:
    """Moves dead letters from the dead-letter queue `source` to `target`. Its methods raise `RaftqError`."""

    client: QueueClient[Message]
    source: NamedQueue
    target: NamedQueue
    keyring: Keyring | None
    """None for a client without keys, which has decrypted nothing."""
    clock: Callable[[], int]
    publish: Callable[..., Awaitable[Sequence[Receipt]]]
    """Sends bodies to the target, with the options of `send_many`, and waits for a quorum."""
    shown_id: Callable[[BaseMessage], Awaitable[str | None]]
    """Returns the deduplication id that SQS clients see on a dead letter, if its copy is to show it."""
    clusters: Callable[[], Awaitable[Sequence[AsyncClient]]]
    """Returns a client of each cluster that has a part of the target."""
    added_headers: Callable[[BaseMessage], Mapping[str, str]]
    """Returns further headers for a dead letter's copy, such as the one that names a job's first send."""
    priority_in: Callable[[bytes, int], int]
    """Returns the priority that a body asks for, among the target's number of them. Dead-lettering drops it."""
    is_exclusive: bool = False
    """Whether the dead letters of a deleted subscription are kept. Otherwise all others get them."""

    async def would_keep(self, letters: Sequence[BaseMessage]) -> Kept:
        """Return the dead letters that `run` would keep, and change nothing."""
        return _refused(await self._copies_of(letters))

    async def run(self, letters: Sequence[BaseMessage], remove: Callable[[Sent], Awaitable[None]]) -> Kept:
        """Send the copies, `remove` the dead letters that are no longer needed, and return the others."""
        returning = asyncio.ensure_future(self._run(letters, remove))
        try:
            return await shielded(returning)
        except asyncio.CancelledError:
            await returning  # Rule 6.
            raise

    async def _run(self, letters: Sequence[BaseMessage], remove: Callable[[Sent], Awaitable[None]]) -> Kept:
        copies = await self._copies_of(letters)
        kept = _refused(copies)
        sent: Sent = {letter: None for letter in letters if letter not in copies}
        pending = {letter: copy for letter, copy in copies.items() if letter not in kept}
        deduplicates = bool(self.target.config.get("dedup_window_us"))
        failure = None
        while pending and failure is None:
            receipts, failure = await self._send(pending, deduplicates=deduplicates)
            missed = await self._missed(receipts, copies)
            pending = {}
            for letter, receipt in receipts.items():
                if letter not in missed:
                    sent[letter] = receipt
                elif receipt.duplicate:
                    pending[letter] = copies[letter]
                else:
                    kept[letter] = missed[letter]
            deduplicates = False
        if sent:
            await remove(sent)
        if failure is not None:
            raise failure
        return kept

    async def _copies_of(self, letters: Sequence[BaseMessage]) -> dict[BaseMessage, DeadLetterCopy]:
        return await copies_of(
            letters,
            queue=self.target.name,
            config=self.target.config,
            describe=self.client.describe_queue,
            clock=self.clock,
            is_exclusive=self.is_exclusive,
        )

    async def _send(
        self, copies: dict[BaseMessage, DeadLetterCopy], *, deduplicates: bool
    ) -> tuple[dict[BaseMessage, Receipt], RaftqError | None]:
        """Return the receipts of the copies that were stored, and the error of the others."""
        for letter, copy in copies.items():
            if shown_id := await self.shown_id(letter):
                copy.headers[SHOWN_DEDUP_ID] = shown_id
            copy.headers.update(self.added_headers(letter))
        stored: dict[BaseMessage, Receipt] = {}
        part: list[BaseMessage] = []
        capacity = await self._capacity()
        levels = self.target.config.get("priorities", 1)
        try:
            await self._keep_senders(copies.values())
            while part := list(copies)[len(stored) :]:
                if capacity is not None:
                    sizes = [self._size_of(letter, copies[letter]) for letter in part]
                    part = part[: await capacity.wait_for_some(sizes)]
                receipts = await self.publish(
                    [self._body_of(letter) for letter in part],
                    keys=[letter.key for letter in part],
                    headers=[copies[letter].headers for letter in part],
                    timestamp=[copies[letter].timestamp for letter in part],
                    priority=[self.priority_in(letter.body, levels) for letter in part],
                    dedup_id=list(map(self._dedup_id_of, part)) if deduplicates else None,
                )
                stored.update(zip(part, receipts, strict=True))
        except RaftqError as error:
            for position, letter in enumerate(part):
                if isinstance(outcome := error.by_position.get(position), Receipt):
                    stored[letter] = outcome
            return stored, error
        return stored, None

    async def _keep_senders(self, copies: Iterable[DeadLetterCopy]) -> None:
        """Let the copies name their SQS senders, as far as this user may. The client leaves the others out."""
        named = [copy.headers for copy in copies if SQS_SENDER_HEADER in copy.headers]
        if not named:
            return
        users = [await each.whoami() for each in await self.clusters()]
        for headers in named:
            sender = headers[SQS_SENDER_HEADER]
            if all(user.name == sender or user.may("manage", self.target.name) for user in users):
                headers[SQS_SENDER_HEADER] = OwnSender(sender)

    async def _capacity(self) -> ReturnCapacity | None:
        """Return what enforces rule 5, if it applies."""
        if self.target.config.get("overflow") == "drop_oldest":
            return ReturnCapacity(await self.clusters(), self.target.name, self.client.timeout)
        return None

    def _size_of(self, letter: BaseMessage, copy: DeadLetterCopy) -> int:
        """Return what a copy counts against `max_bytes`."""
        body_bytes = len(self._body_of(letter))
        if self.target.config.get("encrypted"):
            body_bytes += OVERHEAD_BYTES
        return body_bytes + len(letter.key or b"") + copy.header_bytes

    def _body_of(self, letter: BaseMessage) -> bytes:
        # SQS attributes can ask for encryption in a queue that also has plain bodies, so a marker is needed.
        if self.keyring is not None and wants_marked_bodies(self.target.config):
            return self.keyring.seal_marked(self.target.name, letter.body)
        return letter.body

    def _dedup_id_of(self, letter: BaseMessage) -> str:
        cluster = getattr(letter, "cluster", None)
        partition = letter.partition if cluster is None else f"{cluster}/{letter.partition}"
        time_us = letter.source.time_us(letter.offset)
        former_offset = letter.headers.get(DEAD_HEADER_PREFIX + "offset")
        return f"moved {self.source.id} {partition} {letter.offset} {time_us} {former_offset!r:.20}"

    async def _missed(self, receipts: dict[BaseMessage, Receipt], copies: dict[BaseMessage, DeadLetterCopy]) -> Kept:
        """Return the dead letters whose stored copies have not reached their subscriptions."""
        if not isinstance(self.client, AsyncClient):
            return {}  # A federation's queues have no filters.
        by_receiver: dict[str, dict[BaseMessage, Receipt]] = defaultdict(dict)
        for letter, receipt in receipts.items():
            if receiver := copies[letter].receiver:  # The subscription that must get the copy.
                by_receiver[receiver][letter] = receipt
        missed: Kept = {}
        queue = self.target.name
        for receiver, own in by_receiver.items():
            try:
                statuses = await self.client.message_status(queue, own.values(), subscription=receiver)
            except InvalidArgument:
                missed |= dict.fromkeys(own, missing_refusal(queue, receiver))
                continue
            for letter, status in zip(own, statuses, strict=True):
                if status.reason == FILTERED:
                    missed[letter] = filter_refusal(queue, receiver)
                elif status.state == "unknown" or status.reason == SETTLED_BEFORE:
                    # The subscription may have been recreated since the send. A duplicate beats a loss.
                    missed[letter] = f"subscription {receiver} of {queue} has no record of the copy"
        return missed


def _refused(copies: dict[BaseMessage, DeadLetterCopy]) -> Kept:
    return {letter: copy.refusal for letter, copy in copies.items() if copy.refusal}


async def check_removal(client: AsyncClient, holder: str) -> None:
    """Check that dead letters can be removed from `holder`. Raises: RaftqError.

    Call this before sending copies. A failed removal would leave each message in both queues.
    """
    subscription = await sole_subscription(client, holder)
    await client.redrive(holder, subscription=subscription, offsets=[_NO_MESSAGE], dry_run=True)
    await client.cancel(holder, [_NO_MESSAGE], ready=True)


async def sole_subscription(client: AsyncClient, holder: str) -> str:
    """Return the name of the dead-letter queue's only subscription. Raises: RaftqError."""
    [stats] = await client.queue_stats(holder)
    if len(stats.subscriptions) > 1:
        raise InvalidArgument(
            f"the dead-letter queue {holder!r} has other subscriptions, which would lose these letters; "
            "redrive them from that queue's page in the dashboard"
        )
    return next(iter(stats.subscriptions), DEFAULT_SUBSCRIPTION)


async def return_from_log(
    client: AsyncClient,
    returner: DeadLetterReturner,
    letters: Sequence[WalkedMessage],
    on_removed: Callable[[Sent], None],
) -> Kept:
    """Send back and remove dead letters that were read from the log. Call `check_removal` first.

    Returns those that stay dead. Raises: RaftqError.
    """
    receipts = {each.message: each.receipt for each in letters}

    async def remove(sent: Sent) -> None:
        await client.cancel(returner.source.name, [receipts[each] for each in sent], ready=True)
        on_removed(sent)

    return await returner.run(list(receipts), remove)


class KeyOrder:
    """Finds the dead letters that would overtake an earlier one of their key, in a queue ordered by key."""

    def __init__(self, holder: NamedQueue) -> None:
        self._is_ordered = holder.config.get("ordering") == "key"
        self._first_left: dict[tuple[int, bytes], int] = {}
        """By partition and key, the lowest offset that the pass has left."""

    def leave(self, letters: Iterable[WalkedMessage]) -> None:
        """Note dead letters that this pass cannot return, and a later one can."""
        for each in letters:
            message = each.message
            if self._is_ordered and message.key:
                place = (message.partition, message.key)
                self._first_left[place] = min(message.offset, self._first_left.get(place, message.offset))

    def split(self, letters: Iterable[WalkedMessage]) -> tuple[list[WalkedMessage], Kept]:
        """Return the dead letters that may return, and those that must stay behind one that was left."""
        free: list[WalkedMessage] = []
        behind: Kept = {}
        for each in letters:
            message = each.message
            first_left = self._first_left.get((message.partition, message.key or b""))
            if first_left is not None and first_left < message.offset:
                behind[message] = _BEHIND
            else:
                free.append(each)
        return free, behind
