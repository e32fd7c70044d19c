"""Support for `send_many`: splits messages into batches and collects receipts.

For speed, no Python statement runs per message without keys, and few with keys.
"""

import asyncio
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import NamedTuple

from raftq.base.ids import PartitionNumber
from raftq.base.outcomes import combined
from raftq.base.placement.partitioner import partition_for
from raftq.client.producing.encoding import MessageColumns
from raftq.client.producing.outgoing import BatchLimits, OutgoingBatch
from raftq.client.producing.receipts import Receipt, Receipts
from raftq.errors import RaftqError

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
    problem = combined(errors)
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
