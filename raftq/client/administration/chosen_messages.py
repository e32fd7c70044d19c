"""The calls on messages that send receipts or (partition, offset) pairs name: status, cancel, skip and redeliver.

Each call locates the messages first, and then sends its requests to their leaders. `AsyncClient` inherits `skip` and
`redeliver` from `ChosenMessages`, whose docstrings are part of the API reference.

A queue that is deleted and created again reuses its offsets, so the position in an old receipt may now
belong to another message. But a queue with another id may also be a copy of the receipt's queue, made by
a restore, or by mirroring or moving it to another cluster, and there the position can still be right. So
a receipt of another queue counts only if the present queue holds a copy of its batch at the same offset.
"""

from collections import defaultdict
from collections.abc import Iterable
from itertools import batched, groupby
from typing import Any, Final, NamedTuple, cast

from xxhash import xxh3_64_intdigest

from raftq.base.call_errors import after_effect
from raftq.base.ids import DEFAULT_SUBSCRIPTION, QueueId
from raftq.base.limits import MAX_CHOSEN_MESSAGES
from raftq.base.message_outcomes import CHANGES, MessageOutcome
from raftq.base.text.quantities import counted
from raftq.base.wire import operations as ops
from raftq.base.wire.names import check_queue_name, check_subscription
from raftq.client.environment import SECOND_US
from raftq.client.producing.outgoing import SentBatch
from raftq.client.producing.receipts import Receipt
from raftq.client.results import ChangedMessages, MessageState, MessageStatus
from raftq.client.transport.router_cache import QueueInfo
from raftq.client.transport.routing import Router
from raftq.errors import InvalidArgument, QueueFull, QueueNotFound

NamedMessage = Receipt | tuple[int, int]
"""A message as a caller names it."""

UNKNOWN = MessageStatus("unknown")
UNFINISHED = frozenset({"delayed", "ready", "in_flight"})

_CANCELLED_TOGETHER: Final = 1_000
"""A Raft group applies each request as one command, and more offsets would block it for too long."""


class QueuePosition(NamedTuple):
    """Where a message is in its queue."""

    partition: int
    offset: int


class MessageReference(NamedTuple):
    """A message as its caller named it. Only a receipt has a `batch`."""

    position: QueuePosition
    batch: SentBatch | None


class LocatedMessages(NamedTuple):
    """The position of each message in the queue with `queue_id`, or None if it is not there.

    Without a `queue_id`, the caller gave only pairs, which mean whichever queue has the name.
    """

    queue_id: QueueId | None
    positions: list[QueuePosition | None]

    def pairs(self) -> list[list[int]]:
        """Return the positions of the messages that are there, each once, in the form that a request takes."""
        return [list(position) for position in dict.fromkeys(self.positions) if position is not None]


def read_references(messages: Receipt | Iterable[NamedMessage]) -> list[MessageReference]:
    """Convert a caller's receipts or pairs to references. Raises: InvalidArgument."""
    if isinstance(messages, Receipt):
        messages = [messages]
    try:
        return list(map(_read_reference, messages))
    except (TypeError, ValueError) as error:
        raise InvalidArgument("expected a list of receipts, or of pairs (partition, offset)") from error


def _read_reference(message: NamedMessage) -> MessageReference:
    partition, offset, *_ = message
    position = QueuePosition(int(partition), int(offset))
    return MessageReference(position, message.sent_batch if isinstance(message, Receipt) else None)


async def locate(
    router: Router, seconds: float, name: str, references: list[MessageReference], *, refresh: bool = False
) -> LocatedMessages:
    """Find which of the referenced messages the queue that now has this name stores. Raises: QueueNotFound.

    `refresh` looks the queue up again, for a caller whose request cannot name the queue's id.
    """
    batches = dict.fromkeys(each.batch for each in references if each.batch is not None)
    if not batches:
        return LocatedMessages(None, [each.position for each in references])
    queue = await router.queue(name, seconds)
    if refresh or not all(_was_sent_to(router, queue, batch) for batch in batches):
        # Programs cancel and redrive while the metadata group has no leader, so this must not need one.
        queue = await router.recent_queue(name, seconds)
    if any(batch.cluster == router.cluster and batch.queue > queue.id for batch in batches):
        # Ids ascend, so the node that responded is behind.
        queue = await router.current_queue(name, seconds)
    copy_stops = {
        batch: await _copy_stop(router, seconds, queue, batch)
        for batch in batches
        if not _was_sent_to(router, queue, batch)
    }
    positions = [_position_in_copy(each, copy_stops) for each in references]
    return LocatedMessages(queue.id, positions)


