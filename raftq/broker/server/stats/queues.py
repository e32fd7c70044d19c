"""Samples a queue's counts, rates and ages from a leader's state, for the metrics page and for `queue_stats`.

Each group's leader samples its own partitions, and the samples add up.
"""

from collections.abc import Container, Iterable, Mapping
from typing import Final

from msgspec import Struct

from raftq.base.endings import FORWARDED
from raftq.base.ids import QueueId
from raftq.base.limits import KIB, SECOND
from raftq.broker.presence import StatusTableRow
from raftq.broker.presence.facts import CONSUMERS, Facts
from raftq.broker.queue.administration import backlog
from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION
from raftq.broker.server.context import machine_of
from raftq.broker.server.stats.failures import ForwardedDeadLetters, failures_of
from raftq.broker.server.stats.hosted import hosted
from raftq.broker.server.stats.lag import MeasuredLag, add_lags, cursor_lags, furthest_behind, subscription_lag
from raftq.broker.server.stats.lease_clients import LeaseActivity, busy_clients
from raftq.broker.server.stats.limits import holding_limit
from raftq.broker.server.stats.logs import log_status, unexamined
from raftq.broker.server.stats.rates import RateCounters
from raftq.log.host import Group

UNMATCHED_QUIET_US: Final = 900 * SECOND
"""Messages that matched no filter are old after this long without another, as in RaftqMessagesUnmatched."""

_FAILURES_COST_MAX: Final = 100
"""The cost of a full sample of failures."""


class SubscriptionSample(Struct, gc=False):
    """One subscription, over some partitions. Rates are messages per second."""

    ready: int = 0
    in_flight: int = 0
    delayed: int = 0
    settled: int = 0
    dead: int = 0
    discarded: int = 0
    oldest_age_us: int = 0
    lag_messages: int = 0
    """With `oldest_age_us`, its lag."""
    deliver_rate: float = 0.0
    settle_rate: float = 0.0
    consumers: int = 0
    """Only the busy SQS-style clients, until `ConsumerCounts.fill` adds the others."""
    is_polled: bool = False
    failed_spans: int = 0
    """Ranges of dead letters and pending retries, in the partition with the most."""
    deliverable: int = 0
    limit: str = ""
    """Why ready messages wait in some partition: "paused", the name of a delivery limit, or ""."""
    is_unused: bool = False
    """It is the "default" of a queue with `retain="log"`, was never asked for, and has no consumer."""
    retrying: int = 0
    repeating: int = 0
    died: int = 0
    """Recent dead letters. `repeating` counts the retried messages that have failed several times."""
    is_failing: bool = False
    """Set only in the sum over a whole queue."""
    filter: str = ""
    beyond_retention: int = 0
    is_losing: bool = False
    forwarded: int | None = None
    """Its dead letters that have ever gone to a dead-letter queue. None if a leader does not report them."""

    def add(self, other: "SubscriptionSample") -> None:
        self.ready += other.ready
        self.in_flight += other.in_flight
        self.delayed += other.delayed
        self.settled += other.settled
        self.dead += other.dead
        self.discarded += other.discarded
        self.oldest_age_us = max(self.oldest_age_us, other.oldest_age_us)
        self.lag_messages += other.lag_messages
        self.deliver_rate += other.deliver_rate
        self.settle_rate += other.settle_rate
        self.consumers += other.consumers
        self.is_polled |= other.is_polled
        self.failed_spans = max(self.failed_spans, other.failed_spans)
        self.deliverable += other.deliverable
        self.limit = self.limit or other.limit
        self.is_unused &= other.is_unused
        self.retrying += other.retrying
        self.repeating += other.repeating
        self.died += other.died
        self.filter = self.filter or other.filter
        self.beyond_retention += other.beyond_retention
        self.is_losing |= other.is_losing
        self.forwarded = None if self.forwarded is None or other.forwarded is None else self.forwarded + other.forwarded


