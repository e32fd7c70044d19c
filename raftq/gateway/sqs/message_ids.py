"""Derives a message's SQS `MessageId` and `SequenceNumber` from its queue, partition and offset."""

from contextlib import suppress

from raftq import AsyncClient
from raftq.base.reserved_names import DEAD_HEADER_PREFIX
from raftq.client.internal.messages import BaseMessage
from raftq.errors import AccessDenied, QueueNotFound
from raftq.gateway.federation import partition_name
from raftq.gateway.sqs.call import SqsCall, fetch
from raftq.gateway.sqs.sqs_queue import SqsQueue
from raftq.jobs.calls.names import sqs_id_at


def message_id(queue: SqsQueue, partition: object, offset: object) -> str:
    """Derive the id from the position, so messages of non-SQS clients have one too, and duplicates share it."""
    return sqs_id_at(f"{queue.name} {queue.id} {queue.setting('CreatedTimestamp')}", partition, offset)


async def storing_queue(call: SqsCall, cached: SqsQueue, queue_id: int | None) -> SqsQueue:
    """Return the queue that has stored a message, given the id in its receipt or delivery. Raises: RaftqError.

    The cache may still have a deleted queue of that name, whose messages had the same positions and so the same ids.
    """
    has_comparable_ids = isinstance(call.client, AsyncClient)  # Each part of a federated queue has an id of its own.
    if has_comparable_ids and queue_id not in (None, cached.id):
        return await fetch(call.client, cached.name)
    return cached


def sequence_number(partition: int, offset: int) -> str:
    return f"1{offset:015}{partition:04}"


async def original_id(call: SqsCall, queue: SqsQueue, message: BaseMessage) -> str:
    """Return the id to show for a message. A dead letter keeps its first id.

    For a dead letter of a queue that a native client created, that works only while that queue exists.
    """
    headers = message.headers
    if len(first := str(headers.get(DEAD_HEADER_PREFIX + "first-position", "")).rsplit(" ", 2)) == 3:
        return sqs_id_at(first[0], partition_name(message, first[1]), first[2])
    if DEAD_HEADER_PREFIX + "offset" in headers:
        with suppress(QueueNotFound, AccessDenied):
            source = await call.cache.get(call.client, str(headers.get(DEAD_HEADER_PREFIX + "queue")))
            if source.number("CreatedTimestamp") <= message.timestamp:
                return message_id(
                    source,
                    partition_name(message, headers.get(DEAD_HEADER_PREFIX + "partition")),
                    headers[DEAD_HEADER_PREFIX + "offset"],
                )
    return message_id(queue, partition_name(message, message.partition), message.offset)
