"""Serves the operations that ask about particular messages, on their partition's leader.

`message_status` reports their states, and `await_messages` is a long poll until one of them is finished:
acknowledged, dead or discarded. `holds_batch` tells a client whether the partition stores the batch of a send's
receipt, perhaps as a copy made by a partition move, or by replication from another cluster (standby or mirror).
"""

from collections.abc import Iterator
from itertools import chain
from typing import Final

from raftq.base.batch import read_header, with_queue
from raftq.base.failures import only_marks
from raftq.base.ids import Offset
from raftq.base.limits import KIB, MAX_BATCH_MESSAGES
from raftq.base.wire import operations as ops
from raftq.broker.queue.administration.statuses import UNKNOWN, StatusFields, finished_among
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.server.admin.forgotten_outcomes import full_statuses
from raftq.broker.server.handlers.awaited import AwaitedMessages, SubscriptionKey
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.hosted import open_partition
from raftq.errors import Corrupted, InvalidArgument, ReplicaDamaged
from raftq.log.storage.reading import StoredBatch

_READ_BYTES: Final = 64 * KIB


@serves(ops.MESSAGE_STATUS)
async def _message_status(call: ServerCall, fields: ops.GetMessageStatus) -> ops.MessageStatuses:
    partition = await _confirmed_partition(call)
    offsets = [offset for number, offset in fields["offsets"] if number == partition.number]
    if len(offsets) < len(fields["offsets"]):
        raise InvalidArgument(f"all messages must be in partition {partition.number}")
    if fields.get("id") not in {None, partition.queue}:  # The name now belongs to another queue.
        return {"statuses": [_row(UNKNOWN, 0)] * len(offsets)}
    return {"statuses": await _rows(call, fields, partition, offsets)}


class AwaitOperation:
    """Serves `await_messages`."""

    def __init__(self, awaited: AwaitedMessages) -> None:
        self._awaited = awaited

    @serves(ops.AWAIT_MESSAGES)
    async def await_messages(self, call: ServerCall, fields: ops.AwaitMessages) -> ops.FinishedMessages:
        """Wait until one of the messages is finished, and return the statuses of those that are.

        The leadership is confirmed only once, because every later state also arises during the call.
        """
        offsets = ops.unpack_offsets(fields["offsets"])
        term = call.group.raft.term
        partition = _partition_to_wait_in(call, fields, offsets) or await _confirmed_partition(call)
        if fields["id"] != partition.queue:
            return {"offsets": offsets, "statuses": [_row(UNKNOWN, 0)] * len(offsets)}
        is_any_finished = any(finished_among(partition, _subscription(partition, fields), offsets))
        if not is_any_finished and call.group.leading:
            key = SubscriptionKey(partition.queue, partition.number, fields["subscription"])
            await self._awaited.wait(call.request, call.group, key, offsets, fields["wait_us"])
        # A deposed leader applies its successor's first entries while it still counts as `leading`.
        if not call.group.leading or call.group.raft.term != term:
            raise call.group.redirect()
        partition = open_partition(call.machine, *call.partition)
        subscription = _subscription(partition, fields)
        finished = list(chain.from_iterable(finished_among(partition, subscription, offsets)))
        rows = await _rows(call, fields, partition, finished)
        return {"offsets": finished, "statuses": rows}


def _partition_to_wait_in(call: ServerCall, fields: ops.AwaitMessages, offsets: list[int]) -> Partition | None:
    """Return the partition if the request can wait without confirming the leadership; otherwise None.

    That is so if the whole log is applied and none of the messages is finished. Only an entry that is
    appended later can then finish one, and its commit in the same term is the confirmation. A deposed leader
    commits nothing, so it cannot report a dead letter from before a redrive. An empty reply claims nothing.
    """
    group = call.group
    if not group.leading or group.applied_index != group.raft.last_index:
        return None
    partition = call.machine.partition_state(*call.partition)
    if partition is None or partition.queue != fields["id"]:
        return None
    subscription = partition.subscriptions.get(fields["subscription"])
    if subscription is None or any(finished_among(partition, subscription, offsets)):
        return None
    return partition


def _subscription(partition: Partition, fields: ops.OfSubscription) -> Subscription:
    subscription = partition.subscriptions.get(fields["subscription"])
    if subscription is None:
        raise InvalidArgument(f"queue {fields['name']!r} has no subscription {fields['subscription']!r}")
    return subscription


