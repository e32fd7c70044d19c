"""The token buckets of `delivery_rate_per_key`. A key whose bucket is full is not stored."""

from array import array
from collections import OrderedDict
from heapq import heappop, heappush
from typing import Any

from raftq.queue.delivery_limits import NANOS, Rate
from raftq.queue.structures.chunks import Steps, batches
from raftq.queue.structures.deferred import array_chunks, read_numbers


class KeyRates:
    """Its clock advances only when a receive or a tick is applied."""

    __slots__ = ("_empty", "_full_at", "_now", "rates")

    def __init__(self, keyless: Rate, key: Rate) -> None:
        self.rates = (keyless, key)
        self._full_at = OrderedDict[int, int]()
        """By key, in the order of their last deliveries."""
        self._empty: list[tuple[int, int]] = []
        """A heap of the time of the next token, and the key, of each empty bucket; derived."""
        self._now = 0

    def __len__(self) -> int:
        return len(self._full_at)

    def change(self, keyless: Rate, key: Rate) -> None:
        """Each bucket keeps its number of spent tokens."""
        old, buckets, now = self.rates, self._full_at, self._now
        self.rates, self._full_at, self._empty = (keyless, key), OrderedDict(), []
        for each, full_at in buckets.items():
            if full_at > now:
                self._store(each, self.rates[each != 0].take_over(old[each != 0], full_at, now))

    def tokens(self, key: int) -> int:
        return self.rates[key != 0].tokens(self._full_at.get(key, 0), self._now)

    def spend(self, key: int, tokens: int) -> None:
        spent = self.rates[key != 0].spend(self._full_at.pop(key, 0), self._now, tokens)
        self._store(key, spent)

    def _store(self, key: int, full_at: int) -> None:
        self._full_at[key] = full_at
        if (time := self.rates[key != 0].next_token(full_at)) > self._now:
            heappush(self._empty, (time, key))

    def advance(self, log_time: int) -> list[int]:
        """Returns the keys whose buckets were empty and no longer are."""
        now = self._now = max(self._now, log_time * NANOS)
        refilled = []
        while self._empty and self._empty[0][0] <= now:
            refilled.append(heappop(self._empty)[1])
        while self._full_at and next(iter(self._full_at.values())) <= now:
            self._full_at.popitem(last=False)
        return refilled

    def refill_at(self) -> int:
        """The log time at which to advance; 0 if no bucket is empty."""
        return self.rates[1].refill_micros(self._empty[0][0], self._now) if self._empty else 0

    def shift(self, micros: int) -> Steps:
        old, nanos = list(self._full_at.items()), micros * NANOS
        self._now, self._empty = max(self._now + nanos, 0), []
        for some in batches(old):
            for key, full_at in some:
                self._store(key, max(full_at + nanos, 0))
            yield

    def encoded(self) -> list[Any]:
        columns = self._full_at.keys(), self._full_at.values()
        return [self._now, *(array_chunks(array("Q", each), 0) for each in columns)]

    def restore(self, encoded: list[Any]) -> Steps:
        self._now, keys, times = encoded
        for some in batches(zip(read_numbers(keys), read_numbers(times), strict=True)):
            for key, full_at in some:
                self._store(key, full_at)
            yield
