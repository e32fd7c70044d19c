"""What a partition with retain="log" holds, and who has yet to read it."""

from collections.abc import Iterable

from raftq.queue.config import DEFAULT_SUBSCRIPTION
from raftq.queue.consuming.settle import RETENTION
from raftq.queue.ordering.ready_queue import FifoQueue
from raftq.queue.state.partition import Partition
from raftq.wire import operations as ops
from raftq.wire.cursors import cursor_lag, is_marker


def log_status(partition: Partition, queue: str) -> ops.LogStatus:
    first, end = partition.earliest, partition.next_offset
    return {
        "retained_bytes": partition.sizes.between(first, end) if first < end else 0,
        "cursor_lag": max(cursor_lags(partition, queue).values(), default=None),
        "default_is_unused": _default_is_unused(partition),
    }


def cursor_lags(partition: Partition, queue: str) -> dict[str, int]:
    """By the names of readers' cursors."""
    return {
        name: cursor_lag(offset, first=partition.earliest, end=partition.next_offset)
        for name, offset in partition.cursors.items()
        if not is_marker(queue=queue, cursor=name)
    }


def needing(partition: Partition, queue: str, before: int, expected: Iterable[str]) -> list[str]:
    """Describe the cursors, subscriptions and mirrors that need a message below `before`.

    The `expected` cursors count as unread if they are not committed here.
    """
    positions = [
        ("cursor", name, partition.cursors[name]) for name in cursor_lags(partition, queue)
    ]
    positions += [("cursor", name, 0) for name in expected if name not in partition.cursors]
    positions += [
        ("subscription", name, each.finished.first_missing(max(each.start, partition.earliest)))
        for name, each in partition.subscriptions.items()
        if name != DEFAULT_SUBSCRIPTION or not _default_is_unused(partition, may_scan=True)
    ]
    positions += [("mirror", name, offset) for name, (offset, _) in partition.holds.items()]
    return [
        f"{kind} {name!r} is at offset {offset}"
        for kind, name, offset in positions
        if max(offset, partition.floor, partition.released) < before
    ]


def _default_is_unused(partition: Partition, *, may_scan: bool = False) -> bool:
    found = partition.subscriptions.get(DEFAULT_SUBSCRIPTION)
    if found is None or found.settled or found.in_flight_messages:
        return False
    if not found.used:
        return True
    # Resuming a queue sets `used` too, so it counts only if a delivery may have failed.
    if found.failed_spans or found.discarded.keys() - {RETENTION}:
        return False
    ready = found.ready_queue
    return not ready.waiting if type(ready) is FifoQueue else may_scan and not any(ready.tried())
