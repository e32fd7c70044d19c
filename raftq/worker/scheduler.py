"""Picks the message that gets a free slot.

1. Messages of one queue with the same key are handled one at a time, unless the queue is fair or
   limited per key, and has no order.
2. A slot goes to the queue with the fewest running handlers, and among those to the one that has
   waited longest.
3. If that queue's next message is still being fetched, the last slot is briefly kept from a queue
   with slow handlers.
4. While no slot comes free, messages fetched from several queues go back to other workers. They go
   back sooner if the worker was idle until they arrived, because other workers probably still are.
5. Where a handler can crash the worker, a suspect is also isolated from the other queues' messages.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from raftq.client.consuming.suspects import must_run_alone
from raftq.client.message import BaseMessage
from raftq.worker.polled import PolledConsumer

_BUSY_SECONDS: Final = 1.0
"""Rule 4 applies after this long."""

_IDLE_SECONDS: Final = 0.1
"""After this long with a free slot the worker is idle, and rule 4 applies after as long."""

_RESERVE_SECONDS_MAX: Final = 1.0
_RESERVE_FRACTION: Final = 10
"""Rule 3 keeps a slot free for a tenth of the time that the other queue's handler takes."""


class Feed:
    """One queue's consumer, and what the worker is running from it."""

    def __init__(self, consumer: PolledConsumer) -> None:
        self.consumer = consumer
        self.prefetch = consumer.prefetch
        """Its limit, to restore after a pause."""
        self.is_by_key = False
        self.has_parallel_keys = False
        self.is_limited = False
        self.has_backoff = False
        self.time_limit: float | None = None
        self.running = 0
        self.busy_keys = Counter[object]()
        self.turn = 0
        self.started_at = 0.0
        self.last_seconds = 0.0
        """How long its latest handler took."""
        self.empty_since: float | None = None
        self.has_backlog = False
        """Its messages were requeued by rule 4."""

    def key(self, message: BaseMessage) -> object:
        """A queue ordered by key treats a partition's messages without a key as one key."""
        return message.key or (message.partition if self.is_by_key else None)


