"""Divides messages into batches: the input of `send_many`, and a batch that a node has refused for its contents.

For speed, `send_many` runs no Python statement per message without keys, and few with keys, up to the collection of its
receipts.

A node refuses whole batches, and may do so by an option that the client has not yet learned. Dividing such a batch
finds the messages that are at fault.
"""

import asyncio
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import NamedTuple

from raftq.base.call_errors import combined_error, own_copy
from raftq.base.ids import PartitionNumber
from raftq.base.placement.partitioner import partition_for
from raftq.client.producing.outgoing import BatchLimits, MessageColumns, OutgoingBatch, full_at
from raftq.client.producing.receipts import Receipt, Receipts
from raftq.client.transport.router_cache import QueueInfo
from raftq.errors import InvalidArgument, MessageTooLarge, QueueFull, RaftqError

Results = list[tuple[Sequence[int], Receipts | RaftqError]]
"""For each batch, the positions of its messages and their receipts or error."""


def cut(messages: MessageColumns, full: BatchLimits) -> Iterator[tuple[int, int, int]]:
    """Yield the start, stop and size of each batch that `OutgoingBatch.add` would fill."""
    ends = list(accumulate(messages.sizes()))
    start = 0
    while start < len(ends):
        before = ends[start - 1] if start else 0
        fitting = min(bisect_right(ends, before + full.size), start + full.messages)
        stop = max(fitting, start + 1)
        yield start, stop, ends[stop - 1] - before
        start = stop


class PartitionChoice(NamedTuple):
    """The possible destinations: all partitions for a keyed message, and the `open` (writable) ones for others."""

    existing: int
    open: Sequence[PartitionNumber]
    sticky: int
    """The index into `open` of the next partition, modulo its length."""


def by_partition(
    keys: Sequence[bytes | None], partitions: PartitionChoice
) -> Iterator[tuple[PartitionNumber, list[int]]]:
    """Yield each partition that gets messages, with their positions in ascending order."""
    sticky = partitions.open[partitions.sticky % len(partitions.open)]
    chosen: dict[bytes | None, list[int]] = {}
    lists: dict[PartitionNumber, list[int]] = {}
    for position, key in enumerate(keys):
        positions = chosen.get(key)
        if positions is None:
            partition = partition_for(key, partitions.existing, sticky)
            positions = chosen[key] = lists.setdefault(partition, [])
        positions.append(position)
    yield from lists.items()


def fixed_partition(key: bytes | None, dedup_id: str | None, partitions: int) -> PartitionNumber | None:
    """Return the partition that `divide` gives a message, or None if any open one will do."""
    route = key or (dedup_id or "").encode()
    return partition_for(route, partitions) if route else None


class BatchPlan(NamedTuple):
    """The messages of one batch. `positions` indexes the input; None if batches are in input order."""

    partition: PartitionNumber
    messages: MessageColumns
    size: int
    positions: list[int] | None


def divide(messages: MessageColumns, partitions: PartitionChoice, full: BatchLimits) -> Iterator[BatchPlan]:
    """Split messages into batches by key or dedup id, or round-robin if there are neither."""
    sticky = partitions.sticky
    routes = messages.routes()
    if routes is None or partitions.existing == 1:
        for first, last, size in cut(messages, full):
            sticky += 1
            partition = partitions.open[sticky % len(partitions.open)]
            yield BatchPlan(partition, messages.between(first, last), size, None)
        return
    for partition, positions in by_partition(routes, partitions):
        selected = messages.at(positions)
        for first, last, size in cut(selected, full):
            yield BatchPlan(partition, selected.between(first, last), size, positions[first:last])


async def collect(batches: list[OutgoingBatch], positions: list[list[int]] | None) -> Receipts:
    """Wait for all batches and return their receipts.

    `positions` lists the messages of each batch, or is None if they are in input order.

    Raises: the combined error of the batches, with the positions of their messages in `failed`.
    """
    loop = asyncio.get_running_loop()
    for batch in batches:
        await batch.wait(loop)
    if all(batch.published is not None for batch in batches):
        published = [batch.result() for batch in batches]
        return Receipts(published, positions, [batch.sent for batch in batches])
    final = after_splits(batches, positions)
    errors = [batch.error for batch in final if batch.error is not None]
    if not errors:
        return await collect(list(final), [list(own) for own in final.values()])
    outcomes: dict[int, Receipt | RaftqError] = {}
    failed: list[int] = []
    for batch, own in final.items():
        if batch.error is None:
            outcomes.update(zip(own, Receipts.of_batch(batch), strict=True))
        else:
            outcomes.update(dict.fromkeys(own, batch.error))
            failed += own
    problem = combined_error(errors)
    problem.failed = tuple(sorted(failed))
    if len(final) > 1:
        problem.by_position = outcomes
    raise problem


def after_splits(batches: list[OutgoingBatch], positions: list[list[int]] | None) -> dict[OutgoingBatch, Sequence[int]]:
    """Return the batches that have the results of finished ones, each with the positions of its messages."""
    final: dict[OutgoingBatch, Sequence[int]] = {}
    start = 0
    for number, batch in enumerate(batches):
        own = range(start, start + batch.count) if positions is None else positions[number]
        start += batch.count
        if not batch.parts:
            final[batch] = own
        for within, part in batch.parts:
            final.update(after_splits([part], [[own[at] for at in within]]))
    return final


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
