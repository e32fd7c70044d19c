"""Measures lag: how old the oldest unfinished message of a subscription or cursor is, and how many follow.

Everything that shows a lag gets it from here. A message is unfinished while it is ready, in flight or waiting for
a retry. Its age runs from its publish, so a subscription that seeks back a day is a day behind. One that is scheduled
for later counts and ages only from when it is due. A log's "default" has no lag until somebody asks for it, which
only the sum over its partitions shows.

A queue with retain="log" retains settled messages, like a Kafka topic. Its readers store their positions as cursors.
What such a partition stores, and who has yet to read it, is reported here too. The queue's status and metrics use
these figures, and so does a trim, which must not delete what is still unread.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from heapq import nlargest
from typing import NamedTuple

from raftq.base import levels
from raftq.base.batch import DUE, column, read_header
from raftq.base.endings import FILTERED, RETENTION
from raftq.base.ids import Micros, Offset
from raftq.base.limits import MAX_CURSORS
from raftq.base.reserved_names import is_internal_cursor, is_long_running
from raftq.base.wire import operations as ops
from raftq.broker.queue.administration import queries
from raftq.broker.queue.administration.undelivered import queue_delays
from raftq.broker.queue.producing.delivery_options import BatchClock
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.partition import Partition as PartitionState
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.broker.server.context import machine_of
from raftq.broker.server.stats.hosted_partitions import batch_at
from raftq.errors import RaftqError
from raftq.log.host import Group
from raftq.log.machine import NO_LEAD
from raftq.log.storage.file_reads import StoredBatch


class MeasuredLag(NamedTuple):
    """A lag over some partitions. Of two, the older is the greater."""

    age_us: int = 0
    messages: int = 0
    """The oldest message, and those that follow."""

    def joined(self, other: "MeasuredLag") -> "MeasuredLag":
        return MeasuredLag(max(self.age_us, other.age_us), self.messages + other.messages)


class OldestDue(NamedTuple):
    """A subscription's lag in one partition, and the message that determines its age."""

    lag: MeasuredLag
    offset: int


def _published_at(group: Group, partition: Partition, offset: int) -> Micros | None:
    """When a message was published, if this replica can read its entry."""
    return group.log.extent.published_at(partition.queue, partition.number, Offset(offset))


def _time_since(group: Group, time: int | None) -> int:
    return 0 if time is None else max(group.raft.log_time() - time, 0)


def age_us(group: Group, partition: Partition, offset: int) -> int:
    """The time since a message was published; 0 if this replica cannot read its entry."""
    return _time_since(group, _published_at(group, partition, offset))


class DueTimes:
    """Works out from their batches when a partition's messages became due. The state forgets that as they do."""

    def __init__(self, group: Group, partition: Partition) -> None:
        self._group = group
        self._partition = partition
        self._last: StoredBatch | None = None

    def of(self, offset: int | None) -> Micros | None:
        """When a message that is no longer scheduled became due, if this replica can read its entry."""
        published = None if offset is None else _published_at(self._group, self._partition, offset)
        if offset is None or published is None:
            return None
        due: int = published
        with suppress(RaftqError, OSError):
            due = max(self._scheduled_for(Offset(offset), published), published)
        return Micros(min(due, self._group.raft.log_time()))  # It may have been woken early.

    def _scheduled_for(self, offset: Offset, published: int) -> int:
        partition = self._partition
        if partition.traits.times is not None:  # It is ordered by timestamp.
            timestamp = max((time for _, _, time in partition.traits.times.runs(offset, offset + 1)), default=0)
            return timestamp + partition.config.reorder_window_us
        header = self._group.log.extent.batch_header(partition.queue, partition.number, offset)
        if header is None or header.flags & DUE:
            stored = self._batch(offset)
            header = read_header(stored.data)
            dues = column(stored.data, header, "due")
            if dues is not None and (due := dues[offset - stored.base_offset]):
                clock = BatchClock(published, machine_of(self._group).lead or NO_LEAD, header.base_time)
                return clock.log_times([due])[0]
        queue_delay = next((delay for stop, delay in queue_delays(partition) if offset < stop), 0)
        return published + (header.delay or queue_delay)

    def _batch(self, offset: Offset) -> StoredBatch:
        last = self._last
        if last is None or not 0 <= offset - last.base_offset < last.count:
            last = self._last = batch_at(self._group, self._partition.queue, self._partition.number, offset)
        return last


def oldest_due(group: Group, partition: Partition, subscription: Subscription, queue_name: str) -> OldestDue | None:
    """Find the subscription's message that has been due for longest. Among many scheduled ones, it is an estimate."""
    runs_long = is_long_running(queue_name)  # A flow is meant to stay in flight, so that is no lag.
    found = queries.untaken(subscription) if runs_long else queries.due(partition, subscription)
    if found is None:
        return None
    due_times = DueTimes(group, partition)
    oldest = found.oldest
    since = due_times.of(oldest)
    if since is not None and not runs_long and since != _published_at(group, partition, oldest):
        # It was scheduled, and must not hide a later message that has waited for longer.
        for offset in queries.due_samples(partition, subscription, found.oldest):
            due = due_times.of(offset)
            if due is not None and due < since:
                oldest = offset
                since = due
    return OldestDue(MeasuredLag(_time_since(group, since), found.messages), oldest)


def subscription_lag(group: Group, partition: Partition, subscription: Subscription, queue_name: str) -> MeasuredLag:
    found = oldest_due(group, partition, subscription, queue_name)
    return MeasuredLag() if found is None else found.lag


def reader_cursors(partition: Partition, queue_name: str) -> dict[str, int]:
    """The offsets of the cursors that belong to readers."""
    cursors = partition.cursors.items()
    return {name: offset for name, offset in cursors if not is_internal_cursor(queue=queue_name, cursor=name)}


def unread(partition: Partition, cursor: int) -> queries.Unfinished:
    """The messages that a reader gets from an offset on. What retention or a deletion has removed is no lag."""
    bounds = partition.bounds
    first = bounds.earliest if bounds.is_log else bounds.readable_from
    first = min(max(cursor, first), partition.next_offset)
    messages = partition.next_offset - first - bounds.count_removed_from(first)
    return queries.Unfinished(oldest=bounds.skip_bodiless(first), messages=messages)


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


def log_status(partition: PartitionState, queue: str, level: int) -> ops.LogStatus:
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


def _beyond_retention(partition: PartitionState, subscription: Subscription) -> int:
    """The number of its unfinished messages that are older than `retain_seconds`."""
    first = subscription.first_unfinished(0)
    floor = partition.bounds.floor
    if first >= floor or not partition.config.retain_seconds_us:
        return 0
    return floor - first - subscription.finished.count_between(first, floor)


def _is_losing(partition: PartitionState, subscription: Subscription, level: int) -> bool:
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


def unexamined(partition: PartitionState) -> int:
    """Return the number of offsets to which `keep_last` has yet to be applied."""
    if not partition.config.keep_last:
        return 0
    return partition.messages_from(max(partition.examined_to, partition.bounds.earliest))


def needing(partition: PartitionState, queue: str, before: int, expected: Iterable[str]) -> list[str]:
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
