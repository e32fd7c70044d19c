"""Tells filtered messages from acknowledged ones once a subscription has forgotten its old filtered ranges.

`message_status.py` calls this. Every other outcome keeps its own record. So a finished message without one was
acknowledged if its stored headers match the subscription's filter of that time, and was filtered out otherwise.
Its status stays unknown if they cannot be read, or if that filter is forgotten.
"""

import asyncio
from contextlib import suppress

from raftq.base.batch import Batch
from raftq.base.endings import FILTERED
from raftq.base.filters.periods import FilterHistory
from raftq.base.ids import Offset
from raftq.broker.queue.administration.queries import DISCARDED
from raftq.broker.queue.administration.statuses import ACKED, UNKNOWN, StatusFields, statuses
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.errors import RaftqError
from raftq.log.storage.group_log import GroupLog


async def full_statuses(
    log: GroupLog, partition: Partition, subscription: Subscription, offsets: list[int]
) -> list[StatusFields]:
    """Return one status for each offset, in the same order."""
    found = statuses(partition, subscription, offsets)
    if not subscription.filtered_from:  # The ranges below this offset are forgotten.
        return found
    by_offset = dict(zip(offsets, found, strict=True))
    history = subscription.filter_history()
    forgotten = [
        offset
        for offset in sorted(by_offset)
        if by_offset[offset] == UNKNOWN
        and _is_forgotten(partition, subscription, offset)
        and history.text_at(offset) is not None
    ]
    for offset in forgotten:
        if by_offset[offset] == UNKNOWN:
            with suppress(RaftqError, OSError):
                by_offset |= _outcomes_in_batch(log, partition, history, offset, forgotten)
            await asyncio.sleep(0)  # Hundreds of large batches would otherwise stall the node.
    return [by_offset[offset] for offset in offsets]


def _is_forgotten(partition: Partition, subscription: Subscription, offset: int) -> bool:
    """Whether this finished offset has lost its record only because old filtered ranges are forgotten.

    Where other outcomes have been reduced to totals too, a match would not prove an ack.
    """
    return (
        subscription.start <= offset < subscription.filtered_from
        and partition.bounds.skip_truncated(offset) == offset
        and not any(subscription.folded.covered(offset, offset + 1))
        and not any(partition.bounds.removed.covered(offset, offset + 1))
        # In a partition that has moved here, records may be missing below `since`.
        and not (partition.arrival and offset < partition.origins.since)
    )


def _outcomes_in_batch(
    log: GroupLog, partition: Partition, history: FilterHistory, member: int, offsets: list[int]
) -> dict[int, StatusFields]:
    """Read the batch that has the offset `member`, and match those of the `offsets` that it has."""
    outcomes = {}
    start = Offset(member)
    for stored in log.batches(partition.queue, partition.number, start, Offset(start + 1), 1):
        batch = Batch(stored.data)
        for offset in offsets:
            position = offset - stored.base_offset
            if 0 <= position < stored.count:
                [headers] = batch.headers(position, position + 1)
                is_filtered = history.has_filtered(offset, headers)
                outcomes[offset] = StatusFields(DISCARDED, FILTERED) if is_filtered else ACKED
    return outcomes
