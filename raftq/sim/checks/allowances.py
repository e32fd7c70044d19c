"""Works out one partition's share of a queue's delivery limits, for the checker in `delivery_limits.py`.

It follows the options' documentation, so that it does not repeat the state machine's mistakes.
"""

from fractions import Fraction
from typing import Final, NamedTuple

from raftq.base.text.rates import parse_rate
from raftq.broker.queue.config import QueueConfig
from raftq.past.accounting.limits import InFlightLimits, share

_SECOND: Final = 1_000_000


class RateLimit(NamedTuple):
    """Allows at most `burst + per_second * seconds` deliveries in any interval of the Raft log's time."""

    per_second: Fraction
    burst: int


class DeliveryAllowance(NamedTuple):
    """The limits of a subscription, or of one of its keys."""

    in_flight: int
    pace: RateLimit | None


class Allowances(NamedTuple):
    """The limits of a subscription as a whole, of each key, and of the messages without a key."""

    whole: DeliveryAllowance
    key: DeliveryAllowance
    keyless: DeliveryAllowance


def allowances(config: QueueConfig, partition: int) -> Allowances:
    def allowance(in_flight: int, rate: int | str, burst: int, parts: int) -> DeliveryAllowance:
        per_second = parse_rate(rate, "rate")
        tokens = share(burst or max(int(per_second), 1), parts, partition)
        return DeliveryAllowance(in_flight, RateLimit(per_second / parts, tokens) if rate else None)

    limits = InFlightLimits.of(config, partition)
    key_rate = config.delivery_rate_per_key, config.delivery_burst_per_key
    parts = config.partitions
    return Allowances(
        whole=allowance(limits.whole, config.delivery_rate, config.delivery_burst, parts),
        key=allowance(limits.key, *key_rate, 1),
        keyless=allowance(limits.keyless, *key_rate, parts),
    )


class RateWindows:
    """Checks a rate limit over all time windows at once, by keeping the window that is furthest above it."""

    def __init__(self, pace: RateLimit) -> None:
        self.pace = pace
        self.start = 0
        self.count = 0
        """The deliveries in that window, which lasts from `start` until now."""

    def _excess(self, now: int) -> Fraction:
        return self.count - self.pace.per_second * (now - self.start) / _SECOND

    def add(self, now: int, deliveries: int = 1) -> bool:
        """Record deliveries, and return whether every window is still within the limit."""
        if self._excess(now) <= 0:
            self.start, self.count = now, 0
        self.count += deliveries
        return self._excess(now) <= self.pace.burst

    def has_room(self, now: int) -> bool:
        return self._excess(now) + 1 <= self.pace.burst

    def describe(self, now: int) -> str:
        rate, burst = self.pace
        return f"{self.count} deliveries in {now - self.start} us, at {rate}/s with a burst of {burst}"