async def _rows(
    call: ServerCall, fields: ops.OfSubscription, partition: Partition, offsets: list[int]
) -> list[ops.StatusRow]:
    """Return the statuses. Errors can quote bodies, so they are only for those who may read the bodies."""
    request = call.request
    may_read = not request.user_id or request.principal.may("receive", fields["name"], fields["subscription"])
    lead = call.group.raft.lead_us()  # How far the group's clock is ahead of wall time.
    found = await full_statuses(call.group.log, partition, _subscription(partition, fields), offsets)
    if not may_read:
        found = [each._replace(error=only_marks(each.error)) for each in found]
    return [_row(each, lead) for each in found]


def _row(status: StatusFields, lead: int) -> ops.StatusRow:
    until = max(status.until - lead, 0) if status.until else 0
    return status.state, status.reason, status.error, status.delivery_count, until


@serves(ops.HOLDS_BATCH)
async def _holds_batch(call: ServerCall, fields: ops.FindBatch) -> ops.BatchPresence:
    """Report whether the batch is stored. Raises: ReplicaDamaged, which clients retry on the next leader."""
    partition = await _confirmed_partition(call)
    start = fields["base_offset"]
    count = min(fields.get("count") or 1, MAX_BATCH_MESSAGES)
    # The log may be truncated inside the batch, which is then still kept for its later messages.
    offsets = range(partition.bounds.skip_truncated(start), min(start + count, partition.next_offset))
    batches = _stored_batches(call, partition, offsets)
    first = next(batches, None)
    if first is None:
        return {"holds": False, "stop": start}
    if _is_original(first, fields) or _is_single(first, fields):
        return {"holds": True, "stop": start + count}
    # A mirror may have copied only part of the batch, or have skipped a removed message in it.
    stop = start
    for batch in chain((first,), batches):
        if not _is_mirrored(batch, fields):
            break
        stop = batch.base_offset + batch.count
    return {"holds": stop > start, "stop": stop}


def _stored_batches(call: ServerCall, partition: Partition, offsets: range) -> Iterator[StoredBatch]:
    """Yield the batches that overlap `offsets`. Raises: ReplicaDamaged."""
    start = Offset(offsets.start)
    max_bytes = 1  # The first batch mostly decides.
    while start < offsets.stop:
        try:
            batches = call.group.log.batches(partition.queue, partition.number, start, Offset(offsets.stop), max_bytes)
        except (Corrupted, OSError) as error:
            raise ReplicaDamaged(f"offset {start} cannot be read here: {error}") from error
        if not batches:
            return
        yield from batches
        start = Offset(batches[-1].base_offset + batches[-1].count)
        max_bytes = _READ_BYTES


def _is_original(stored: StoredBatch, sent: ops.FindBatch) -> bool:
    """Whether this is the sent batch. A copy differs only in the queue's id, which the checksum covers."""
    as_sent = read_header(with_queue(stored.data, sent["sent_to"]))
    return stored.base_offset == sent["base_offset"] and as_sent.checksum == sent["checksum"]


def _is_single(stored: StoredBatch, sent: ops.FindBatch) -> bool:
    """Whether this is one message that was split off the sent batch. A batch of one is never split."""
    if stored.count > 1 or (sent.get("count") or 1) == 1:
        return False
    header = read_header(stored.data)
    # Without a producer there are no sequences, and only the time tells batches apart.
    position = stored.base_offset - sent["base_offset"] if header.producer else 0
    return (
        header.producer == sent.get("producer")
        and header.epoch == sent.get("epoch")
        and header.sequence - position == sent.get("sequence")
        and (sent.get("base_time") or 0) <= header.base_time <= (sent.get("max_time") or 0)
    )


def _is_mirrored(stored: StoredBatch, sent: ops.FindBatch) -> bool:
    """Whether the mirror wrote this batch. It encodes anew, with the source's offsets as sequence numbers."""
    header = read_header(stored.data)
    return header.producer == sent.get("mirror_producer") and header.sequence == stored.base_offset


async def _confirmed_partition(call: ServerCall) -> Partition:
    await call.read_with_early_acks()
    return open_partition(call.machine, *call.partition)
