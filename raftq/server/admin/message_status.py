"""The `message_status` operation: what has become of some messages of one partition.

A queue that is deleted and created again reuses its offsets, and a receipt does not name the queue's id.
It does name a log entry, and every entry of the earlier queue precedes those of the later one. Without
that comparison, an old receipt would get the status of another message.
"""

from raftq.errors import Corrupted, InvalidArgument, RaftqError, ReplicaDamaged
from raftq.ids import GroupId, Offset
from raftq.metadata.history import known_queues
from raftq.queue.administration.statuses import UNKNOWN, Status, statuses
from raftq.queue.state.partition import Partition
from raftq.server.routing.dispatcher import serves
from raftq.server.routing.eager import Signal
from raftq.server.routing.server_call import ServerCall
from raftq.server.stats.hosted import open_partition
from raftq.wire import operations as ops

_NO_INDEX = 1 << 64
"""It is above the index of every entry."""


@serves(ops.MESSAGE_STATUS)
async def _message_status(call: ServerCall, fields: ops.GetMessageStatus) -> ops.MessageStatuses:
    # A plain linearizable read could miss a send that was acknowledged before its commit.
    confirmed = Signal[object](loop=call.context.loop)
    call.group.read_with_early_acks(lambda error, _: confirmed.set(error))
    error = await confirmed
    if isinstance(error, RaftqError):
        raise error
    partition = open_partition(call.machine, *call.partition)
    messages = fields["messages"]
    if fields.get("id") not in {None, partition.queue}:
        return {"statuses": [_row(UNKNOWN, 0)] * len(messages)}
    subscription = partition.subscriptions.get(fields["subscription"])
    if subscription is None:
        raise InvalidArgument(
            f"queue {fields['name']!r} has no subscription {fields['subscription']!r}"
        )
    offsets = [offset for offset, _ in messages]
    first_index = 0
    group = fields.get("receipt_group")
    # The queue's id is exact, and the records that a moved partition relies on are not.
    if group is not None and fields.get("id") is None:
        first_index = _first_own_index(call, fields["name"], partition, group, min(offsets))
    lead = call.group.raft.lead_micros()
    found = zip(messages, statuses(partition, subscription, offsets), strict=True)
    return {
        "statuses": [
            _row(status if index >= first_index else UNKNOWN, lead) for (_, index), status in found
        ]
    }


def _row(status: Status, lead: int) -> ops.StatusRow:
    until = max(status.until - lead, 0) if status.until else 0
    return status.state, status.reason, status.error, status.delivery_count, until


def _first_own_index(
    call: ServerCall, name: str, partition: Partition, group: GroupId, start: int
) -> int:
    """The index in `group` from which a receipt for an offset from `start` on is of this queue.

    Raises: ReplicaDamaged, which clients retry on the next leader.
    """
    if partition.arrival:
        return _first_index_after_namesakes(call, name, group)
    if group != call.group.group:
        return _NO_INDEX
    try:
        batches = call.group.log.batches(
            partition.queue,
            partition.number,
            Offset(max(start, partition.released)),
            Offset(partition.next_offset),
            max_bytes=1,
        )
    except (Corrupted, OSError) as error:
        raise ReplicaDamaged(f"offset {start} cannot be read here: {error}") from error
    return batches[0].index if batches else _NO_INDEX


def _first_index_after_namesakes(call: ServerCall, name: str, group: GroupId) -> int:
    """A moved partition's log lacks the original entries, so this relies on the deleted queues' records."""
    # A definition holds its name as text. Searching for that saves decoding every deleted queue.
    rows = {
        queue: row
        for queue, row in call.metadata.queue_history.items()
        if name.encode() in row.definition
    }
    drop_indexes = [
        drop_index or _NO_INDEX
        for deleted in known_queues((), rows).values()
        if deleted.queue.name == name
        for drop_group, drop_index in deleted.history.ends
        if drop_group == group
    ]
    return max(drop_indexes, default=0)
