"""Makes a partition's `erased_before` cover the other groups that it has moved from or to.

`describe_queue` reports that time: messages that were due for erasure before it have left every disk. But
the group that a partition has left keeps its batches, and the target of an unfinished or cancelled move has
copies of them. A report from the partition's own group alone could be false.
"""

from collections.abc import Mapping

from raftq.base.ids import GroupId, Partition, QueueId
from raftq.base.wire import operations as ops
from raftq.broker.metadata import MetadataMachine
from raftq.broker.metadata.records import OUTSIDE
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import RaftqError


async def add_groups_of_moves(call: ServerCall, queue: QueueId, rows: Mapping[int, ops.PartitionStatus]) -> None:
    """Lower `erased_before` in each row that has erasure. A group that fails to respond makes it unknown."""
    if not any("erasure" in row for row in rows.values()):
        return
    statuses: dict[GroupId, ops.ErasureStatus] = {}
    for partition, group in _groups_of_moves(call.metadata, queue):
        row = rows.get(partition)
        if row is None or "erasure" not in row or group == row["group"]:
            continue
        if group not in statuses:
            statuses[group] = await _status(call, group, queue)
        _lower(row["erasure"], statuses[group], group)


def _groups_of_moves(metadata: MetadataMachine, queue: QueueId) -> list[tuple[Partition, GroupId]]:
    """The source and the target of each past or running move, as far as those groups still exist."""
    history = metadata.queue_history.get(queue)
    past = history.moves if history else ()
    running = [part for move in metadata.partition_moves() for part in move.parts if part.queue == queue]
    involved = {(move.partition, group) for move in past for group in (move.source, move.target)}
    involved |= {(part.partition, group) for part in running for group in (part.source, part.target)}
    return [
        (partition, group)
        for partition, group in sorted(involved)
        if group != OUTSIDE and metadata.group(group) is not None
    ]


async def _status(call: ServerCall, group: GroupId, queue: QueueId) -> ops.ErasureStatus:
    if not call.cluster.can_reach([group]):
        return _unknown("it has no leader")
    try:
        reply = await call.cluster.call(ops.GROUP_DESCRIBE(group=group, queue=queue, partitions=[]))
    except RaftqError:
        return _unknown("it does not answer")
    return reply.get("erasure", _unknown("none of its nodes has --erase-within"))


def _unknown(reason: str) -> ops.ErasureStatus:
    return {"within_us": 0, "erased_before": None, "blocker": reason}


def _lower(own: ops.ErasureStatus, other: ops.ErasureStatus, group: GroupId) -> None:
    if own["erased_before"] is None or other["erased_before"] is None:
        own["erased_before"] = None
    else:
        own["erased_before"] = min(own["erased_before"], other["erased_before"])
    if other["blocker"] and not own["blocker"]:
        own["blocker"] = f"a move has involved group {group}; {other['blocker']}"