def _position_in_copy(reference: MessageReference, copy_stops: dict[SentBatch, int]) -> QueuePosition | None:
    if reference.batch is None or reference.batch not in copy_stops:
        return reference.position
    stop = copy_stops[reference.batch]
    # The receipt of a duplicate has the offset of the original, which may lie below its batch.
    is_copied = max(reference.position.offset, reference.batch.base_offset) < stop
    return reference.position if is_copied else None


def _was_sent_to(router: Router, queue: QueueInfo, batch: SentBatch) -> bool:
    # Every cluster numbers its queues from 1, so the id alone could be a coincidence.
    return batch.queue == queue.id and batch.cluster == router.cluster


def _mirror_producer(batch: SentBatch) -> int:
    """Return the id of the producer that writes the copies in a mirror of the batch's queue."""
    name = f"mirror/{batch.cluster:032x}/{batch.queue}"
    return xxh3_64_intdigest(name.encode()) or 1


async def _copy_stop(router: Router, seconds: float, queue: QueueInfo, batch: SentBatch) -> int:
    """Return the offset up to which the queue has a copy of the batch, or else the batch's first offset."""
    if batch.partition >= len(queue.groups):
        return batch.base_offset
    request = ops.HOLDS_BATCH(
        name=queue.name,
        partition=batch.partition,
        base_offset=batch.base_offset,
        sent_to=batch.queue,
        checksum=batch.checksum,
        mirror_producer=_mirror_producer(batch),
        count=batch.messages,
        producer=batch.producer,
        epoch=batch.epoch,
        sequence=batch.sequence,
        base_time=batch.base_time,
        max_time=batch.max_time,
    )
    reply = await router.call(request, seconds, group=queue.groups[batch.partition])
    return reply["stop"]


def check_positions(references: list[MessageReference]) -> None:
    """Refuse a negative offset, which a send without a quorum ack returns. Raises: InvalidArgument."""
    if any(min(each.position) < 0 for each in references):
        raise InvalidArgument('a position cannot be negative; only a send with acks="quorum" learns its offset')


def status_of(router: Router, queue: str, row: ops.StatusRow) -> MessageStatus:
    state, reason, error, delivery_count, until = row
    if error:
        error = router.keyring.open_error(queue, error)
    return MessageStatus(cast("MessageState", state), reason, error, delivery_count, until / SECOND_US or None)


