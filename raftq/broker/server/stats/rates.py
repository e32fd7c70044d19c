"""Counts the messages per second in the partitions that this node leads, over a sliding window.

Messages are counted as requests complete, so idle partitions cost nothing. The oldest second's
weight in the window falls as the current second fills.
"""

from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator
from typing import Final

from raftq.base.ids import Micros, PartitionNumber, QueueId
from raftq.broker.presence.facts import PartitionRates

WINDOW_SECONDS: Final = 5
"""Long enough to show a slow queue's traffic, short enough to show that a queue has stopped."""

_Key = tuple[QueueId, PartitionNumber, str]
PUBLISHED, DELIVERED, SETTLED = 0, 1, 2
_NOTHING: Final = (0, 0, 0)

Totals = dict[str, list[int]]
"""A queue's three counts by subscription; publishes are under the empty name."""

TOTALS_MAX: Final = 100_000
"""Bounds the memory of a node whose totals are never taken."""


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
