"""Publishes the messages of concurrent SQS sends with few requests to the cluster, each with its own outcome.

A *round* is the messages of one send that are published at once. The client cuts a round into raftq
batches, by partition and by size, and each batch succeeds or fails as a whole.

Rules:

1. A key's messages in a round are all in one batch, and a failure ends the send. So no message
   overtakes a failed one with the same key.
2. Concurrent rounds share a batch only if they come from one user, and either all need the same partition
   or none needs any. Otherwise a round could wait for a partition that it does not need. For the same reason,
   nothing is shared in a queue that is split over clusters: the client would spread a shared request over all.
3. Nothing is shared in a queue with a size limit. A shared batch could be refused although some of
   its sends would fit.
4. After a refusal that one send may have caused, each is sent again by itself.
"""

import asyncio
from collections.abc import Hashable, Sequence
from typing import Any, Final, NamedTuple

from raftq import Receipt
from raftq.base.coalescing import RequestCoalescer, Resend, SharedCall
from raftq.base.env.clock import RealClock
from raftq.client.internal.own_sends import BATCH_BYTES, fixed_partition, full_at, size_in_batch
from raftq.errors import InvalidArgument, MessageTooLarge, QueueFull, RaftqError
from raftq.gateway.clients import GatewayClient
from raftq.gateway.sqs.sqs_queue import SqsQueue

NO_DELAY: Final = 1e-6
"""Overrides the queue's delay. To raftq, 0 means the queue's delay."""
_LONG_AGO: Final = 1.0
"""A `deliver_at` that has always passed, in seconds since 1970."""
_LIMIT_PAUSES: Final = (0.02, 0.1, 0.5, 2.0)
_CAUSED_BY_ONE: Final = (InvalidArgument, MessageTooLarge, QueueFull)
"""The refusals of a batch that a single message can cause."""

Published = Receipt | RaftqError


class OutgoingMessage(NamedTuple):
    """A valid message, with its body as it is to be stored."""

    body: bytes
    key: bytes | None
    headers: dict[str, Any]
    delay: float | None
    dedup_id: str | None

    @property
    def is_delayed(self) -> bool:
        return self.delay not in (None, NO_DELAY)


class _SendRound(NamedTuple):
    """The messages of one SQS send that are published at once."""

    client: GatewayClient
    queue: SqsQueue
    messages: Sequence[OutgoingMessage]


class SqsPublisher:
    """Publishes the sends of one gateway worker."""

    def __init__(self) -> None:
        self._sharing = RequestCoalescer(_RoundSender(), RealClock(), in_bursts=True)

    async def publish(
        self, client: GatewayClient, queue: SqsQueue, messages: Sequence[OutgoingMessage]
    ) -> list[Published]:
        """Wait for a quorum, and return each message's receipt or error."""
        outcomes: list[Published] = []
        while remaining := messages[len(outcomes) :]:
            next_round = _SendRound(client, queue, remaining[: _round_length(queue, remaining)])
            group = _batching_group_of(next_round)
            if group is None:
                outcomes += await _publish_alone(next_round)
            else:
                outcomes += await self._sharing.call(group, next_round)
            errors = [outcome for outcome in outcomes if isinstance(outcome, RaftqError)]
            if errors:
                outcomes += [errors[0]] * (len(messages) - len(outcomes))
        return outcomes


def _round_length(queue: SqsQueue, messages: Sequence[OutgoingMessage]) -> int:
    """How many of the first messages can be published at once (rule 1)."""
    if len(messages) == 1:
        return 1
    batch_limit = full_at(queue.config, max(queue.partitions, 1))
    size = 0
    keys: set[bytes] = set()
    for position, message in enumerate(messages):
        size += _size_of(message)
        is_in_first_batch = size <= batch_limit.size and position < batch_limit.messages
        if message.key in keys and not is_in_first_batch:
            return position
        if message.key is not None:
            keys.add(message.key)
    return len(messages)


