"""Serves `find_original`: looks up the offset of the first message that was sent with a dedup id.

A partition remembers a hash of each id for the queue's dedup window. If the request has a key, the stored
message must have it too.
"""

from raftq.base.wire import operations as ops
from raftq.broker.server.admin.keys import KeyReader
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.hosted import open_partition


@serves(ops.FIND_ORIGINAL)
async def _find_original(call: ServerCall, fields: ops.FindOriginal) -> ops.Original:
    partition = open_partition(call.machine, *call.partition)
    now = call.group.raft.log_time()
    offset = partition.dedup.find(fields["dedup_hash"], now=now, window=partition.config.dedup_window_us)
    key = fields.get("key")
    if offset is not None and key and KeyReader(call.group).read(partition, offset) != key:
        offset = None
    if offset is not None and partition.unhandled.overlaps(offset, offset + 1):
        return {"offset": offset, "unhandled": True}
    return {"offset": offset}
