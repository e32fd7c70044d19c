"""The arithmetic of what one user may take: a rate, and a share of a table.

With token buckets, nodes enforce rate quotas, and nodes and gateways slow down failed logins. Their times are
monotonic microseconds.

In a shared table, such as that of queues, producers or sessions, the limit is the user's quota, or else the default
share: half of what the other users leave. That keeps capacity for the next user without any configuration.
"""

from collections import OrderedDict
from typing import Final

from raftq.base.limits import SECOND
from raftq.errors import Throttled

_TRACKED_MAX: Final = 10_000

_RETRY_SECONDS: Final = 3_600
"""Longer than a client's timeout, so that the call fails at once: waiting frees nothing."""


class TokenBucket:
    """A token bucket that refills at `rate` per second up to `burst`.

    It can go into debt, so a request of any size passes.
    """

    __slots__ = ("_at", "_balance", "_burst", "rate")

    def __init__(self, rate: int, burst: int, now: int) -> None:
        self.rate = rate
        self._burst = self._balance = burst * SECOND
        self._at = now

    def spend(self, amount: int, now: int) -> None:
        """Refill the bucket, and take `amount` tokens. A negative amount is a refund."""
        refilled = min(self._balance + (now - self._at) * self.rate, self._burst)
        self._balance, self._at = refilled - amount * SECOND, now

    def wait(self, now: int) -> float:
        """Seconds until one unit is available; 0 if it is."""
        self.spend(0, now)
        return max(SECOND - self._balance, 0) / self.rate / SECOND


class ClusterRate:
    """One node's view of a rate that all nodes share. Each has a bucket of the full rate, and deducts all spending.

    Their balances drift apart, because reports arrive late or are lost, and only an idle time evens them out. During
    a flood the node with the highest balance would get every token. So a node may always spend its *share*, the rate
    divided by the number of nodes. Its peers deduct that too, so the total stays within the rate.
    """

    __slots__ = ("_bucket", "_share_used_until", "rate")

    def __init__(self, rate: int, now: int) -> None:
        self.rate = rate
        self._bucket = TokenBucket(rate, rate, now)
        self._share_used_until = now

    def spend(self, amount: int, now: int, *, nodes: int) -> None:
        """Charge what this node has admitted. A negative amount is a refund."""
        if amount > 0:
            is_paid_off = not self._bucket.wait(now)
            self._share_used_until = now if is_paid_off else max(self._share_used_until, now)
        self._share_used_until += amount * nodes * SECOND // self.rate
        self._bucket.spend(amount, now)

    def deduct(self, amount: int, now: int) -> None:
        """Charge what another node has admitted."""
        self._bucket.spend(amount, now)

    def wait(self, now: int) -> float:
        """Seconds until this node may admit a request; 0 if it may."""
        until_share = max(self._share_used_until - now, 0) / SECOND
        return min(self._bucket.wait(now), until_share)


class FailureLimit:
    """Limits the rate of failures, with one token bucket for each key that failed lately."""

    def __init__(self, rate: int, burst: int) -> None:
        self._rate, self._burst = rate, burst
        self._buckets: OrderedDict[object, TokenBucket] = OrderedDict()

    def wait(self, key: object, now: int) -> float:
        bucket = self._buckets.get(key)
        return 0 if bucket is None else bucket.wait(now)

    def failed(self, key: object, now: int) -> None:
        bucket = self._buckets.pop(key, None) or TokenBucket(self._rate, self._burst, now)
        bucket.spend(1, now)
        self._buckets[key] = bucket
        if len(self._buckets) > _TRACKED_MAX:
            self._buckets.popitem(last=False)


def exceeds_share(*, held: int, free: int, quota: int = 0, adding: int = 1) -> bool:
    """Whether a user who has `held` entries may not add more. A `quota` of 0 means the default share."""
    if quota:
        return held + adding > quota
    return held > 0 and held + adding > (held + free + 1) // 2


def share_used_up(
    who: str, what: str, *, held: int, quota: int, advice: str, retry_after: float = _RETRY_SECONDS
) -> Throttled:
    """The error for `exceeds_share`."""
    limit = f"its quota of {quota}" if quota else "its default share, half of what others leave"
    return Throttled(f"{who} has {held} {what}, and more would exceed {limit}; {advice}", retry_after=retry_after)
