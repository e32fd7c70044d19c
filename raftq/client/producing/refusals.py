"""Finds the messages that are at fault when a node refuses a batch for its contents.

A node refuses whole batches, and may do so by an option that the client has not yet learned.
"""

from collections.abc import Sequence
from typing import NamedTuple

from raftq.base.outcomes import own_copy
from raftq.client.producing.many import cut
from raftq.client.producing.outgoing import OutgoingBatch, full_at
from raftq.client.transport.queue_info import QueueInfo
from raftq.errors import InvalidArgument, MessageTooLarge, QueueFull, RaftqError


class BatchPart(NamedTuple):
    """Some messages of a refused batch. Those at fault fail, and others are sent again."""

    positions: Sequence[int]
    is_at_fault: bool


def is_refused_for_contents(batch: OutgoingBatch, error: RaftqError, queue: QueueInfo) -> bool:
    """Whether no retry of this batch can succeed, although one of other messages could."""
    if not isinstance(error, QueueFull):
        return isinstance(error, (InvalidArgument, MessageTooLarge))

    def exceeds_share(amount: int, limit: int | None) -> bool:
        return bool(limit and (amount - 1) * len(queue.groups) >= limit)

    # It would not fit an empty partition, and the batches behind it would time out with it.
    is_too_large = exceeds_share(batch.size, queue.config.get("max_bytes"))
    return is_too_large or exceeds_share(len(batch.bodies), queue.config.get("max_messages"))


def divide_refused(batch: OutgoingBatch, error: RaftqError, queue: QueueInfo) -> list[BatchPart]:
    """Separate the messages that break the queue's known options. If none does, make smaller batches."""
    positions = range(len(batch.bodies))
    if at_fault := _at_fault(batch, error, queue):
        others = sorted(set(positions).difference(at_fault))
        parts = [BatchPart(others, is_at_fault=False), BatchPart(at_fault, is_at_fault=True)]
        return [part for part in parts if part.positions]
    full = full_at(queue.config, len(queue.groups))
    half = (len(positions) + 1) // 2
    smaller = cut(batch.columns(), full._replace(messages=min(full.messages, half)))
    return [BatchPart(range(start, stop), is_at_fault=False) for start, stop, _ in smaller]


def _at_fault(batch: OutgoingBatch, error: RaftqError, queue: QueueInfo) -> Sequence[int]:
    """Return the positions of the messages that are known to be at fault."""
    if len(batch.bodies) == 1:
        return [0]
    if error.failed:  # Only the node knows which keys a full key index lacks.
        return [at for at in error.failed if at in range(len(batch.bodies))]
    if isinstance(error, QueueFull):
        return []
    if isinstance(error, MessageTooLarge):
        limit = queue.max_message_bytes
        return [at for at, body in enumerate(batch.bodies) if len(body) > limit]
    prioritized = [at for at, priority in enumerate(batch.priorities or ()) if priority]
    if prioritized and queue.config.get("priorities", 1) == 1:
        return prioritized
    return range(len(batch.bodies))  # They share every other option that a queue may refuse.


def hold_back_keys(batch: OutgoingBatch, error: RaftqError) -> None:
    """Record a refused batch's keys, or later messages of the same call would overtake those that it has."""
    if batch.refused_keys is not None:
        batch.refused_keys.update(dict.fromkeys(filter(None, batch.keys or ()), error))


def check_not_held_back(batch: OutgoingBatch) -> None:
    """Raise the error of a refused batch of the same call, if the two have a key in common."""
    refused = batch.refused_keys or {}
    for key in batch.keys or ():
        if key in refused:
            raise own_copy(refused[key])
