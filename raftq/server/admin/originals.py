"""The `find_original` operation: the message that a partition remembers for a dedup id."""

from raftq.server.admin.keys import KeyReader
from raftq.server.routing.dispatcher import serves
from raftq.server.routing.server_call import ServerCall
from raftq.server.stats.hosted import open_partition
from raftq.wire import operations as ops


@serves(ops.FIND_ORIGINAL)
async def _find_original(call: ServerCall, fields: ops.FindOriginal) -> ops.Original:
    partition = open_partition(call.machine, *call.partition)
    now = call.group.raft.log_time()
    offset = partition.dedup.find(
        fields["dedup_hash"], now=now, window=partition.config.dedup_window_us
    )
    key = fields.get("key")
    if offset is not None and key and KeyReader(call.group).read(partition, offset) != key:
        offset = None
    return {"offset": offset}
