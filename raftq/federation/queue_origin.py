"""Gives a queue a stable identity, by which a mirror recognizes its source under another cluster id or queue id.

A move, a restore, a promotion and a recovery change those. The identity is the pair that the queue had when it was
first moved or mirrored. It is kept in the name of a cursor, because cursors go with a queue and are no part of its
configuration.
"""

from raftq.base.reserved_names import ORIGIN_CURSOR_PREFIX
from raftq.base.wire import operations as ops
from raftq.client.partitions import PartitionClient
from raftq.client.transport.router_cache import QueueInfo


async def origin(client: PartitionClient, queue: QueueInfo) -> str:
    """Return the queue's identity, as "CLUSTER_ID/QUEUE_ID"."""
    for name in sorted(await client.cursors(queue.name)):
        if name.startswith(ORIGIN_CURSOR_PREFIX):
            return name.removeprefix(ORIGIN_CURSOR_PREFIX).replace("-", "/")
    return f"{await client.cluster_id()}/{queue.id}"


async def record_origin(client: PartitionClient, queue: QueueInfo) -> None:
    """Store the queue's identity in a cursor, before the queue moves or is mirrored."""
    name = ORIGIN_CURSOR_PREFIX + (await origin(client, queue)).replace("/", "-")
    await client.call(ops.COMMIT_CURSOR(name=queue.name, cursor=name, partition=0, offset=0))
