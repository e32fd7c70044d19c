"""The client's methods `skip` and `redeliver`, which change chosen messages in one subscription.

`AsyncClient` inherits them. Their docstrings are part of the API reference.
"""

from collections import defaultdict
from collections.abc import Iterable
from typing import Any, cast

from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.base.limits import MAX_CHOSEN_MESSAGES
from raftq.base.message_outcomes import CHANGES, MessageOutcome
from raftq.base.partial_effects import after_effect
from raftq.base.text.plurals import counted
from raftq.base.wire import operations as ops
from raftq.base.wire.control import check_queue_name, check_subscription
from raftq.client.administration.message_status import check_positions
from raftq.client.administration.positions import NamedMessage, QueuePosition, locate, read_references
from raftq.client.producing.receipts import Receipt
from raftq.client.results import ChangedMessages
from raftq.client.transport.queue_info import QueueInfo
from raftq.client.transport.routing import Router
from raftq.errors import InvalidArgument, QueueFull, QueueNotFound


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
