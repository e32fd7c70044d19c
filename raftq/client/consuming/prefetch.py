"""Defines a consumer's prefetch buffer, and measures the handling rate from which its size follows."""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Generic

from raftq.base.limits import MIB
from raftq.client.message import AnyMessage, BaseMessage

DEFAULT_PREFETCH: Final = 1_000
"""The most unacknowledged messages of a consumer that sizes its own prefetch."""

DEFAULT_PREFETCH_BYTES: Final = 32 * MIB

_HORIZON_MIN_US: Final = 250_000
_HORIZON_MAX_US: Final = 20_000_000
"""Longer than the slowest fetch. Otherwise each batch is forgotten before the next, and none grows."""

_HORIZON_FETCHES: Final = 4
_SAMPLE_US: Final = 10_000
_BRIEF_MIN_US: Final = 20_000
_BRIEF_FETCHES: Final = 2

_DeliveryKey = tuple[int, int, bytes | None]


class PrefetchBuffer(Generic[AnyMessage]):
    """Fetched messages in delivery order: first `ready`, then `pending`.

    Any thread may pop from the left of `ready`. The event loop therefore never iterates over it, and
    changes it only at the right end.
    """

    def __init__(self) -> None:
        self.ready: deque[AnyMessage] = deque()
        self.pending: deque[AnyMessage] = deque()
        """These need a check on the event loop before the application gets them."""
        self.is_verifying = False
        """Whether their deliveries may have ended, so that none may reach the application for now."""
        self.acked: deque[AnyMessage] = deque()
        """With `auto_ack`, these come in place of `ready`."""
        self.acking = 0
        self._by_key: dict[_DeliveryKey, list[AnyMessage]] | None = None
        """Built on demand, so that not every nack reads the whole buffer. Some have left the buffer since."""

    def add(self, messages: list[AnyMessage]) -> None:
        self.pending += messages
        self._by_key = None

    def put_back(self, message: AnyMessage) -> None:
        self.ready.appendleft(message)
        self._by_key = None

    def __len__(self) -> int:
        return len(self.ready) + len(self.pending)

    def acknowledged(self) -> int:
        """Return how many messages `auto_ack` has taken out of `pending`, and the application has yet to get."""
        return len(self.acked) + self.acking

    def copy(self) -> deque[AnyMessage]:
        return self.ready.copy() + self.pending

    def let_through(self) -> None:
        """Make the messages ready, up to the first that is suspected of having crashed a consumer."""
        pending, ready = self.pending, self.ready
        while pending and not pending[0].source.suspicion:
            ready.append(pending.popleft())

    def recall(self) -> deque[AnyMessage]:
        """Make all messages pending, and return them."""
        with suppress(IndexError):
            while True:
                self.pending.appendleft(self.ready.pop())
        return self.pending

    def remove(self, matches: Callable[[AnyMessage], bool]) -> list[AnyMessage]:
        """Take out the messages that match."""
        removed: list[AnyMessage] = []
        kept: deque[AnyMessage] = deque()
        for message in self.recall():
            (removed if matches(message) else kept).append(message)
        self.pending = kept
        return removed

    def remove_successors(self, message: BaseMessage) -> list[AnyMessage]:
        """Take out the later messages of this one's key and delivery."""
        pending = self.recall()
        if self._by_key is None:
            self._by_key = {}
            for buffered in sorted(pending, key=lambda each: each.offset):
                self._by_key.setdefault(_delivery_key(buffered), []).append(buffered)
        same_key = self._by_key.get(_delivery_key(message), [])
        first = bisect_right(same_key, message.offset, key=lambda each: each.offset)
        removed: list[AnyMessage] = []
        for successor in same_key[first:]:
            with suppress(ValueError):
                pending.remove(successor)
                removed.append(successor)
        del same_key[first:]
        return removed


def _delivery_key(message: BaseMessage) -> _DeliveryKey:
    return message.partition, message.source.delivery, message.key


class HandlingRate:
    """Counts the messages that the application took in the last quarter second.

    That many are worth prefetching. The period grows on a slow network, so that it always covers a
    few fetches. Time in which the application was starved is left out. Otherwise small fetches on a busy
    event loop would look like a slow handler, and so stay small.
    """

    def __init__(self, now: Callable[[], int]) -> None:
        self.taken = 0
        self.fetch_us = 0
        """The shorter of the last two fetches, because an election can delay one by seconds."""
        self.horizon_us = _HORIZON_MIN_US
        self._now = now
        self._last_fetch_us = 0
        self._samples: deque[tuple[int, int]] = deque()
        self._starved_since: int | None = None
        self._starved_us = 0

    def set_starved(self, is_starved: bool) -> None:
        """Note whether the application has nothing to do, although its queue has messages."""
        if self._starved_since is None:
            if is_starved:
                self._starved_since = self._now()
        elif not is_starved:
            self._starved_us += self._now() - self._starved_since
            self._starved_since = None

    def fetched(self, took_us: int) -> None:
        """Note how long a fetch took."""
        self.fetch_us, self._last_fetch_us = min(took_us, self._last_fetch_us), took_us
        self.horizon_us = min(max(_HORIZON_FETCHES * self.fetch_us, _HORIZON_MIN_US), _HORIZON_MAX_US)
        self.recent()

    def briefly(self, recent: int) -> int:
        """Return the part of that many recent messages that keeps the application busy during a fetch."""
        brief_us = max(_BRIEF_FETCHES * self._last_fetch_us, _BRIEF_MIN_US)
        return recent * min(brief_us, self.horizon_us) // self.horizon_us

    def recent(self) -> int:
        until = self._now() if self._starved_since is None else self._starved_since
        now, samples = until - self._starved_us, self._samples
        if not samples or now - samples[-1][0] >= _SAMPLE_US:
            samples.append((now, self.taken))
        while samples[0][0] < now - self.horizon_us:
            samples.popleft()
        return self.taken - samples[0][1]
