"""Tells a retried publish which messages of its stored batch were dropped as duplicates.

The dedup index alone cannot: by the time of the retry it may have forgotten an id, or given it to a later message.
"""

from raftq.base.endings import REPEATED
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.producers import AssignedBatch


def repeated_in(partition: Partition, batch: AssignedBatch, ids: memoryview) -> tuple[tuple[int, int], ...]:
    """Return `Published.repeated` for an applied batch. A duplicate whose id is forgotten names its own offset."""
    base = batch.base_offset
    end = base + batch.messages
    recorded = partition.annulled_for(REPEATED, base, end)
    dropped = {offset - base: offset for start, stop in recorded for offset in range(start, stop)}
    known = partition.dedup.repeated(ids, base)
    originals = {position: offset for position, offset in known if offset < base + position}
    return tuple(sorted((dropped | originals).items()))
