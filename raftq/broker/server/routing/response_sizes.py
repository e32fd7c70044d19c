"""Estimates the memory that a response will take, before anything is delivered or read.

An estimate is an upper bound with one exception: a node may not cut compressed batches, so a delivery
that is scattered over many of them takes more. The response then counts with its real size.
"""

from collections.abc import Sequence

from raftq.base.ids import GroupId, QueueId
from raftq.base.limits import MAX_RECEIVE_BYTES
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.structures.message_bytes import SMALL_BATCH_BYTES
from raftq.broker.server.context import NodeContext
from raftq.broker.server.response_memory import MemoryNeed


def delivery_need(
    partitions: Sequence[Partition], subscription: str, *, max_messages: int, max_bytes: int, arriving_bytes: int
) -> MemoryNeed:
    """Estimate a receive or lease. `arriving_bytes` is the queue's largest batch that is not applied yet."""
    batch_bytes = max(arriving_bytes, SMALL_BATCH_BYTES)
    message_bytes = arriving_bytes
    for partition in partitions:
        sizes = partition.sizes
        message_bytes = max(message_bytes, sizes.size_bound)
        if sizes.has_large_batches and (state := partition.subscriptions.get(subscription)):
            first_unfinished = state.finished.first_missing(state.start)
            batch_bytes = max(batch_bytes, sizes.largest_batch(first_unfinished))
    asked = min(max_bytes, max_messages * min(message_bytes, batch_bytes))
    return MemoryNeed(least=batch_bytes, wanted=max(asked, batch_bytes))


def remote_delivery_need(
    context: NodeContext, group: GroupId, queue: QueueId, subscription: str, *, max_messages: int, max_bytes: int
) -> MemoryNeed:
    """Estimate a receive or lease that another node serves. Without a replica, assume the largest messages."""
    replica = context.host.groups.get(group)
    machine = replica.machine if replica is not None else None
    partitions = machine.partitions_of(queue) if isinstance(machine, QueueMachine) else ()
    need = delivery_need(
        partitions,
        subscription,
        max_messages=max_messages,
        max_bytes=min(max_bytes, MAX_RECEIVE_BYTES),
        arriving_bytes=0 if partitions else context.metadata.max_message_bytes(queue),
    )
    return need._replace(is_remote=True)


def remote_need(size: int) -> MemoryNeed:
    """Estimate a response of another node that this node cannot make smaller."""
    return MemoryNeed(least=size, wanted=size, is_remote=True)


def read_need(partition: Partition | None, *, start: int, max_bytes: int) -> MemoryNeed:
    """Estimate a read of whole batches from the offset `start` on: up to `max_bytes`, but at least one."""
    batch_bytes = SMALL_BATCH_BYTES if partition is None else partition.sizes.largest_batch(start)
    return MemoryNeed(least=batch_bytes, wanted=max(max_bytes, batch_bytes))
