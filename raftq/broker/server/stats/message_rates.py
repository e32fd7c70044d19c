"""Counts the messages per second in the partitions that this node leads, over a sliding window.

Messages are counted as requests complete, so idle partitions cost nothing. The oldest second's
weight in the window falls as the current second fills.

Two figures are derived from these rates. `wanted_rate` estimates the rate at which messages arrive for a subscription
with a filter. `ElasticPartitions` decides how many partitions of an elastic queue take keyless messages.
"""

from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator
from typing import Final

from raftq.base.endings import FILTERED
from raftq.base.ids import Micros, PartitionNumber, QueueId
from raftq.broker.metadata import Queue
from raftq.broker.presence.status_table import BACKLOG, DEMAND, PartitionRates, fact_key, rounded
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.partition import Partition as PartitionState
from raftq.broker.server.context import NodeContext
from raftq.broker.server.stats.hosted_partitions import hosted, numbers_in

WINDOW_SECONDS: Final = 5
"""Long enough to show a slow queue's traffic, short enough to show that a queue has stopped."""

_Key = tuple[QueueId, PartitionNumber, str]
PUBLISHED, DELIVERED, SETTLED = 0, 1, 2
_NOTHING: Final = (0, 0, 0)

Totals = dict[str, list[int]]
"""A queue's three counts by subscription; publishes are under the empty name."""

TOTALS_MAX: Final = 100_000
"""Bounds the memory of a node whose totals are never taken."""

MESSAGE_BYTES: Final = 1_000
"""The overhead charged per message, in bytes. Batches are not charged: their number depends on the
number of open partitions, which would create a feedback loop.
"""

_UTILIZATION: Final = 0.8
"""The utilization of the open partitions at which another one opens."""


class RateCounters:
    """One node's counts of published, delivered and settled messages."""

    def __init__(self, now: Callable[[], Micros]) -> None:
        self._now = now
        self._second_began = now()
        self._seconds: deque[dict[_Key, list[int]]] = deque([{}], maxlen=WINDOW_SECONDS + 1)
        self._totals: dict[QueueId, Totals] = {}
        self._totals_size = 0

    def take_totals(self) -> dict[QueueId, Totals]:
        """The counts since the previous call."""
        totals, self._totals, self._totals_size = self._totals, {}, 0
        return totals

    def forget_deleted(self, changed: Iterable[QueueId] | None, live: Container[QueueId]) -> None:
        """Drop the totals of the `changed` queues that are not `live`. With None, any queue may have changed."""
        for queue in list(self._totals) if changed is None else changed:
            if queue not in live:
                self._totals_size -= len(self._totals.pop(queue, ()))

    def second_passed(self) -> None:
        self._seconds.appendleft({})
        self._second_began = self._now()

    def published(self, queue: QueueId, partition: PartitionNumber, messages: int) -> None:
        self._count((queue, partition, ""), PUBLISHED, messages)

    def delivered(self, queue: QueueId, partition: PartitionNumber, subscription: str, messages: int) -> None:
        self._count((queue, partition, subscription), DELIVERED, messages)

    def settled(self, queue: QueueId, partition: PartitionNumber, subscription: str, messages: int) -> None:
        self._count((queue, partition, subscription), SETTLED, messages)

    def _count(self, key: _Key, column: int, messages: int) -> None:
        counts = self._seconds[0].get(key)
        if counts is None:
            counts = self._seconds[0][key] = [0, 0, 0]
        counts[column] += messages
        queue, _, subscription = key
        try:
            self._totals[queue][subscription][column] += messages
        except KeyError:
            if self._totals_size < TOTALS_MAX:
                self._totals_size += 1
                total = self._totals.setdefault(queue, {})[subscription] = [0, 0, 0]
                total[column] = messages

    def rates(self, queue: QueueId, partition: PartitionNumber, subscription: str) -> PartitionRates:
        """The rates of one subscription, with its partition's publish rate."""
        keys = ((queue, partition, ""), (queue, partition, subscription))
        return _rates(
            [weight * count for count in second.get(key, _NOTHING)]
            for weight, second in self._weighted()
            for key in keys
        )

    def queues(self) -> set[QueueId]:
        """The queues with traffic in the window."""
        return {key[0] for second in self._seconds for key in second}

    def by_partition(self) -> dict[tuple[QueueId, PartitionNumber], PartitionRates]:
        """The rates of each active partition, summed over its subscriptions."""
        found: dict[tuple[QueueId, PartitionNumber], list[Iterable[float]]] = {}
        for weight, second in self._weighted():
            for (queue, partition, _), counts in second.items():
                found.setdefault((queue, partition), []).append([weight * each for each in counts])
        return {key: _rates(counts) for key, counts in found.items()}

    def _weighted(self) -> Iterator[tuple[float, dict[_Key, list[int]]]]:
        """Each second's counts, with the fraction of that second that is inside the window."""
        elapsed = min((self._now() - self._second_began) / 1e6, 1)
        for age, second in enumerate(self._seconds):
            yield (1 if age < WINDOW_SECONDS else 1 - elapsed), second


