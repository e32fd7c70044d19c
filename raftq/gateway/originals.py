"""Looks up the first message that was sent with a dedup id, without publishing a duplicate.

The SQS gateway uses it to tell whether a send to a FIFO queue repeats an earlier one.
"""

from typing import NamedTuple

from raftq import AsyncClient
from raftq.base.batch import dedup_hash
from raftq.base.placement.partitioner import partition_for
from raftq.base.wire import operations as ops
from raftq.client.internal.requests import older_nodes, router_of
from raftq.errors import InvalidArgument, ProtocolError, UnsupportedVersion


class OriginalPosition(NamedTuple):
    """The position of the first message with a dedup id. Only a federation names the `cluster`."""

    partition: int
    offset: int
    cluster: str | None = None


async def find_original(
    client: AsyncClient, queue: str, *, key: bytes, dedup_id: str, compares_key: bool
) -> OriginalPosition | None:
    """Return the message that one with this key and id would duplicate. Below feature level 4, return None.

    With `compares_key`, the original counts only if it is known to have the same key.

    Raises: RaftqError.
    """
    router = router_of(client)
    info = await router.queue(queue, client.timeout)
    partition = partition_for(key, len(info.groups))
    request = ops.FIND_ORIGINAL(
        name=queue, partition=partition, dedup_hash=dedup_hash(dedup_id.encode()), key=key if compares_key else None
    )
    try:
        reply = await router.call(request, client.timeout, group=info.groups[partition])
    except UnsupportedVersion:
        return None
    except InvalidArgument:  # The queue may have been created again, with fewer partitions.
        if (await router.queue(queue, client.timeout, refresh=True)).id == info.id:
            raise
        return await find_original(client, queue, key=key, dedup_id=dedup_id, compares_key=compares_key)
    except ProtocolError as error:
        if not older_nodes.lacks_operation(error):
            raise
        return None
    return None if reply["offset"] is None else OriginalPosition(partition, reply["offset"])