def _batching_group_of(sending: _SendRound) -> Hashable | None:
    """Return a key that is equal for rounds which may share a batch, or None if this one goes alone."""
    client, queue, messages = sending
    has_size_limit = bool(queue.config.get("max_messages") or queue.config.get("max_bytes"))
    is_unavailable = not queue.partitions  # A federation then knows nothing of its options.
    if has_size_limit or queue.is_split or is_unavailable:
        return None
    partitions = {fixed_partition(each.key, each.dedup_id, queue.partitions) for each in messages}
    if len(partitions) > 1:
        return None
    # In a batch with a delayed message, `NO_DELAY` becomes a real delay of a microsecond. A receive that
    # follows at once could miss such a message, so delayed and immediate rounds stay apart.
    has_delays = any(each.is_delayed for each in messages)
    return client, queue.name, partitions.pop(), has_delays


class _BatchCapacity:
    """Keeps a shared request within one batch, so that rule 1 holds for each member."""

    def __init__(self) -> None:
        self._bytes = 0

    def take(self, sending: _SendRound, /) -> bool:
        size = sum(map(_size_of, sending.messages))
        if self._bytes + size > BATCH_BYTES:
            return False
        self._bytes += size
        return True


def _size_of(message: OutgoingMessage) -> int:
    """Return the message's size in a batch, if the client encrypts it."""
    try:
        return size_in_batch(message.body, message.key, message.headers)
    except InvalidArgument:
        return BATCH_BYTES + 1  # It shares no batch, and the client refuses it.


class _RoundSender:
    """Sends rounds alone or merged, for the client's generic request coalescing."""

    def new_capacity(self) -> _BatchCapacity:
        return _BatchCapacity()

    async def send_alone(self, sending: _SendRound, _waited_us: int, /) -> list[Published]:
        return await _publish_alone(sending)

    async def send_together(self, members: Sequence[SharedCall[_SendRound, list[Published]]], /) -> Resend | None:
        first = members[0].item
        messages = [message for member in members for message in member.item.messages]
        bodies = [message.body for message in messages]
        outcomes: list[Published]
        try:
            outcomes = list(
                await first.client.send_many(first.queue.name, bodies, acks="quorum", **send_options(messages))
            )
        except RaftqError as error:
            outcomes = _outcomes_in(error, len(messages))
        resend = None
        start = 0
        for member in members:
            stop = start + len(member.item.messages)
            if all(map(_may_be_anothers_fault, outcomes[start:stop])):
                resend = Resend.ALONE
            else:
                member.succeed(outcomes[start:stop])
            start = stop
        return resend


def _may_be_anothers_fault(outcome: Published) -> bool:
    """Return whether to resend alone. A message with an unknown outcome is not: it could be stored twice."""
    return isinstance(outcome, _CAUSED_BY_ONE) and outcome.outcome == "not_applied"


async def _publish_alone(sending: _SendRound) -> list[Published]:
    client, queue, messages = sending
    bodies = [message.body for message in messages]
    try:
        return list(await publish_bodies(client, queue, bodies, **send_options(messages)))
    except RaftqError as error:
        return _outcomes_in(error, len(messages))


def _outcomes_in(error: RaftqError, count: int) -> list[Published]:
    return [error.by_position.get(position, error) for position in range(count)]


def send_options(messages: Sequence[OutgoingMessage]) -> dict[str, Any]:
    """The arguments of `send_many`, without the columns that no message uses."""
    columns: dict[str, list[Any]] = {
        "keys": [each.key for each in messages],
        "headers": [each.headers for each in messages],
        "dedup_id": [each.dedup_id for each in messages],
    }
    if any(each.is_delayed for each in messages):
        columns["delay"] = [each.delay for each in messages]
    else:
        # A time in the past needs no timer, so the next receive finds the message.
        columns["deliver_at"] = [_LONG_AGO if each.delay else None for each in messages]
    return {name: column for name, column in columns.items() if any(column)}


async def publish_bodies(
    client: GatewayClient, queue: SqsQueue, bodies: list[bytes], **options: Any
) -> Sequence[Receipt]:
    """Send stored bodies in a request of their own, and wait for a quorum.

    Switching encryption on raises a queue's size limit. A producer learns of that only after it
    has refused a message, so a body within the current limit is tried again.
    """
    for pause in _LIMIT_PAUSES:
        try:
            return await client.send_many(queue.name, bodies, acks="quorum", **options)
        except MessageTooLarge as error:
            is_unsent = error.outcome == "not_applied" and len(error.failed) in (0, len(bodies))
            if not is_unsent or max(map(len, bodies)) > queue.stored_bytes:
                raise
        await asyncio.sleep(pause)
    return await client.send_many(queue.name, bodies, acks="quorum", **options)
