"""Carries out `AsyncClient.message_status`: it requests the state of some messages from their leaders."""

from collections import defaultdict
from itertools import batched, groupby
from typing import cast

from raftq.base.ids import QueueId
from raftq.base.wire import operations as ops
from raftq.client.administration.positions import LocatedMessages, MessageReference, QueuePosition, locate
from raftq.client.ports import SECOND_US
from raftq.client.results import MessageState, MessageStatus
from raftq.client.transport.routing import Router
from raftq.errors import InvalidArgument

UNKNOWN = MessageStatus("unknown")
UNFINISHED = frozenset({"delayed", "ready", "in_flight"})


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
