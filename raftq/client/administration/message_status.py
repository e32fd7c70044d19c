"""Asks the leaders of a queue's partitions what has become of some messages."""

from collections.abc import Iterable
from operator import index
from typing import NamedTuple

from raftq.client.compat import older_nodes
from raftq.client.ports import SECOND_US
from raftq.client.producing.receipts import Receipt
from raftq.client.results import MessageStatus
from raftq.client.transport.routing import Router
from raftq.errors import InvalidArgument, ProtocolError
from raftq.ids import GroupId, QueueId
from raftq.wire import operations as ops

_UNKNOWN = MessageStatus("unknown")


class _Origin(NamedTuple):
    """Messages with the same origin share a request. Only a receipt names a `group`."""

    partition: int
    group: GroupId | None


class _Message(NamedTuple):
    origin: _Origin
    offset: int
    entry_index: int


class StatusLookup:
    """The requests of one call of `message_status`."""

    def __init__(
        self, router: Router, seconds: float, name: str, subscription: str, queue_id: int | None
    ) -> None:
        self._router = router
        self._seconds = seconds
        self._name = name
        self._subscription = subscription
        self._queue_id = None if queue_id is None else QueueId(queue_id)

    async def run(self, receipts: Iterable[Receipt | tuple[int, int]]) -> list[MessageStatus]:
        messages = _read_messages(receipts)
        by_origin: dict[_Origin, list[_Message]] = {}
        for message in dict.fromkeys(messages):
            by_origin.setdefault(message.origin, []).append(message)
        statuses: dict[_Message, MessageStatus] = {}
        for origin, members in by_origin.items():
            for start in range(0, len(members), ops.STATUSES_MAX):
                page = members[start : start + ops.STATUSES_MAX]
                statuses.update(zip(page, await self._ask(origin, page), strict=True))
        return [statuses[message] for message in messages]

    async def _ask(self, origin: _Origin, messages: list[_Message]) -> list[MessageStatus]:
        queue = await self._router.queue(self._name, self._seconds)
        if origin.partition >= len(queue.groups):
            queue = await self._router.current_queue(self._name, self._seconds)
        if origin.partition >= len(queue.groups):
            return [_UNKNOWN] * len(messages)
        request = ops.MESSAGE_STATUS(
            name=self._name,
            subscription=self._subscription,
            partition=origin.partition,
            messages=[[message.offset, message.entry_index] for message in messages],
            receipt_group=origin.group,
            id=self._queue_id,
        ).without_nulls()
        ops.MESSAGE_STATUS.check(request)
        group = queue.groups[origin.partition]
        try:
            reply = await self._router.call(request, self._seconds, group=group)
        except InvalidArgument:
            # The queue may have been created again, with fewer partitions.
            if (await self._router.current_queue(self._name, self._seconds)).id == queue.id:
                raise
            return await self._ask(origin, messages)
        except ProtocolError as error:
            if older_nodes.lacks_operation(error):
                raise older_nodes.too_old("the status of a message needs raftq 0.6") from error
            raise
        return [
            MessageStatus(state, reason, error, delivery_count, until / SECOND_US or None)
            for state, reason, error, delivery_count, until in reply["statuses"]
        ]


def _read_messages(receipts: Iterable[Receipt | tuple[int, int]]) -> list[_Message]:
    """Raises: InvalidArgument."""
    try:
        messages = list(map(_read_message, receipts))
    except (TypeError, ValueError) as error:
        raise InvalidArgument(
            "expected a list of receipts, or of pairs (partition, offset)"
        ) from error
    if any(message.offset < 0 or message.origin.partition < 0 for message in messages):
        raise InvalidArgument(
            'a position cannot be negative; only a send with acks="quorum" learns its offset'
        )
    return messages


def _read_message(receipt: Receipt | tuple[int, int]) -> _Message:
    if isinstance(receipt, Receipt):
        return _Message(_Origin(receipt.partition, receipt.group), receipt.offset, receipt.index)
    partition, offset, *_ = receipt
    return _Message(_Origin(index(partition), None), index(offset), 0)
