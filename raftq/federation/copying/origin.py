"""The identity by which mirrors know their source: the cluster and id that it had before any exact move.

It is kept in the name of a cursor, because cursors move with a queue and are no part of its configuration.
"""

from typing import Final

from raftq.client.partitions import PartitionClient
from raftq.client.transport.queue_info import QueueInfo
from raftq.wire import operations as ops

ORIGIN_PREFIX: Final = "raftq-origin-"


async def origin(client: PartitionClient, queue: QueueInfo) -> str:
    """Returns "CLUSTER_ID/QUEUE_ID"."""
    for name in sorted(await client.cursors(queue.name)):
        if name.startswith(ORIGIN_PREFIX):
            return name.removeprefix(ORIGIN_PREFIX).replace("-", "/")
    return f"{await client.cluster_id()}/{queue.id}"


async def record_origin(client: PartitionClient, queue: QueueInfo) -> None:
    """Let the queue keep its identity in another cluster."""
    name = ORIGIN_PREFIX + (await origin(client, queue)).replace("/", "-")
    await client.call(ops.COMMIT_CURSOR(name=queue.name, cursor=name, partition=0, offset=0))
