"""Derives a message's SQS `MessageId` and `SequenceNumber` from its queue, partition and offset."""

from contextlib import suppress

from raftq.base.reserved_names import DEAD_HEADER_PREFIX
from raftq.client.internal.messages import BaseMessage
from raftq.errors import AccessDenied, QueueNotFound
from raftq.federation.internal.serving import GatewayFederatedClient
from raftq.gateway.federation import cluster_of, partition_name
from raftq.gateway.sqs.call import SqsCall, fetch
from raftq.gateway.sqs.sqs_queue import SqsQueue
from raftq.jobs.calls.names import sqs_id_at


def message_id(queue: SqsQueue, partition: object, offset: object) -> str:
    """Derive the id from the position, so messages of non-SQS clients have one too, and duplicates share it."""
    return sqs_id_at(f"{queue.name} {queue.id} {queue.setting('CreatedTimestamp')}", partition, offset)


async def storing_queue(call: SqsCall, cached: SqsQueue, queue_id: int | None, cluster: str | None) -> SqsQueue:
    """Return the queue that has stored a message, given where its receipt or delivery is from. Raises: RaftqError.

    The cache may still have a deleted queue of that name, whose messages had the same positions and so the same ids.
    """
    client = call.client
    if queue_id is None:
        return cached
    if not isinstance(client, GatewayFederatedClient):
        is_current = queue_id == cached.id
    elif cluster is None:
        is_current = True
    else:  # Each part of a federated queue has an id of its own.
        is_current = await client.is_current(cached.name, revision=cached.id, cluster=cluster, part_id=queue_id)
    return cached if is_current else await fetch(client, cached.name)


def sequence_number(partition: int, offset: int) -> str:
    """It has 20 digits at any offset, so that programs may compare it as text."""
    return f"{10**15 + offset}{partition:04}"


async def original_id(call: SqsCall, queue: SqsQueue, message: BaseMessage) -> str:
    """Return the id to show for a message. A dead letter keeps its first id.

    For a dead letter of a federated queue, or of one that a native client created, that works only while that
    queue exists.
    """
    headers = message.headers
    if len(first := str(headers.get(DEAD_HEADER_PREFIX + "first-position", "")).rsplit(" ", 2)) == 3:
        identity, partition, offset = first
        if source := await _federated_source(call, identity, cluster_of(message)):
            return message_id(source, partition_name(message, partition), offset)
        return sqs_id_at(identity, partition_name(message, partition), offset)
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


async def _federated_source(call: SqsCall, identity: str, cluster: str | None) -> SqsQueue | None:
    """Return the federated queue that has the part with this identity. Raises: RaftqError.

    A node knows only the id of its part, and message ids are derived from the id of the whole queue.
    """
    client = call.client
    if cluster is None or not isinstance(client, GatewayFederatedClient):
        return None
    name, _, rest = identity.partition(" ")
    part_id, _, _created = rest.partition(" ")
    with suppress(QueueNotFound, AccessDenied):
        source = await call.cache.get(client, name)
        if str(await client.part_id(name, cluster)) == part_id:
            return source
    return None
