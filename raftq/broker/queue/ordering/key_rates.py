"""The token buckets with which `fair.FairQueue` enforces `delivery_rate_per_key`.

A bucket is represented by the time at which it will be full. A key whose bucket is full is not stored.
"""

from array import array
from collections import OrderedDict
from heapq import heappop, heappush
from typing import Any

from raftq.broker.queue.delivery_limits import NANOS, Rate
from raftq.broker.queue.structures.chunks import Steps, batches
from raftq.broker.queue.structures.deferred import array_chunks, read_numbers


class KeyRates:
    """A token bucket for each key. Its clock advances only when a receive or a tick is applied."""

    __slots__ = ("_empty", "_full_at", "_now", "rates")

    def __init__(self, keyless: Rate, key: Rate) -> None:
        self.rates = (keyless, key)
        """The two rates, indexed by whether the messages have a key, that is, by `key != 0`."""
        self._full_at = OrderedDict[int, int]()
        """When each key's bucket will be full, in the order of their last deliveries."""
        self._empty: list[tuple[int, int]] = []
        """A heap of the time of the next token, and the key, of each empty bucket. Not in snapshots."""
        self._now = 0
        """The log time in nanoseconds, which is the unit of the other times too."""

    def __len__(self) -> int:
        return len(self._full_at)

    def change(self, keyless: Rate, key: Rate) -> None:
        """Set new rates. Each bucket keeps its number of spent tokens."""
        old_rates = self.rates
        buckets = self._full_at
        now = self._now
        self.rates = (keyless, key)
        self._full_at = OrderedDict()
        self._empty = []
        for key_hash, full_at in buckets.items():
            if full_at > now:
                old_rate = old_rates[key_hash != 0]
                new_rate = self.rates[key_hash != 0]
                self._store(key_hash, new_rate.take_over(old_rate, full_at, now))

    def tokens(self, key: int) -> int:
        """Return how many messages of the key may be delivered now."""
        return self.rates[key != 0].tokens(self._full_at.get(key, 0), self._now)

    def spend(self, key: int, tokens: int) -> None:
        """Take tokens from the key's bucket."""
        full_at = self._full_at.pop(key, 0)
        self._store(key, self.rates[key != 0].spend(full_at, self._now, tokens))

    def _store(self, key: int, full_at: int) -> None:
        """Record when the key's bucket will be full, and if it is empty, when it gets its next token."""
        self._full_at[key] = full_at
        token_at = self.rates[key != 0].next_token(full_at)
        if token_at > self._now:
            heappush(self._empty, (token_at, key))

    def advance(self, log_time: int) -> list[int]:
        """Set the clock, and forget full buckets. Returns the keys whose buckets were empty and no longer are."""
        now = max(self._now, log_time * NANOS)
        self._now = now
        refilled = []
        while self._empty:
            token_at, key = self._empty[0]
            if token_at > now:
                break
            heappop(self._empty)
            refilled.append(key)
        while self._full_at and next(iter(self._full_at.values())) <= now:
            self._full_at.popitem(last=False)
        return refilled

    def refill_at(self) -> int:
        """Return the log time at which a tick should call `advance`; 0 if no bucket is empty."""
        if not self._empty:
            return 0
        token_at, _ = self._empty[0]
        _, key_rate = self.rates
        return key_rate.refill_us(token_at, self._now)

    def shift(self, micros: int) -> Steps:
        """Convert all times for a move to a group whose log time is `micros` ahead."""
        buckets = list(self._full_at.items())
        nanos = micros * NANOS
        self._now = max(self._now + nanos, 0)
        self._empty = []
        for some in batches(buckets):
            for key, full_at in some:
                self._store(key, max(full_at + nanos, 0))
            yield

    def encoded(self) -> list[Any]:
        columns = self._full_at.keys(), self._full_at.values()
        return [self._now, *(array_chunks(array("Q", each), 0) for each in columns)]

    def restore(self, encoded: list[Any]) -> Steps:
        """Load the result of `encoded` into an empty set of buckets."""
        self._now, keys, times = encoded
        for some in batches(zip(read_numbers(keys), read_numbers(times), strict=True)):
            for key, full_at in some:
                self._store(key, full_at)
            yield
