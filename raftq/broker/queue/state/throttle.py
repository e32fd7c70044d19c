"""Enforces the delivery limits of a subscription as a whole: `paused`, `max_in_flight` and `delivery_rate`.

A receive asks `Throttle` how many messages it may take. The rate is a token bucket, whose clock advances only when a
receive or a tick is applied. So what can be delivered follows from the state alone, and an empty bucket has a timer.
"""

from raftq.broker.queue.delivery_limits import NANOS, UNLIMITED, DeliveryLimits

PAUSED = "paused"
MAX_IN_FLIGHT = "max_in_flight"
DELIVERY_RATE = "delivery_rate"


class Throttle:
    """One subscription's token bucket in one partition."""

    __slots__ = ("full_at", "limits", "now")

    def __init__(self, full_at: int = 0, now: int = 0) -> None:
        self.limits = DeliveryLimits()
        """The partition's share of the limits. It follows from the configuration, so it is not stored."""
        self.full_at = full_at
        """When the bucket will be full."""
        self.now = now
        """The bucket's clock. Both are log times in nanoseconds."""

    def configure(self, limits: DeliveryLimits) -> None:
        """Apply new limits. A new rate keeps the number of spent tokens."""
        old, new, self.limits = self.limits.rate, limits.rate, limits
        if new is None:
            self.full_at = self.now = 0
        elif old is not None and old != new:
            self.full_at = new.take_over(old, self.full_at, self.now)

    def advance(self, log_time: int) -> None:
        if self.limits.rate is not None:
            self.now = max(self.now, log_time * NANOS)

    def _tokens(self) -> int:
        rate = self.limits.rate
        return UNLIMITED if rate is None else rate.tokens(self.full_at, self.now)

    def room(self, in_flight: int) -> int:
        """Return how many more messages may be delivered now."""
        if self.limits.is_paused:
            return 0
        return max(min(self.limits.in_flight - in_flight, self._tokens()), 0)

    def spend(self, messages: int) -> None:
        if self.limits.rate is not None and messages:
            self.full_at = self.limits.rate.spend(self.full_at, self.now, messages)

    def refill_at(self) -> int:
        """The log time at which to advance an empty bucket; 0 if it has tokens."""
        rate = self.limits.rate
        if rate is None or self._tokens():
            return 0
        return rate.refill_us(rate.next_token(self.full_at), self.now)

    def reached(self, in_flight: int) -> str:
        """Return the option that is limiting deliveries, or "". A rate counts once its bucket is half empty."""
        limits = self.limits
        if limits.is_paused:
            return PAUSED
        if in_flight >= limits.in_flight:
            return MAX_IN_FLIGHT
        return DELIVERY_RATE if limits.rate and 2 * self._tokens() < limits.rate.burst else ""

    def encoded(self) -> list[int]:
        return [self.full_at, self.now] if self.now else []

    def shift(self, micros: int) -> None:
        if self.now:
            self.now = max(self.now + micros * NANOS, 1)
            self.full_at = max(self.full_at + micros * NANOS, 0)
