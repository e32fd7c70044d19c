"""Computes one partition's share of a queue's delivery limits, and does the arithmetic of delivery rates.

`state.throttle` and `ordering.fair` enforce the result. A rate is a token bucket that is stored as one number,
`full_at`: the time at which it will be full again. Its times are log times in nanoseconds, so that high rates
stay exact.
"""

from fractions import Fraction
from typing import Final, NamedTuple

from raftq.base.ids import PartitionNumber
from raftq.base.text.rates import parse_rate
from raftq.broker.queue.config import QueueConfig, share

UNLIMITED: Final = 1 << 62
NANOS: Final = 1_000
"""The nanoseconds in a microsecond."""
_SECOND_NANOS: Final = 1_000_000_000
_REFILL_NANOS: Final = 10_000_000
"""A high rate is served at this interval rather than message by message."""


class Rate(NamedTuple):
    """A bucket of `burst` tokens, which gains one in each `interval`."""

    interval: int
    burst: int

    def tokens(self, full_at: int, now: int) -> int:
        return max(self.burst + (now - max(full_at, now)) // self.interval, 0)

    def spend(self, full_at: int, now: int, tokens: int) -> int:
        """Return the bucket's `full_at` after these tokens are taken."""
        return max(full_at, now) + tokens * self.interval

    def take_over(self, old: "Rate", full_at: int, now: int) -> int:
        """The `full_at` of a bucket that lacks as many tokens as it did under the `old` rate."""
        lacking = max(full_at - now, 0) * self.interval // old.interval
        return now + min(lacking, self.burst * self.interval)

    def next_token(self, full_at: int) -> int:
        """When an empty bucket has a token again."""
        return full_at - (self.burst - 1) * self.interval

    def refill_us(self, next_token: int, now: int) -> int:
        """When to serve a bucket that is empty now. It is not full by then, so no token is lost."""
        pause = min(_REFILL_NANOS, self.burst * self.interval // 2)
        return -(-max(next_token, now + pause) // NANOS)


class KeyLimits(NamedTuple):
    """The limits of one key."""

    in_flight: int = UNLIMITED
    rate: Rate | None = None


class DeliveryLimits(NamedTuple):
    """One partition's delivery limits. They apply to each of its subscriptions separately."""

    is_paused: bool = False
    in_flight: int = UNLIMITED
    rate: Rate | None = None
    is_fair: bool = False
    key: KeyLimits = KeyLimits()
    keyless: KeyLimits = KeyLimits()
    """Messages without a key are one key that is spread over all partitions."""

    @property
    def limits_all(self) -> bool:
        """Whether any limit applies to the subscription as a whole."""
        return self.is_paused or self.in_flight < UNLIMITED or self.rate is not None


_NO_LIMITS: Final = {is_fair: DeliveryLimits(is_fair=is_fair) for is_fair in (False, True)}


def limits_of(config: QueueConfig, partition: PartitionNumber) -> DeliveryLimits:
    if not (config.paused or config.max_in_flight or config.delivery_rate or config.needs_keys):
        return _NO_LIMITS[config.is_sqs_standard]

    def split(limit: int, parts: int) -> int:
        return max(share(limit, parts, PartitionNumber(partition % parts)), 1) if limit else UNLIMITED

    def rate(stored: int | str, burst: int, parts: int) -> Rate | None:
        if not stored:
            return None
        per_second = parse_rate(stored, "delivery_rate")
        interval = -(-Fraction(parts * _SECOND_NANOS) // per_second)
        return Rate(interval, split(burst or max(int(per_second), 1), parts))

    def of_key(parts: int) -> KeyLimits:
        return KeyLimits(
            split(config.max_in_flight_per_key, parts),
            rate(config.delivery_rate_per_key, config.delivery_burst_per_key, parts),
        )

    return DeliveryLimits(
        config.paused,
        split(config.max_in_flight, config.partitions),
        rate(config.delivery_rate, config.delivery_burst, config.partitions),
        config.fair or config.is_sqs_standard,
        of_key(1),
        of_key(config.partitions),
    )