class StatusLookup:
    """The requests of one call of `message_status`."""

    def __init__(self, router: Router, seconds: float, name: str, subscription: str) -> None:
        self._router = router
        self._seconds = seconds
        self._name = name
        self._subscription = subscription

    async def run(self, references: list[MessageReference], queue_id: int | None) -> list[MessageStatus]:
        check_positions(references)
        located = await locate(self._router, self._seconds, self._name, references)
        if queue_id is not None:
            return await self._ask_all(located._replace(queue_id=QueueId(queue_id)))
        statuses = await self._ask_all(located)
        if located.queue_id is None or UNKNOWN not in statuses:
            return statuses
        # The client's metadata may be from before a restore, which gives the same messages a new queue.
        present = await self._router.queue(self._name, self._seconds, refresh=True)
        if present.id == located.queue_id:
            return statuses
        located = await locate(self._router, self._seconds, self._name, references)
        return await self._ask_all(located)

    async def _ask_all(self, located: LocatedMessages) -> list[MessageStatus]:
        by_partition: dict[int, list[QueuePosition]] = defaultdict(list)
        for position in dict.fromkeys(filter(None, located.positions)):
            by_partition[position.partition].append(position)
        statuses: dict[QueuePosition | None, MessageStatus] = {None: UNKNOWN}
        for partition, positions in by_partition.items():
            for page in batched(positions, ops.STATUSES_MAX, strict=False):
                found = await self._ask(located.queue_id, partition, [each.offset for each in page])
                statuses.update(zip(page, found, strict=True))
        return [statuses[position] for position in located.positions]

    async def _ask(self, expected_id: QueueId | None, partition: int, offsets: list[int]) -> list[MessageStatus]:
        queue = await self._router.queue(self._name, self._seconds)
        if partition >= len(queue.groups):
            queue = await self._router.current_queue(self._name, self._seconds)
        if partition >= len(queue.groups):
            return [UNKNOWN] * len(offsets)
        request = ops.MESSAGE_STATUS(
            name=self._name,
            subscription=self._subscription,
            partition=partition,
            offsets=[[partition, offset] for offset in offsets],
            id=expected_id,
        ).without_nulls()
        ops.MESSAGE_STATUS.check(request)
        try:
            reply = await self._router.call(request, self._seconds, group=queue.groups[partition])
        except InvalidArgument:
            # The queue may have been created again, with fewer partitions.
            if (await self._router.current_queue(self._name, self._seconds)).id == queue.id:
                raise
            return await self._ask(expected_id, partition, offsets)
        statuses: list[MessageStatus] = []
        for row, equal in groupby(reply["statuses"]):  # Adjacent messages often share theirs.
            statuses += [status_of(self._router, self._name, row)] * len(list(equal))
        return statuses


class ChosenMessages:
    """The methods of `AsyncClient` that change chosen messages in one subscription."""

    _router: Router
    _seconds: float

    async def skip(
        self,
        name: str,
        receipts: Receipt | Iterable[Receipt | tuple[int, int]],
        *,
        subscription: str = DEFAULT_SUBSCRIPTION,
    ) -> ChangedMessages:
        """Make messages dead letters of one subscription, with the reason "skipped". No other is affected.

        A message that is ready, scheduled or waits for a retry is "skipped", and its key goes on at once. One in
        flight has the outcome "after_delivery": it becomes a dead letter when its delivery ends, even by an
        ack, and its key waits until then. The other outcomes change nothing: "dead", "finished" if it is
        acknowledged or discarded, and "unknown".

        Args:
            name: The name of the queue.
            receipts: Receipts of the sends, or (partition, offset) pairs.
            subscription: The name of the subscription.

        Raises:
            InvalidArgument: The subscription or a partition does not exist.
            QueueNotFound: The queue does not exist.
            UnsupportedVersion: The cluster is below feature level 10.
        """
        return await MessageChange(self._router, self._seconds, ops.SKIP, name, subscription).run(receipts)

    async def redeliver(
        self,
        name: str,
        receipts: Receipt | Iterable[Receipt | tuple[int, int]],
        *,
        subscription: str = DEFAULT_SUBSCRIPTION,
    ) -> ChangedMessages:
        """Give one subscription messages again: its dead letters, or any that a log retains.

        A message that is "redelivered" waits while another of its key is in flight, and a scheduled one until it
        is due. One in flight has the outcome "after_delivery": it comes again when its delivery ends, even by an ack.
        The other outcomes change nothing: "waiting" for its delivery, "forwarding" to the dead-letter queue,
        "not_retained", "removed" by key, "cancelled", "duplicate", "expired", "filtered" by the subscription's
        present filter, "foreign" if it has returned to another subscription, and "unknown".

        Args:
            name: The name of the queue.
            receipts: Receipts of the sends, or (partition, offset) pairs.
            subscription: The name of the subscription.

        Raises:
            InvalidArgument: The subscription or a partition does not exist.
            QueueFull: The messages do not fit the queue's size limits.
            QueueNotFound: The queue does not exist.
            UnsupportedVersion: The cluster is below feature level 10.
        """
        return await MessageChange(self._router, self._seconds, ops.REDELIVER, name, subscription).run(receipts)


