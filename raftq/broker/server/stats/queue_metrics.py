"""Renders the metrics of queues and subscriptions in the Prometheus text format.

A node reports gauges for the partitions it leads and counters for the work it did, so sums over
nodes count nothing twice. Each group counts its discarded messages, and its leader reports them.
The page is built in slices that yield to the event loop, which prometheus_client cannot do. The
queues beyond the limit on labels are summed up as `OTHER`, and of those it visits only the ones in use.
Queue, subscription and cursor names contain nothing that needs escaping.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from itertools import islice
from typing import Final

from raftq.base.endings import FILTERED
from raftq.base.ids import GroupId, QueueId
from raftq.base.limits import MAX_FAILED_SPANS, MAX_INDEXED_KEYS, SECOND
from raftq.broker.metadata import Queue
from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.group import DELETED_QUEUES
from raftq.broker.queue.state.throttle import PAUSED
from raftq.broker.server.context import NodeContext
from raftq.broker.server.stats.discards import discarded
from raftq.broker.server.stats.hosted import numbers_in
from raftq.broker.server.stats.lag import add_lags
from raftq.broker.server.stats.node_stats import NodeStats
from raftq.broker.server.stats.queues import ConsumerCounts, QueueSample, SubscriptionSample, sample_queue
from raftq.broker.server.stats.rates import DELIVERED, PUBLISHED, SETTLED, Totals
from raftq.log.host import Group

OTHER: Final = "__other__"
"""The label of everything beyond the limits; not a valid queue or subscription name."""

_Discards = Counter[tuple[str, GroupId, str]]
"""Messages by subscription, group and reason. With the reason `FILTERED`, those that no subscription got."""

SUBSCRIPTIONS_MAX: Final = 16
CURSORS_MAX: Final = 16
SLICE_COST: Final = 200
"""A slice ends after this much work, in the units of `QueueSample.cost`."""

_SUBSCRIPTION_GAUGES: Final[dict[str, tuple[str, Callable[[SubscriptionSample], float]]]] = {
    "raftq_queue_depth": (
        "Unacknowledged messages: ready, in flight and delayed.",
        lambda sample: sample.ready + sample.in_flight + sample.delayed,
    ),
    "raftq_queue_ready": ("Messages waiting for a consumer.", lambda sample: sample.ready),
    "raftq_queue_deliverable": (
        (
            "An estimate of the ready messages that key order, a pause and delivery limits allow now; "
            "more consumers help only while it is above 0."
        ),
        lambda sample: sample.deliverable,
    ),
    "raftq_queue_paused": (
        "1 while the queue or the subscription is paused; aggregate with max.",
        lambda sample: sample.limit == PAUSED,
    ),
    "raftq_queue_delivery_limit_reached": (
        "1 while a limit in flight or a delivery rate holds ready messages back; aggregate with max.",
        lambda sample: sample.limit not in ("", PAUSED),
    ),
    "raftq_queue_in_flight": ("Delivered, not yet acknowledged.", lambda sample: sample.in_flight),
    "raftq_queue_delayed": ("Scheduled, or waiting for a retry.", lambda sample: sample.delayed),
    "raftq_queue_retrying": (
        "An estimate of the unacknowledged messages that have failed and are being retried.",
        lambda sample: sample.retrying,
    ),
    "raftq_queue_retrying_repeatedly": (
        "An estimate of the retried messages that have failed at least three times.",
        lambda sample: sample.repeating,
    ),
    "raftq_queue_dead": ("Dead letters.", lambda sample: sample.dead),
    "raftq_queue_recent_deaths": (
        (
            "A lower bound of the messages that failed and became dead letters in the last 5 minutes, "
            "including forwarded ones; counting stops at about 10."
        ),
        lambda sample: sample.died,
    ),
    "raftq_queue_failed_limit_ratio": (
        (
            "Dead letters and pending retries of the fullest partition, "
            "as a share of the limit at which it refuses sends; aggregate with max."
        ),
        lambda sample: sample.failed_spans / MAX_FAILED_SPANS,
    ),
    "raftq_queue_lag": (
        "Ready, in-flight and retrying messages, except flows that a worker holds. Scheduled ones count once due.",
        lambda sample: 0 if sample.is_unused else sample.lag_messages,
    ),
    "raftq_queue_lag_seconds": (
        "Age of the oldest message of raftq_queue_lag; aggregate with max.",
        lambda sample: 0 if sample.is_unused else sample.oldest_age_us / SECOND,
    ),
    "raftq_queue_oldest_message_age_seconds": (
        "As raftq_queue_lag_seconds, but also for a log's unused `default`.",
        lambda sample: sample.oldest_age_us / SECOND,
    ),
    "raftq_queue_consumers": (
        "Connected consumers, and an estimate of the SQS workers.",
        lambda sample: sample.consumers,
    ),
}
_HELP: Final = {
    **{name: text for name, (text, _) in _SUBSCRIPTION_GAUGES.items()},
    "raftq_queue_partitions": "Partitions that this node leads.",
    "raftq_queue_backlog_bytes": "Size of the unacknowledged messages.",
    "raftq_queue_unused": (
        "For the subscription `default` of a log: 1 while no receive or consumer has asked for it; aggregate with min."
    ),
    "raftq_queue_retained_messages": "Messages that a log retains.",
    "raftq_queue_retained_bytes": "Size of the messages that a log retains.",
    "raftq_queue_keys": "Keys that a queue with index_keys has a version for.",
    "raftq_queue_key_limit_ratio": (
        "Keys of the fullest partition, as a share of the limit at which it refuses new ones; aggregate with max."
    ),
    "raftq_queue_keep_last_lag": "Messages to which keep_last has yet to be applied.",
    "raftq_queue_cursor_lag": "Retained messages from a reader's cursor on, in the partitions where it is committed.",
    "raftq_queue_cursor_lag_seconds": "Age of the oldest of those messages; aggregate with max.",
    "raftq_queue_published_total": "Messages that this node accepted as leader.",
    "raftq_queue_delivered_total": "Messages that this node delivered, including redeliveries.",
    "raftq_queue_settled_total": "Messages acknowledged to this node as leader.",
    "raftq_queue_discarded_total": "Messages dropped without an acknowledgement, in a group that this node leads.",
    "raftq_queue_unmatched_total": (
        "Messages that matched the filter of no subscription, in a group that this node leads."
    ),
}


class QueueMetrics:
    """Renders one page at a time."""

    def __init__(self, context: NodeContext, stats: NodeStats) -> None:
        self._context = context
        self._stats = stats
        # The published, delivered and settled counts by subscription; publishes are under "".
        self._totals: dict[QueueId, Totals] = {}
        self._other_totals: Totals = {}
        self._cost = 0

    async def render(self) -> bytes:
        """Build the page. The oldest queues get labels of their own, so all nodes choose the same ones."""
        context = self._context
        metadata, limit = context.metadata.machine, context.config.tuning.metrics_max_queues
        labelled = list(islice(metadata.queues_after(0), limit)) if metadata else []
        up = {context.config.name, *context.host.links.up()}
        consumers = ConsumerCounts(self._stats.rows(), up)
        recent = self._stats.counts.take_totals()
        self._totals = {each.queue: self._totals.get(each.queue, {}) for each in labelled}
        page, other, other_discards = _MetricsPage(), QueueSample(), _Discards()
        for queue in labelled:
            sample, discards = await self._sample(queue, consumers)
            totals, new = self._totals[queue.queue], recent.pop(queue.queue, {})
            # A node that no longer leads keeps its counters, so that their sum does not drop.
            known = list(sample.subscriptions) or list(totals | new)
            names = [name for name in known if name not in ("", OTHER)][:SUBSCRIPTIONS_MAX]
            _fold(sample, names)
            _accumulate(totals, new, names)
            page.add(queue.name, sample, totals)
            page.add_discards(queue.name, _folded(discards, names))
        if metadata and len(metadata.queue_rows) > len(labelled) == limit:
            in_use, other = await self._in_use([*recent, *consumers.queues()])
            for number in sorted(in_use):
                if number not in self._totals and (found := metadata.queue_by_id(number)):
                    _accumulate(self._other_totals, recent.get(number, {}), [])
                    sample, discards = await self._sample(found, consumers)
                    _fold_cursors(sample, 0)
                    _drop_unused(sample, discards)
                    _fold(sample, [])
                    other.add(sample)
                    other_discards.update(_folded(discards, []))
        page.add(OTHER, other, self._other_totals)
        page.add_discards(OTHER, other_discards)
        for group in context.host.groups.values():
            if group.leading:
                page.add_discards("", _discards(group, DELETED_QUEUES, []))
        return page.encode()

    async def _in_use(self, busy: list[QueueId]) -> tuple[set[QueueId], QueueSample]:
        """The queues to sample, and one sample for all the rest, whose figures are zero."""
        machines = {
            number: group.machine
            for number, group in self._context.host.groups.items()
            if group.leading and isinstance(group.machine, QueueMachine)
        }
        queues = {*self._totals, *busy, *self._stats.lease_activity.recent_queues()}
        for number, machine in machines.items():
            queues |= await self._stats.in_use.of(number, machine)
        rest = 0
        for machine in machines.values():
            sampled = map(machine.partitions_of, machine.queues() & queues)
            rest += machine.partition_count() - sum(map(len, sampled))
            await asyncio.sleep(0)
        return queues, QueueSample(rest, subscriptions={OTHER: SubscriptionSample()} if rest else {})

    async def _sample(self, queue: Queue, consumers: ConsumerCounts) -> tuple[QueueSample, _Discards]:
        total, discards = QueueSample(), _Discards()
        for number in dict.fromkeys(queue.groups):
            self._cost += 1
            if self._cost >= SLICE_COST:
                self._cost = 0
                await asyncio.sleep(0)
            group = self._context.host.groups.get(number)
            if group is not None and group.leading and not group.stopped:
                numbers = numbers_in(queue, number)
                sample = sample_queue(
                    group, queue.queue, queue.name, numbers, self._stats.lease_activity, self._stats.deaths
                )
                if number == queue.groups[0]:
                    consumers.fill(queue.queue, sample)
                total.add(sample)
                discards.update(_discards(group, queue.queue, numbers))
                if sample.unmatched:
                    discards["", number, FILTERED] += sample.unmatched
                self._cost += sample.cost
        if (default := total.subscriptions.get(DEFAULT_SUBSCRIPTION)) is not None:
            # Its consumer may have received only from other nodes' partitions, which must not hide the lag in these.
            default.is_unused &= not consumers.has_any(queue.queue, DEFAULT_SUBSCRIPTION)
        _fold_cursors(total, CURSORS_MAX)
        return total, discards


def _fold_cursors(sample: QueueSample, kept: int) -> None:
    """Merge all but the first cursors into `OTHER`. Only a log keeps messages for its cursors, so others have none."""
    if not sample.log_partitions:
        sample.cursors.clear()
    for name in sorted(sample.cursors)[kept:]:
        add_lags(sample.cursors, {OTHER: sample.cursors.pop(name)})


def _drop_unused(sample: QueueSample, discards: _Discards) -> None:
    """Leave out an unused "default" subscription of a `retain="log"` queue: in a sum, it would look stuck."""
    if (found := sample.subscriptions.get(DEFAULT_SUBSCRIPTION)) and found.is_unused:
        sample.subscriptions[DEFAULT_SUBSCRIPTION] = SubscriptionSample(dead=found.dead, limit=found.limit)
        for key in [key for key in discards if key[0] == DEFAULT_SUBSCRIPTION]:
            del discards[key]


def _discards(group: Group, queue: QueueId, numbers: list[int]) -> _Discards:
    machine = group.machine
    counts = discarded(machine, queue, numbers) if isinstance(machine, QueueMachine) else {}
    return Counter({(name, group.group, why): count for (name, why), count in counts.items()})


def _folded(discards: _Discards, names: list[str]) -> _Discards:
    folded = _Discards()
    for (name, group, reason), count in discards.items():
        folded[name if not name or name in names else OTHER, group, reason] += count
    return folded


def _fold(sample: QueueSample, names: list[str]) -> None:
    """Merge the subscriptions that are not in `names` into `OTHER`."""
    for name in [name for name in sample.subscriptions if name not in names]:
        sample.add_subscription(OTHER, sample.subscriptions.pop(name))


def _accumulate(totals: Totals, new: Totals, names: list[str]) -> None:
    kept = {"", OTHER, *names}
    for name in totals.keys() - kept:
        del totals[name]
    for name, counts in new.items():
        total = totals.setdefault(name if name in kept else OTHER, [0, 0, 0])
        total[:] = map(sum, zip(total, counts, strict=True))


class _MetricsPage:
    """The lines of one scrape, collected by metric family."""

    def __init__(self) -> None:
        self._families = {name: bytearray() for name in _HELP}

    def _put(self, name: str, labels: str, value: float) -> None:
        self._families[name] += f"{name}{{{labels}}} {float(value)}\n".encode()

    def add(self, queue: str, sample: QueueSample, totals: Totals) -> None:
        of_queue = f'queue="{queue}"'
        if sample.partitions:
            self._put("raftq_queue_partitions", of_queue, sample.partitions)
            self._put("raftq_queue_backlog_bytes", of_queue, sample.backlog_bytes)
            totals.setdefault("", [0, 0, 0])
        if sample.log_partitions:
            self._put("raftq_queue_retained_messages", of_queue, sample.retained_messages)
            self._put("raftq_queue_retained_bytes", of_queue, sample.retained_bytes)
            if found := sample.subscriptions.get(DEFAULT_SUBSCRIPTION):
                self._put("raftq_queue_unused", f'{of_queue},subscription="default"', found.is_unused)
        if sample.indexed_partitions:
            self._put("raftq_queue_keys", of_queue, sample.keys)
            self._put("raftq_queue_key_limit_ratio", of_queue, sample.most_keys / MAX_INDEXED_KEYS)
            self._put("raftq_queue_keep_last_lag", of_queue, sample.keep_last_lag)
        for name, subscription in sample.subscriptions.items():
            totals.setdefault(name, [0, 0, 0])
            for family, (_, value) in _SUBSCRIPTION_GAUGES.items():
                self._put(family, f'{of_queue},subscription="{name}"', value(subscription))
        for name, counts in totals.items():
            if name:
                labels = f'{of_queue},subscription="{name}"'
                self._put("raftq_queue_delivered_total", labels, counts[DELIVERED])
                self._put("raftq_queue_settled_total", labels, counts[SETTLED])
            else:
                self._put("raftq_queue_published_total", of_queue, counts[PUBLISHED])
        for name, (age_us, messages) in sample.cursors.items():
            labels = f'queue="{queue}",cursor="{name}"'
            self._put("raftq_queue_cursor_lag", labels, messages)
            self._put("raftq_queue_cursor_lag_seconds", labels, age_us / SECOND)

    def add_discards(self, queue: str, discards: _Discards) -> None:
        for (name, group, reason), count in discards.items():
            if reason == FILTERED:  # It is no loss, so the alert on discards must not see it.
                self._put("raftq_queue_unmatched_total", f'queue="{queue}",group="{group}"', count)
                continue
            labels = f'queue="{queue}",subscription="{name}",group="{group}",reason="{reason}"'
            self._put("raftq_queue_discarded_total", labels, count)

    def encode(self) -> bytes:
        parts: list[bytes | bytearray] = []
        for name, lines in self._families.items():
            kind = "counter" if name.endswith("_total") else "gauge"
            parts += (f"# HELP {name} {_HELP[name]}\n# TYPE {name} {kind}\n".encode(), lines)
        return b"".join(parts)