def _rates(counts: Iterable[Iterable[float]]) -> PartitionRates:
    return PartitionRates(*(round(sum(column) / WINDOW_SECONDS, 1) for column in zip(*counts, strict=True)))


def wanted_rate(counters: RateCounters, partition: PartitionState, name: str) -> float:
    """The partition's publish rate, times the share of its latest messages that the filter has passed.

    Publishes are counted by partition. Compared with that rate, a subscription that wants a tenth of the
    messages would seem to fall behind while it catches up.
    """
    subscription = partition.subscriptions.get(name)
    if subscription is None:
        return 0.0
    published = counters.rates(partition.queue, partition.number, name).published
    stop = partition.jumps.skip_back(partition.next_offset)
    recorded_from = partition.bounds.skip_truncated(max(subscription.start, subscription.filtered_from))
    after_jumps = max((jump.stop for jump in partition.jumps if jump.stop < stop), default=0)
    start = max(stop - round(published * WINDOW_SECONDS), recorded_from, after_jumps)
    if start >= stop:  # It has finished all of them, so they leave as fast as they arrive.
        return min(published, counters.rates(partition.queue, partition.number, name).settled)
    ranges = subscription.discarded_ranges.get(FILTERED)
    filtered = ranges.count_between(start, stop) if ranges else 0
    return published * (1 - filtered / (stop - start))


class ElasticPartitions:
    """Measures the load of elastic queues on this node and sums it over the cluster.

    An elastic queue is one with `min_partitions`. Clients get the number with the queue's routes.

    All partitions exist from the start and keys are spread over all of them, so no key ever moves.
    Keyless messages use few partitions at low load, which keeps more order and makes larger batches,
    and more at high load. Each node reports its publish rate per queue to the others (`node_stats.py`), and
    any node sums those on request; the result is not stored. A wrong or unstable count affects only
    balance and never loses a message.
    """

    def __init__(self, context: NodeContext, total: Callable[[str], float]) -> None:
        self._context = context
        self._total = total
        self._accepted = RateCounters(context.now)

    def second_passed(self) -> None:
        self._accepted.second_passed()
        self._accepted.take_totals()  # Only the rates are used.

    def published(self, queue: QueueId, messages: int, size: int) -> None:
        """Count accepted messages of `size` bytes in total."""
        if self._context.metadata.is_elastic(queue):
            self._accepted.published(queue, PartitionNumber(0), size + messages * MESSAGE_BYTES)

    def facts(self) -> dict[str, float]:
        """The publish rates in bytes per second, and the backlogs of the partitions led here."""
        rates = self._accepted.by_partition()
        facts = {fact_key(DEMAND, queue): rounded(each.published) for (queue, _), each in rates.items()}
        for queue in self._context.metadata.sized_queues:
            if backlog := self._backlog(queue):
                facts[fact_key(BACKLOG, queue.queue)] = backlog
        return facts

    def _backlog(self, queue: Queue) -> int:
        return sum(
            partition.backlog.message_bytes
            for group in map(self._context.host.groups.get, dict.fromkeys(queue.groups))
            if group is not None and group.leading and isinstance(group.machine, QueueMachine)
            for partition in hosted(group.machine, queue.queue, numbers_in(queue, group.group))
        )

    def open_partitions(self, queue: Queue) -> int:
        """The number of partitions, counted from 0, that keyless messages should use now."""
        existing = len(queue.groups)
        least: int = queue.config.get("min_partitions", 0)
        if not least:
            return existing
        if size := queue.config.get("partition_size"):
            least = max(least, int(self._total(fact_key(BACKLOG, queue.queue)) / (_UTILIZATION * size)) + 1)
        demand = self._total(fact_key(DEMAND, queue.queue))
        capacity = _UTILIZATION * self._context.config.tuning.partition_bytes
        return min(max(int(demand / capacity) + 1, least), existing)
