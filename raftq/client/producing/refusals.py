"""Finds the messages that are at fault when a node refuses a batch that several calls share.

A node refuses whole batches, and may do so by an option that the client has not yet learned.
"""

from collections.abc import Sequence
from typing import NamedTuple

from raftq.client.producing.outgoing import OutgoingBatch
from raftq.client.transport.queue_info import QueueInfo
from raftq.errors import InvalidArgument, MessageTooLarge, QueueFull, RaftqError


class BatchPart(NamedTuple):
    """Some messages of a refused batch. Those at fault fail, and others are sent again."""

    positions: Sequence[int]
    is_at_fault: bool


def is_refused_for_contents(batch: OutgoingBatch, error: RaftqError, queue: QueueInfo) -> bool:
    """Whether no retry of this batch can succeed, although one of other messages could."""
    if not isinstance(error, QueueFull):
        return isinstance(error, InvalidArgument | MessageTooLarge)

    def exceeds_share(amount: int, limit: int | None) -> bool:
        return bool(limit and (amount - 1) * len(queue.groups) >= limit)

    # It would not fit an empty partition, and the batches behind it would time out with it.
    is_too_large = exceeds_share(batch.size, queue.config.get("max_bytes"))
    return is_too_large or exceeds_share(len(batch.bodies), queue.config.get("max_messages"))


def divide_refused(batch: OutgoingBatch, error: RaftqError, queue: QueueInfo) -> list[BatchPart]:
    """Separate the messages that break the queue's known options. If none does, halve the batch."""
    positions = range(len(batch.bodies))
    at_fault: Sequence[int] = ()
    if isinstance(error, MessageTooLarge):
        limit = queue.max_message_bytes
        at_fault = [at for at, body in enumerate(batch.bodies) if len(body) > limit]
    elif isinstance(error, InvalidArgument):
        if queue.config.get("priorities", 1) == 1:
            at_fault = [at for at, priority in enumerate(batch.priorities or ()) if priority]
        at_fault = at_fault or positions  # They share every other option that a queue may refuse.
    if not at_fault:
        middle = len(positions) // 2
        halves = (positions[:middle], positions[middle:])
        return [BatchPart(half, is_at_fault=False) for half in halves]
    others = sorted(set(positions).difference(at_fault))
    parts = [BatchPart(others, is_at_fault=False), BatchPart(at_fault, is_at_fault=True)]
    return [part for part in parts if part.positions]
