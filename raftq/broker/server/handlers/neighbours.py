"""Finds out whether a queue shares this node with other queues that are in use, its neighbours.

`pacing.py` uses this to keep a bulk publisher from being a noisy neighbour.

It compares the counters of the partitions that have a replica here, so it also sees queues that another node
leads, and queues that are only consumed. It does so at intervals, only when asked, and only for queues whose
state has changed.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from enum import Enum, auto
from typing import Final, NamedTuple

from raftq.base.limits import SECOND

SAMPLE_US: Final = 50_000
SAMPLE_US_PER_PARTITION: Final = 100
"""With many partitions in use the interval grows, so that sampling takes about 1% of the time."""

ACTIVE_US: Final = 1 * SECOND
"""A queue is in use for this long after its counters changed."""

STEADY_SCORE: Final = 5
"""A queue's traffic is steady from this score on. Each sample adds 1 if it was used, or else subtracts 1."""

QUIET_FACTOR: Final = 8
"""A neighbour is quiet if this many times its recent bytes are still less than the queue's own."""


class NeighbourTraffic(Enum):
    """Which other queues are in use."""

    NONE = auto()
    BULK = auto()
    """Only queues that publish or consume in bulk too."""
    QUIET = auto()


class PartitionUse(NamedTuple):
    """The counters of one partition. They only change when a client publishes or consumes."""

    queue: int
    moved_bytes: int
    operations: int
    is_led: bool = False
    """Whether this node leads it."""


class NeighbourWatch:
    """The recent use of the queues on one node. `usage` may leave out queues that have not changed."""

    def __init__(self, usage: Callable[[], Iterable[PartitionUse]]) -> None:
        self._usage = usage
        self._bytes: Counter[int] = Counter()
        self._operations: Counter[int] = Counter()
        self._sampled_at: int | None = None
        self._interval = SAMPLE_US
        self._active: dict[int, tuple[int, float]] = {}
        """By queue: until when it counts as in use, and a decaying sum of its moved bytes."""
        self._quietest: list[tuple[float, int]] = []
        """The two active queues with the least bytes."""
        self._is_unsure = False
        self._scores: Counter[int] = Counter()
        self._led_bytes: Counter[int] = Counter()
        self._recent_led: dict[int, float] = {}
        """The part of each active queue's decaying sum that is in partitions which this node leads."""

    def led_share(self, queue: int) -> float:
        """The fraction of the queue's recent bytes that this node led, as of the last sample; 1 if unknown."""
        _, total = self._active.get(queue, (0, 0.0))
        led = self._recent_led.get(queue, 0.0)
        return led / total if 0 < led < total else 1.0

    def queues(self) -> list[int]:
        """The queues that it keeps counters for."""
        return list(self._operations)

    def forget(self, queue: int) -> None:
        """Drop the counters of a deleted queue."""
        for counters in self._bytes, self._led_bytes, self._operations:
            counters.pop(queue, None)

    def has_steady_traffic(self, now: int) -> bool:
        """Whether one queue was used in most recent samples. A pause between calls resets that."""
        self._sample(now)
        return max(self._scores.values(), default=0) >= STEADY_SCORE

    def of(self, queue: int, now: int) -> NeighbourTraffic:
        self._sample(now)
        least = next((size for size, other in self._quietest if other != queue), None)
        if least is None:
            return NeighbourTraffic.NONE
        _, own = self._active.get(queue, (0, 0.0))
        is_quiet = self._is_unsure or least * QUIET_FACTOR <= own
        return NeighbourTraffic.QUIET if is_quiet else NeighbourTraffic.BULK

    def _sample(self, now: int) -> None:
        if self._sampled_at is not None and now < self._sampled_at + self._interval:
            return
        sizes, operations, partitions = Counter[int](), Counter[int](), 0
        led = Counter[int]()
        for queue, moved_bytes, count, is_led in self._usage():
            led[queue] += moved_bytes * is_led
            sizes[queue] += moved_bytes
            operations[queue] += count
            partitions += 1
        elapsed = None if self._sampled_at is None else now - self._sampled_at
        # After a pause it is unknown when a counter changed. Assume just now, until the next sample.
        self._is_unsure = elapsed is None or elapsed > ACTIVE_US + self._interval
        until = now if self._is_unsure else now + ACTIVE_US
        kept = 0.5 ** (4 * (elapsed or 0) / ACTIVE_US)
        self._active = {queue: (end, size * kept) for queue, (end, size) in self._active.items() if end > now}
        self._recent_led = {queue: self._recent_led[queue] * kept for queue in self._active}
        scores = Counter[int]() if self._is_unsure else self._scores
        self._scores = scores - Counter(scores.keys())
        for queue, count in operations.items():
            if count != self._operations[queue]:
                self._scores[queue] = min(scores[queue] + 1, 2 * STEADY_SCORE)
                _, before = self._active.get(queue, (0, 0.0))
                self._active[queue] = (until, before + max(sizes[queue] - self._bytes[queue], 0))
                more = max(led[queue] - self._led_bytes[queue], 0)
                self._recent_led[queue] = self._recent_led.get(queue, 0.0) + more
        self._quietest = sorted((size, queue) for queue, (_, size) in self._active.items())[:2]
        for queue, count in operations.items():
            self._bytes[queue], self._led_bytes[queue] = sizes[queue], led[queue]
            self._operations[queue] = count
        self._sampled_at = now
        self._interval = max(SAMPLE_US, partitions * SAMPLE_US_PER_PARTITION)
