"""What has become of some messages of one partition, and whether it holds a copy of a receipt's batch."""

from raftq.batch import queue_and_checksum, read_header, with_queue
from raftq.errors import Corrupted, InvalidArgument, RaftqError, ReplicaDamaged
from raftq.ids import Offset
from raftq.queue.administration.statuses import UNKNOWN, Status, statuses
from raftq.queue.state.partition import Partition
from raftq.server.routing.dispatcher import serves
from raftq.server.routing.eager import Signal
from raftq.server.routing.server_call import ServerCall
from raftq.server.stats.hosted import open_partition
from raftq.wire import operations as ops


@serves(ops.MESSAGE_STATUS)
async def _message_status(call: ServerCall, fields: ops.GetMessageStatus) -> ops.MessageStatuses:
    partition = await _confirmed_partition(call)
    offsets = [offset for number, offset in fields["offsets"] if number == partition.number]
    if len(offsets) < len(fields["offsets"]):
        raise InvalidArgument(f"all messages must be in partition {partition.number}")
    if fields.get("id") not in {None, partition.queue}:
        return {"statuses": [_row(UNKNOWN, 0)] * len(offsets)}
    subscription = partition.subscriptions.get(fields["subscription"])
    if subscription is None:
        raise InvalidArgument(
            f"queue {fields['name']!r} has no subscription {fields['subscription']!r}"
        )
    lead = call.group.raft.lead_micros()
    return {"statuses": [_row(each, lead) for each in statuses(partition, subscription, offsets)]}


def _row(status: Status, lead: int) -> ops.StatusRow:
    until = max(status.until - lead, 0) if status.until else 0
    return status.state, status.reason, status.error, status.delivery_count, until


@serves(ops.HOLDS_BATCH)
async def _holds_batch(call: ServerCall, fields: ops.FindBatch) -> ops.BatchPresence:
    """Raises: ReplicaDamaged, which clients retry on the next leader."""
    partition = await _confirmed_partition(call)
    start = Offset(fields["base_offset"])
    # The log may be truncated inside the batch, which is then still kept for its later messages.
    first = Offset(max(start, partition.released))
    if first >= partition.next_offset:
        return {"holds": False}
    try:
        batches = call.group.log.batches(
            partition.queue, partition.number, first, Offset(first + 1), max_bytes=1
        )
    except (Corrupted, OSError) as error:
        raise ReplicaDamaged(f"offset {start} cannot be read here: {error}") from error
    if not batches or batches[0].base_offset != start:
        return {"holds": False}
    header = read_header(batches[0].data)
    if header.producer == fields.get("mirror_producer"):
        # A mirror encodes its copies anew, and their sequence numbers are the source's offsets.
        return {"holds": header.sequence == start}
    # Any other copy differs from its original only in the queue's id, which the checksum covers.
    _, checksum = queue_and_checksum(with_queue(batches[0].data, fields["sent_to"]))
    return {"holds": checksum == fields["checksum"]}


async def _confirmed_partition(call: ServerCall) -> Partition:
    # A plain linearizable read could miss a send that was acknowledged before its commit.
    confirmed = Signal[object](loop=call.context.loop)
    call.group.read_with_early_acks(lambda error, _: confirmed.set(error))
    error = await confirmed
    if isinstance(error, RaftqError):
        raise error
    return open_partition(call.machine, *call.partition)
