"""Reports what a partition with retain="log" stores, and who has yet to read it.

Such a queue retains settled messages, like a Kafka topic. Its readers store their positions as cursors. The
queue's status and metrics use these figures, and so does a trim, which must not delete what is still unread.
"""

from collections.abc import Iterable

from raftq.base import levels
from raftq.base.endings import FILTERED, RETENTION
from raftq.base.wire import operations as ops
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.broker.server.stats.lag import reader_cursors, unread


def log_status(partition: Partition, queue: str, level: int) -> ops.LogStatus:
    lowest_cursor = min(reader_cursors(partition, queue).values(), default=None)
    status: ops.LogStatus = {
        "retained_bytes": partition.bounds.bytes_from(partition.bounds.earliest),
        "cursor_lag": None if lowest_cursor is None else unread(partition, lowest_cursor).messages,
        "default_is_unused": partition.unasked_default is not None,
    }
    subscriptions = [each for each in partition.subscriptions.values() if each is not partition.unasked_default]
    if held := {each.name: count for each in subscriptions if (count := _beyond_retention(partition, each))}:
        status["beyond_retention"] = held
    if losing := [each.name for each in subscriptions if _is_losing(partition, each, level)]:
        status["losing"] = losing
    return status


def _beyond_retention(partition: Partition, subscription: Subscription) -> int:
    """The number of its unfinished messages that are older than `retain_seconds`."""
    first = subscription.first_unfinished(0)
    floor = partition.bounds.floor
    if first >= floor or not partition.config.retain_seconds_us:
        return 0
    return floor - first - subscription.finished.count_between(first, floor)


def _is_losing(partition: Partition, subscription: Subscription, level: int) -> bool:
    """Whether the log's limits have taken messages from the subscription, and it has consumed none since."""
    config = partition.config
    bounds = partition.bounds
    is_limited = config.retain_bytes or (config.retain_seconds_us and not levels.SPARED_BACKLOGS.at(level))
    if not is_limited or not subscription.discarded.get(RETENTION):
        return False
    filtered = subscription.discarded_ranges.get(FILTERED, RangeSet())
    if filtered.first_missing(bounds.trimmed) < subscription.first_unfinished(bounds.trimmed):
        return False
    if lost := subscription.discarded_ranges.get(RETENTION):
        return filtered.first_missing(lost.end) >= bounds.trimmed
    # Truncation has left only the total, and may have taken acknowledged messages since.
    return bounds.released >= bounds.trimmed and bool(subscription.unfinished or not subscription.settled)


def unexamined(partition: Partition) -> int:
    """Return the number of offsets to which `keep_last` has yet to be applied."""
    if not partition.config.keep_last:
        return 0
    return partition.messages_from(max(partition.examined_to, partition.bounds.earliest))


def needing(partition: Partition, queue: str, before: int, expected: Iterable[str]) -> list[str]:
    """Describe the cursors, subscriptions and mirrors that need a message below `before`.

    The `expected` cursors count as unread if they are not committed here.
    """
    cursors = reader_cursors(partition, queue)
    positions = [("cursor", name, offset) for name, offset in cursors.items()]
    positions += [("cursor", name, 0) for name in expected if name not in partition.cursors]
    positions += [
        ("subscription", name, each.first_unfinished(partition.bounds.deliverable_from))
        for name, each in partition.subscriptions.items()
        if each is not partition.unasked_default
    ]
    positions += [("mirror", name, offset) for name, (offset, _) in partition.holds.items()]
    return [
        f"{kind} {name!r} is at offset {offset}"
        for kind, name, offset in positions
        if partition.jumps.skip(offset) < before and (kind == "subscription" or partition.bounds.readable_from < before)
    ]
