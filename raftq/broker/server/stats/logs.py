"""Reports what a partition with retain="log" stores, and who has yet to read it.

Such a queue retains settled messages, like a Kafka topic. Its readers store their positions as cursors. The
queue's status and metrics use these figures, and so does a trim, which must not delete what is still unread.
"""

from collections.abc import Iterable

from raftq.base.endings import REMOVALS, RETENTION
from raftq.base.reserved_names import is_internal_cursor
from raftq.base.wire import operations as ops
from raftq.base.wire.cursors import cursor_lag
from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION
from raftq.broker.queue.ordering.ready_queue import FifoQueue
from raftq.broker.queue.state.partition import Partition


def log_status(partition: Partition, queue: str) -> ops.LogStatus:
    lowest_cursor = min(_reader_cursors(partition, queue).values(), default=None)
    return {
        "retained_bytes": partition.bounds.bytes_from(partition.bounds.earliest),
        "cursor_lag": None if lowest_cursor is None else _lag(partition, lowest_cursor),
        "default_is_unused": _default_is_unused(partition),
    }


def unexamined(partition: Partition) -> int:
    """Return the number of offsets to which `keep_last` has yet to be applied."""
    if not partition.config.keep_last:
        return 0
    return partition.next_offset - max(partition.examined_to, partition.bounds.earliest)


def cursor_lags(partition: Partition, queue: str) -> dict[str, int]:
    """Return the number of unread messages for each reader's cursor."""
    cursors = _reader_cursors(partition, queue)
    return {name: _lag(partition, offset) for name, offset in cursors.items()}


def _reader_cursors(partition: Partition, queue: str) -> dict[str, int]:
    return {
        name: offset for name, offset in partition.cursors.items() if not is_internal_cursor(queue=queue, cursor=name)
    }


def _lag(partition: Partition, offset: int) -> int:
    """The number of messages that a reader gets from `offset` on, which excludes the removed ones."""
    offsets = cursor_lag(offset, first=partition.bounds.earliest, end=partition.next_offset)
    return offsets - partition.bounds.count_removed_from(partition.next_offset - offsets)


def needing(partition: Partition, queue: str, before: int, expected: Iterable[str]) -> list[str]:
    """Describe the cursors, subscriptions and mirrors that need a message below `before`.

    The `expected` cursors count as unread if they are not committed here.
    """
    cursors = _reader_cursors(partition, queue)
    positions = [("cursor", name, offset) for name, offset in cursors.items()]
    positions += [("cursor", name, 0) for name in expected if name not in partition.cursors]
    positions += [
        ("subscription", name, each.finished.first_missing(max(each.start, partition.bounds.earliest)))
        for name, each in partition.subscriptions.items()
        if name != DEFAULT_SUBSCRIPTION or not _default_is_unused(partition, may_scan=True)
    ]
    positions += [("mirror", name, offset) for name, (offset, _) in partition.holds.items()]
    return [
        f"{kind} {name!r} is at offset {offset}"
        for kind, name, offset in positions
        if max(offset, partition.bounds.readable_from) < before
    ]


def _default_is_unused(partition: Partition, *, may_scan: bool = False) -> bool:
    found = partition.subscriptions.get(DEFAULT_SUBSCRIPTION)
    if found is None or found.settled or found.in_flight_messages:
        return False
    if not found.used:
        return True
    # Resuming a queue sets `used` too, so it counts only if a delivery may have failed.
    if found.failed_spans or found.discarded.keys() - {RETENTION, *REMOVALS}:
        return False
    ready = found.ready_queue
    if type(ready) is FifoQueue:
        if not (ready.waiting and partition.bounds.removed):
            return not ready.waiting
        # A removal splits the new messages into spans, which wait among those that were tried.
        if not may_scan:
            return not ready.waiting.first().delivery_count  # Deliveries begin with this span.
    return may_scan and not any(ready.tried())
