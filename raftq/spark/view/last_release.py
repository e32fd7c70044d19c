"""Answers `message_kinds` and `complete_from` for a node of 0.9.0, from the operations that it has.

The next release deletes this module, together with `raftq.base.last_release`.
"""

from itertools import batched

from raftq.base.batch import read_header
from raftq.base.endings import CANCELLED
from raftq.base.ids import Offset, PartitionNumber
from raftq.base.wire import operations as ops
from raftq.broker.queue.administration.kinds import delays_of
from raftq.client.reading.absent import OffsetSet
from raftq.client.reading.requests import QueueReads
from raftq.spark.view.kinds import offset_set


async def kinds(reads: QueueReads, partition: PartitionNumber, start: int, stop: int) -> ops.KindsPage:
    """One page, which ends with the shortest list of `unsettled`: any of them may be cut short."""
    page = await reads.unsettled(partition, start)
    first = (await reads.held(partition)).start  # It is pinned, and shows what was truncated meanwhile.
    cancelled = page.get("withdrawn", page["cancelled"])
    folded = page.get("folded", [])
    is_old = start < page["recorded_from"] and "folded_below" not in page
    discarded = page["discarded"] if is_old else []
    ends = [listed[-1][1] for listed in (page["repeated"], cancelled, folded, discarded) if listed]
    stop = max(min(stop, page["end"], *ends), start)

    def cut(ranges: list[tuple[int, int]], end: int = stop) -> list[tuple[int, int]]:
        return list(offset_set(ranges).covered(start, min(end, stop)))

    duplicate, cancelled = cut(page["repeated"]), cut(cancelled)
    if "withdrawn" not in page and reads.info.config.get("retain") == "log":
        # For a log, the list also has the duplicates and the expired messages.
        offsets = [each for part in cancelled for rest in OffsetSet(duplicate).around(range(*part)) for each in rest]
        cancelled = await _cancelled_among(reads, partition, offsets, [name for name, _ in page["starts"]])
    return {
        "duplicate": duplicate,
        "cancelled": cancelled,
        "unknown": cut([(0, first), *folded]),
        "unexplained": cut(discarded, page["recorded_from"]),
        "delays": delays_of(page["earlier_options"], page["options"], page["end"]),
        "stop": stop,
        "end": page["end"],
    }


async def _cancelled_among(
    reads: QueueReads, partition: PartitionNumber, offsets: list[int], subscriptions: list[str]
) -> list[tuple[int, int]]:
    found = []
    for subscription in subscriptions:
        for some in batched(offsets, ops.STATUSES_MAX, strict=False):
            reasons = await reads.reasons(subscription, partition, list(some))
            found += [(offset, offset + 1) for offset, reason in zip(some, reasons, strict=True) if reason == CANCELLED]
    return found


async def complete_from(reads: QueueReads, partition: PartitionNumber) -> int:
    """Read the messages that no log retains, and return the end of the last gap or folded record."""
    held = await reads.held(partition)
    if reads.info.config.get("retain") == "log":
        return held.start
    absent = await reads.absent(partition, held)
    complete = position = held.start
    while position < held.stop:
        batches = (await reads.raw_read(partition, Offset(position))).batches
        stored = [range(each.base_offset, each.base_offset + read_header(each.data).count) for each in batches]
        for offsets in stored or [range(held.stop, held.stop)]:
            complete = max([complete, *(gap.stop for gap in absent.around(range(position, offsets.start)))])
            position = offsets.stop
    return max(complete, (await reads.unsettled(partition, held.start)).get("folded_below", 0))
