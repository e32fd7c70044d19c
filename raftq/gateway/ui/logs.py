"""Computes the rows of readers' cursors, with their offsets and lags, for a queue's page in the dashboard.

A cursor is a reader's committed offset. A queue with `retain="log"` is shown by its size and its cursors,
and not as a backlog that nobody consumes.
"""

from collections.abc import Mapping

from raftq import AsyncClient, PartitionDescription, QueueDescription
from raftq.base.reserved_names import is_internal_cursor
from raftq.base.wire import operations as ops
from raftq.base.wire.cursors import cursor_lag
from raftq.client.internal.requests import ControlRequests


async def lags_among_removed(client: AsyncClient, queue: QueueDescription) -> dict[tuple[str, int], int]:
    """Ask the leaders for the exact lags, by cursor and partition, if messages were deleted from within the log.

    Raises: RaftqError.
    """
    if not any(partition.removed for partition in queue.partitions):
        return {}
    return {
        (cursor, partition): lag
        for page in await ControlRequests(client).call_in_pages(ops.CURSORS(name=queue.name))
        for cursor, lags in page.get("lags", {}).items()
        for partition, lag in lags
    }


def cursor_rows(
    queue: QueueDescription, cursors: Mapping[str, Mapping[int, int]], exact_lags: Mapping[tuple[str, int], int]
) -> list[tuple[str, int, int, int]]:
    """The name, partition, offset and lag of readers' cursors."""
    is_log = queue.config.get("retain") == "log"
    rows = []
    for name, offsets in cursors.items():
        if is_internal_cursor(queue=queue.name, cursor=name):
            continue
        for row in queue.partitions:
            if (offset := offsets.get(row.partition)) is not None:
                lag = exact_lags.get((name, row.partition), _lag(row, offset, is_log=is_log))
                rows.append((name, row.partition, offset, lag))
    return rows


def _lag(row: PartitionDescription, offset: int, *, is_log: bool) -> int:
    """Estimate a cursor's lag. With deleted messages it is an upper bound: their offsets are not known here."""
    first = row.first_offset if is_log else row.released
    retained = row.next_offset - first - (row.removed or 0)
    return min(cursor_lag(offset, first=first, end=row.next_offset), max(retained, 0))