class MessageChange:
    """The requests of one call."""

    def __init__(
        self,
        router: Router,
        seconds: float,
        operation: ops.Operation[..., Any, ops.MessageOutcomes],
        name: str,
        subscription: str,
    ) -> None:
        self._router = router
        self._seconds = seconds
        self._operation = operation
        self._name = check_queue_name(name)
        self._subscription = check_subscription(subscription)

    async def run(self, receipts: Receipt | Iterable[NamedMessage], queue_id: int | None = None) -> ChangedMessages:
        references = read_references(receipts)
        check_positions(references)
        queue = await self._router.recent_queue(self._name, self._seconds)
        located = await locate(self._router, self._seconds, self._name, references)
        if not {located.queue_id, queue_id} <= {None, queue.id}:
            raise QueueNotFound(f"queue {self._name!r} was deleted and recreated")
        by_partition = defaultdict(list)
        for position in dict.fromkeys(filter(None, located.positions)):
            by_partition[position.partition].append(position)
        queue = await self._with_partition(queue, max(by_partition, default=0))
        outcomes: dict[QueuePosition | None, MessageOutcome] = {None: "unknown"}
        count = 0
        for positions in by_partition.values():
            for start in range(0, len(positions), MAX_CHOSEN_MESSAGES):
                page = positions[start : start + MAX_CHOSEN_MESSAGES]
                with after_effect(has_effect=count > 0):
                    found = await self._request(queue, page)
                outcomes.update(zip(page, found, strict=True))
                count += sum(each in CHANGES for each in found)
        return ChangedMessages(count, tuple(outcomes[position] for position in located.positions))

    async def _with_partition(self, queue: QueueInfo, partition: int) -> QueueInfo:
        """Refuse a partition that does not exist, before any message is changed."""
        if partition >= len(queue.groups):  # The node that has described the queue may lag.
            current = await self._router.current_queue(self._name, self._seconds)
            queue = current if current.id == queue.id else queue
        if partition >= len(queue.groups):
            raise InvalidArgument(f"queue {self._name!r} has {counted(len(queue.groups), 'partition')}")
        return queue

    async def _request(self, queue: QueueInfo, page: list[QueuePosition]) -> list[MessageOutcome]:
        partition = page[0].partition
        request = self._operation(
            name=self._name,
            id=queue.id,
            subscription=self._subscription,
            partition=partition,
            offsets=list(map(list, page)),
            call=self._router.outside.entropy.bits(62) + 1,
        )
        self._operation.check(request)
        reply = await self._router.call(request, self._seconds, group=queue.groups[partition], no_retry=(QueueFull,))
        return cast("list[MessageOutcome]", reply["outcomes"])


class Cancellation:
    """Cancels messages in the queue that now has `name`, if they were sent to it or to a queue that it copies."""

    def __init__(self, router: Router, seconds: float, name: str, *, ready: bool) -> None:
        self._router = router
        self._seconds = seconds
        self._name = name
        self._ready = ready

    async def run(self, references: list[MessageReference]) -> int:
        """Returns how many of the messages are cancelled."""
        while True:
            located = await locate(self._router, self._seconds, self._name, references)
            try:
                return await self._cancel_all(located)
            except QueueNotFound:
                if located.queue_id is None:
                    raise
                present = await self._router.recent_queue(self._name, self._seconds)
                if present.id == located.queue_id:  # That may come from a node that lags.
                    present = await self._router.current_queue(self._name, self._seconds)
                if present.id == located.queue_id:
                    raise

    async def _cancel_all(self, located: LocatedMessages) -> int:
        pairs = located.pairs()
        cancelled = 0
        for start in range(0, len(pairs), _CANCELLED_TOGETHER):
            page = pairs[start : start + _CANCELLED_TOGETHER]
            with after_effect(has_effect=cancelled > 0):
                cancelled += await self._cancel(page, located.queue_id)
        return cancelled

    async def _cancel(self, pairs: list[list[int]], queue_id: QueueId | None) -> int:
        """Send one request. Raises: QueueNotFound, also if the name now belongs to a queue with another id."""
        request = ops.CANCEL(name=self._name, offsets=pairs, id=queue_id, ready=True if self._ready else None)
        reply = await self._router.call(request.without_nulls(), self._seconds)
        return reply["cancelled"]