class QueueSample(Struct):
    """One queue, over `partitions` of its partitions."""

    partitions: int = 0
    backlog_bytes: int = 0
    published: int = 0
    publish_rate: float = 0.0
    subscriptions: dict[str, SubscriptionSample] = {}
    log_partitions: int = 0
    """Those with `retain="log"`."""
    retained_messages: int = 0
    retained_bytes: int = 0
    cursor_lag: int = 0
    """The messages that some cursor has not passed."""
    cursors: dict[str, MeasuredLag] = {}
    indexed_partitions: int = 0
    keys: int = 0
    most_keys: int = 0
    """In the partition with the most."""
    keep_last_lag: int = 0
    """Messages to which `keep_last` has yet to be applied."""
    unmatched: int = 0
    old_unmatched: int = 0

    def add(self, other: "QueueSample") -> None:
        self.partitions += other.partitions
        self.backlog_bytes += other.backlog_bytes
        self.published += other.published
        self.publish_rate += other.publish_rate
        self.log_partitions += other.log_partitions
        self.retained_messages += other.retained_messages
        self.retained_bytes += other.retained_bytes
        self.cursor_lag += other.cursor_lag
        add_lags(self.cursors, other.cursors)
        self.indexed_partitions += other.indexed_partitions
        self.keys += other.keys
        self.most_keys = max(self.most_keys, other.most_keys)
        self.keep_last_lag += other.keep_last_lag
        self.unmatched += other.unmatched
        self.old_unmatched += other.old_unmatched
        for name, subscription in other.subscriptions.items():
            self.add_subscription(name, subscription)

    def add_subscription(self, name: str, sample: SubscriptionSample) -> None:
        self.subscriptions.setdefault(name, SubscriptionSample(is_unused=True, forwarded=0)).add(sample)

    @property
    def rows(self) -> int:
        """Its share of a page. A long filter counts as several subscriptions."""
        return len(self.cursors) + sum(1 + len(each.filter) // KIB for each in self.subscriptions.values())

    @property
    def cost(self) -> int:
        """Proportional to the time that sampling took."""
        failures = sum(
            min((each.delayed + each.in_flight + each.retrying) // 4, _FAILURES_COST_MAX)
            for each in self.subscriptions.values()
        )
        return 1 + self.partitions * self.rows + failures


def sample_queue(
    group: Group,
    queue: QueueId,
    queue_name: str,
    numbers: Iterable[int] | None,
    activity: LeaseActivity,
    deaths: ForwardedDeadLetters,
    rates: RateCounters | None = None,
) -> QueueSample:
    """Sample these partitions of the queue, or all that are open, in a group that this node leads."""
    total = QueueSample()
    machine = machine_of(group)
    partitions = machine.partitions_of(queue) if numbers is None else hosted(machine, queue, numbers)
    for partition in partitions:
        total.partitions += 1
        total.backlog_bytes += partition.backlog.message_bytes
        total.published += partition.published
        if unmatched := partition.filters.unmatched:
            total.unmatched += unmatched
            if group.raft.log_time() - partition.filters.unmatched_at >= UNMATCHED_QUIET_US:
                total.old_unmatched += unmatched
        publish_rate = 0.0
        log = log_status(partition, queue_name, machine.level) if partition.config.is_log else None
        if log is not None:
            total.log_partitions += 1
            total.retained_messages += partition.bounds.retained_messages
            total.retained_bytes += log["retained_bytes"]
            total.cursor_lag += log["cursor_lag"] or 0
        add_lags(total.cursors, cursor_lags(group, partition, queue_name))
        if partition.versions is not None:  # With `index_keys`: each key hash's last offset.
            total.indexed_partitions += 1
            total.keys += len(partition.versions)
            total.most_keys = max(total.most_keys, len(partition.versions))
            total.keep_last_lag += unexamined(partition)
        for name, subscription in partition.subscriptions.items():
            sample = SubscriptionSample(*backlog.counts(subscription))
            if log is not None:
                sample.is_unused = log["default_is_unused"] and name == DEFAULT_SUBSCRIPTION
                sample.beyond_retention = log.get("beyond_retention", {}).get(name, 0)
                sample.is_losing = name in log.get("losing", ())
            sample.filter = subscription.filter
            sample.forwarded = subscription.discarded.get(FORWARDED, 0)
            sample.failed_spans = subscription.failed_spans
            sample.deliverable = subscription.deliverable
            sample.limit = holding_limit(subscription, group.raft.log_time())
            sample.oldest_age_us, sample.lag_messages = subscription_lag(group, partition, subscription, queue_name)
            if rates is not None:
                found = rates.rates(queue, partition.number, name)
                publish_rate, sample.deliver_rate, sample.settle_rate = found
            total.add_subscription(name, sample)
        if rates is not None and not partition.subscriptions:
            publish_rate = rates.rates(queue, partition.number, "").published
        total.publish_rate += publish_rate
    total.cursors = furthest_behind(total.cursors)
    for name, sample in total.subscriptions.items():
        sample.consumers = busy_clients(partitions, name, activity) if sample.in_flight else 0
        sample.is_polled = activity.is_recent(queue, name)
        now = group.raft.log_time()
        forwarded = deaths.recent((group.group, queue, name), now)
        if sample.ready or sample.in_flight or sample.delayed or sample.dead or forwarded:
            failures = failures_of(partitions, name, now, forwarded, queue_name=queue_name)
            sample.died = failures.died
            sample.retrying = failures.retrying
            sample.repeating = failures.repeating
    return total


class ConsumerCounts:
    """Consumers per subscription, from the reports that all nodes exchange (`node_stats.py`).

    A consumer connects to the leader of each of the queue's groups, and stays connected to former
    leaders. So the count is the maximum over nodes and groups, not the sum.
    """

    def __init__(self, rows: Mapping[str, StatusTableRow], up: Container[str]) -> None:
        self._counts: dict[str, int] = {}
        for node, row in rows.items():
            if node in up:
                self.add(row.facts)

    def add(self, facts: Facts) -> None:
        """Count the consumers in a node's report."""
        for name, value in facts.items():
            if name.startswith(CONSUMERS):
                subscription = name.split("/", 2)[-1]
                self._counts[subscription] = max(self._counts.get(subscription, 0), value[0])

    def queues(self) -> list[QueueId]:
        """The queues with consumers."""
        ids = (each.partition("/")[0] for each in self._counts)
        return [QueueId(int(each)) for each in ids if each.isdecimal()]

    def has_any(self, queue: QueueId, subscription: str) -> bool:
        return bool(self._counts.get(f"{queue}/{subscription}"))

    def fill(self, queue: QueueId, sample: QueueSample) -> None:
        for name, subscription in sample.subscriptions.items():
            known = subscription.consumers + self._counts.get(f"{queue}/{name}", 0)
            subscription.consumers = known or int(subscription.is_polled)
            subscription.is_unused &= not subscription.consumers
