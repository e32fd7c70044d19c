"""Measures lag: how old the oldest unfinished message of a subscription or cursor is, and how many follow.

Everything that shows a lag gets it from here. A message is unfinished while it is ready, in flight or waiting for
a retry. One that is scheduled for later counts once it is due. Its age runs from its publish, so a subscription
that seeks back a day is a day behind. A log's "default" has no lag until somebody asks for it, which only the sum
over its partitions shows.
"""

from collections.abc import Mapping
from heapq import nlargest
from typing import NamedTuple

from raftq.base.ids import Micros, Offset, PartitionNumber, QueueId
from raftq.base.limits import MAX_CURSORS
from raftq.base.reserved_names import is_internal_cursor, is_long_running
from raftq.broker.queue.administration import backlog
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.log.host import Group


class MeasuredLag(NamedTuple):
    """A lag over some partitions. Of two, the older is the greater."""

    age_us: int = 0
    messages: int = 0
    """The oldest message, and those that follow."""

    def joined(self, other: "MeasuredLag") -> "MeasuredLag":
        return MeasuredLag(max(self.age_us, other.age_us), self.messages + other.messages)


def published_at(group: Group, queue: QueueId, partition: PartitionNumber, offset: int | None) -> Micros | None:
    """When a message was published, if this replica can read its entry."""
    if offset is None:
        return None
    return group.log.extent.published_at(queue, partition, Offset(offset))


def age_us(group: Group, partition: Partition, offset: int) -> int:
    """The time since a message was published; 0 if this replica cannot read its entry."""
    since = published_at(group, partition.queue, partition.number, offset)
    return 0 if since is None else max(group.raft.log_time() - since, 0)


def unfinished(partition: Partition, subscription: Subscription, queue_name: str) -> backlog.Unfinished | None:
    """The messages that count as the subscription's lag. A flow is meant to stay in flight, so that is no lag."""
    if is_long_running(queue_name):
        return backlog.untaken(subscription)
    return backlog.due(partition, subscription)


def subscription_lag(group: Group, partition: Partition, subscription: Subscription, queue_name: str) -> MeasuredLag:
    found = unfinished(partition, subscription, queue_name)
    if found is None:
        return MeasuredLag()
    return MeasuredLag(age_us(group, partition, found.oldest), found.messages)


def reader_cursors(partition: Partition, queue_name: str) -> dict[str, int]:
    """The offsets of the cursors that belong to readers."""
    cursors = partition.cursors.items()
    return {name: offset for name, offset in cursors if not is_internal_cursor(queue=queue_name, cursor=name)}


def unread(partition: Partition, cursor: int) -> backlog.Unfinished:
    """The messages that a reader gets from an offset on. What retention or a deletion has removed is no lag."""
    bounds = partition.bounds
    first = bounds.earliest if bounds.is_log else bounds.readable_from
    first = min(max(cursor, first), partition.next_offset)
    messages = partition.next_offset - first - bounds.count_removed_from(first)
    return backlog.Unfinished(oldest=bounds.skip_bodiless(first), messages=messages)


def cursor_lags(group: Group, partition: Partition, queue_name: str) -> dict[str, MeasuredLag]:
    """The lag of each reader's cursor."""
    lags = {}
    for name, offset in reader_cursors(partition, queue_name).items():
        oldest, messages = unread(partition, offset)
        lags[name] = MeasuredLag(age_us(group, partition, oldest), messages) if messages else MeasuredLag()
    return lags


def add_lags(total: dict[str, MeasuredLag], more: Mapping[str, tuple[int, int]]) -> None:
    """Add the lags in further partitions to those of the same names."""
    for name, lag in more.items():
        total[name] = total.get(name, MeasuredLag()).joined(MeasuredLag(*lag))


def furthest_behind(cursors: Mapping[str, MeasuredLag]) -> dict[str, MeasuredLag]:
    """The oldest lags first, and no more than fit a response."""
    return {name: cursors[name] for name in nlargest(MAX_CURSORS, sorted(cursors), key=cursors.__getitem__)}