class Scheduler:
    """`wake` is called when `take` may succeed again. `is_isolated`: handlers run in other processes."""

    def __init__(
        self,
        feeds: Sequence[Feed],
        wake: Callable[[], None],
        *,
        is_isolated: bool,
        is_prefetch_automatic: bool,
    ) -> None:
        self._feeds = feeds
        self._wake = wake
        self._isolates_suspects = len(feeds) > 1 and not is_isolated
        self._may_pause = is_prefetch_automatic
        self._loop = asyncio.get_running_loop()
        self._turn = 0
        self._suspect: tuple[Feed, BaseMessage] | None = None
        """While it waits or runs alone, no other queue starts a handler."""
        self._is_suspect_running = False
        self._is_paused = False
        self._pause_timer: asyncio.TimerHandle | None = None
        self._reserve_timer: asyncio.TimerHandle | None = None
        self._surplus_timer: asyncio.TimerHandle | None = None
        self._free_since: float | None = None

    def is_eligible(self, feed: Feed, message: BaseMessage) -> bool:
        if not feed.has_parallel_keys and feed.key(message) in feed.busy_keys:
            return False
        if message.source.suspicion and self._isolates_suspects:
            self._suspect = self._suspect or (feed, message)
        return self._suspect is None or not self._must_wait(feed)

    def _must_wait(self, feed: Feed) -> bool:
        """Whether rule 5 holds this queue back."""
        if self._suspect is None:
            return False
        owner, suspect = self._suspect
        others = (each.running for each in self._feeds if each is not owner)
        return feed is not owner or (must_run_alone(suspect) and any(others))

    def take(self, free: int) -> tuple[Feed, BaseMessage] | None:
        """The next message to handle, if any. Raises: RaftqError if a consumer has failed."""
        if self._suspect and not self._is_suspect_running:
            feed, suspect = self._suspect
            if not feed.consumer.is_unsettled(suspect):
                self._suspect = None
        now, feeds = self._loop.time(), self._feeds
        if len(feeds) > 1:
            feeds = sorted(feeds, key=lambda feed: (feed.running, feed.turn))
        empty: list[Feed] = []
        for feed in feeds:
            if self._must_wait(feed):
                continue
            if free == 1 and empty and self._reserve(empty, feed, now):
                continue
            if message := feed.consumer.poll():
                self._started(feed, message, now)
                return feed, message
            if feed.empty_since is None:
                feed.empty_since = now
            empty.append(feed)
        return None

    def _reserve(self, empty: list[Feed], other: Feed, now: float) -> bool:
        seconds = max(other.last_seconds, now - other.started_at if other.running else 0)
        usual = min(seconds / _RESERVE_FRACTION, _RESERVE_SECONDS_MAX)
        until = max(
            (feed.empty_since or now) + (_RESERVE_SECONDS_MAX if feed.has_backlog else usual)
            for feed in empty
        )
        if until - now < 0.001:  # Timers are not more precise.
            return False
        if self._reserve_timer is not None:
            self._reserve_timer.cancel()
        self._reserve_timer = self._loop.call_later(until - now, self._wake)
        return True

    def _started(self, feed: Feed, message: BaseMessage, now: float) -> None:
        if (key := feed.key(message)) is not None:
            feed.busy_keys[key] += 1
        self._turn += 1
        free_since, self._free_since = self._free_since, None
        is_shared = len(self._feeds) > 1 and self._pausable()
        if is_shared and free_since is not None and now - free_since >= _IDLE_SECONDS:
            self._surplus_timer = self._loop.call_later(
                _IDLE_SECONDS, self._requeue_surplus, self._turn
            )
        feed.running += 1
        feed.turn, feed.started_at = self._turn, now
        feed.empty_since, feed.has_backlog = None, False
        if self._suspect and self._suspect[1] is message:
            self._is_suspect_running = must_run_alone(message)
            if not self._is_suspect_running:
                self._suspect = None

    def is_isolating(self, message: BaseMessage) -> bool:
        return self._suspect is not None and self._suspect[1] is message

    def finished(self, feed: Feed, message: BaseMessage, seconds: float) -> None:
        key = feed.key(message)
        if (others := feed.busy_keys.pop(key, 1) - 1) > 0:
            feed.busy_keys[key] = others
        feed.running -= 1
        feed.last_seconds = seconds
        if self.is_isolating(message):
            self._suspect, self._is_suspect_running = None, False

    def expect(self, free: int) -> None:
        """Have messages fetched for `free` slots.

        Without any, a queue that missed its turn fetches one only if another could take the next
        slot at once. Otherwise its messages are left to idle workers.
        """
        is_shared = len(self._feeds) > 1
        is_contended = is_shared and any(feed.consumer.has_buffered() for feed in self._feeds)
        for feed in self._feeds:
            feed.consumer.expect(free or int(is_contended and feed.empty_since is not None))
        if not free:
            self._free_since = None
        elif self._free_since is None:
            self._free_since = self._loop.time()
        if free or self._is_paused or self._pause_timer or not self._pausable():
            return
        if is_shared or not self._feeds[0].running:
            pause = partial(self._pause, self._turn)
            self._pause_timer = self._loop.call_later(_BUSY_SECONDS, pause)

    def _requeue_surplus(self, turn: int) -> None:
        """Several queues may have delivered at once for the last slot."""
        if turn != self._turn or self._free_since is not None:
            return
        for feed in self._pausable():
            if not feed.running and feed.consumer.requeue_first_deliveries():
                feed.empty_since = None
                self._wake()

    def _pause(self, turn: int) -> None:
        self._pause_timer = None
        if turn != self._turn:
            self._wake()  # Handlers have started meanwhile. `expect` sets the timer again.
            return
        self.pause(self._pausable())

    def _pausable(self) -> Sequence[Feed]:
        """A fixed prefetch exempts a queue from rule 4, unless its messages count against a limit."""
        return self._feeds if self._may_pause else [feed for feed in self._feeds if feed.is_limited]

    def pause(self, feeds: Sequence[Feed]) -> None:
        """Requeue what was fetched, and fetch nothing until `resume`."""
        self._is_paused = True
        for feed in feeds:
            if feed.consumer.has_buffered():
                feed.empty_since, feed.has_backlog = None, True
            feed.consumer.prefetch = 0
        self._wake()

    def resume(self) -> None:
        """A slot is free."""
        if self._is_paused:
            self._is_paused = False
            for feed in self._feeds:
                feed.consumer.prefetch = None if self._may_pause else feed.prefetch

    def stop(self) -> None:
        """Requeue what was fetched, and fetch no more."""
        for timer in (self._pause_timer, self._reserve_timer, self._surplus_timer):
            if timer is not None:
                timer.cancel()
        for feed in self._feeds:
            feed.consumer.prefetch = 0
