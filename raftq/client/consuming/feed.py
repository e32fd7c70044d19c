"""Decides for one consumer how many messages to fetch, and which buffered ones to requeue.

A *feed* is a consumer as the scheduler (`scheduler.py`) sees it: its buffered messages and its demand for more.
A *slot* is the capacity to run one handler. The scheduler says for how many free slots a feed fetches. The
feed also fetches further ahead:

- up to a fixed prefetch, if the user chose one;
- otherwise as many messages as were started in the last quarter second;
- hardly at all, whatever the prefetch allows, on a queue that is fair or has delivery limits (`prefetch.py`).

A worker that wants nothing fetched ahead treats each queue as if it had limits, and so reserves slots.

A worker does not run two messages of one key at once, so a backlog of one key can fill its buffer. Once its
messages have all waited for their keys for half a second, and another key waits in the queue (`lookahead.py`),
it *searches*: it fetches on, and skips the messages that do not fit its buffer, which stay in flight
(`skipped_backlog.py`). At the end of the queue it offers some of those to other workers by requeuing them, and leaves
them there for another half second. When other keys stop coming, it requeues them all.

Like the scheduler, a feed does no I/O and sets no timer.
"""

from collections.abc import Callable
from enum import Enum, auto
from typing import Final, Generic

from raftq.base.limits import MAX_RECEIVE_BYTES
from raftq.client.consuming.prefetch import (
    DEFAULT_PREFETCH,
    UNLIMITED,
    HandlingRate,
    PrefetchBuffer,
    PrefetchPolicy,
    UnackedMessages,
    pace_of,
    skip_limit,
)
from raftq.client.consuming.skipped_backlog import SkippedMessages
from raftq.client.message import AnyMessage
from raftq.client.transport.router_cache import QueueInfo

TICK_US: Final = 100_000
"""Waiting is counted in ticks, so the time for which a process was frozen does not count."""

_WAIT_HORIZONS: Final = 2
"""A buffered message may wait for this many of the periods over which the handling rate is measured."""
_SURPLUS_TICKS: Final = 2
"""How long a message may wait if it was sent to an idle worker just as its last slot was taken."""

_LOOKAHEAD_TICKS: Final = 2
_LINGER_TICKS: Final = 10
_LINGER_TICKS_MAX: Final = 600
"""How long a search goes on after the last other key. It doubles, since each search redelivers the backlog."""

_SEARCH_GROWTH: Final = 4
_OFFER_FACTOR: Final = 32
"""A worker offers others at most this many times as many messages as it has started recently."""
_PROMPT_OFFERS: Final = 3
_OFFER_TICKS_MAX: Final = 75
"""Messages that keep coming back are offered less and less often, down to this interval."""


class FeedRole(Enum):
    """Who takes a feed's messages."""

    ITERATOR = auto()
    """An application that iterates over the consumer. It is known to be idle when it has no message."""
    AUTO_ACK = auto()
    WORKER = auto()
    WORKER_WITHOUT_PREFETCH = auto()


class FeedBlocker(Enum):
    """What all buffered messages wait for."""

    KEYS = auto()
    SUSPECTS = auto()
    """At least one is suspected of a crash and needs a process to itself, but other suspects have those."""


_WORKERS: Final = (FeedRole.WORKER, FeedRole.WORKER_WITHOUT_PREFETCH)


class ConsumerFeed(Generic[AnyMessage]):
    """One consumer's unacknowledged messages, and its demand for more.

    Others read its fields, and change them only through the methods for events.
    A method that returns messages has taken them out of the buffer, and the caller requeues them.
    """

    def __init__(self, queue: str, now: Callable[[], int], prefetch: int | None, prefetch_bytes: int) -> None:
        self.queue = queue
        self.buffer = PrefetchBuffer[AnyMessage]()
        self.unacked = UnackedMessages()
        self.skipped = SkippedMessages()
        self.rate = HandlingRate(now)
        self._now = now
        self._prefetch_bytes = prefetch_bytes
        self.set_prefetch(prefetch)
        self.pace: PrefetchPolicy | None = None
        self.is_by_key = False
        self._role = FeedRole.ITERATOR
        self._is_polled = False
        """Whether the last caller gave up waiting, and the next one may too."""
        self.slots = 0
        """How many slots it fetches for. Negative if messages that it passed on still wait for one."""
        self.slots_peak = 1
        self.reserved = 0
        """The slots that no other feed may use until this one's receive has ended."""
        self.is_shared = False
        """Whether other feeds compete for its slots."""
        self._is_contended = False
        """Whether another feed has messages. A limited feed, whose own go first, then fetches nothing ahead."""
        self.has_supply = False
        """Whether the queue is thought to have messages, and they come without waiting."""
        self.blocker: FeedBlocker | None = None
        self.is_stalled = False
        """Whether its handlers all hang, so that it buffers nothing for them."""
        self.is_available = True
        self._is_paused_for_suspect = False
        """Whether its callers must wait, because a message suspected of a crash runs alone."""
        self.served_at = 0
        self.ahead = 0
        """How many messages it fetches beyond its slots, as last computed."""
        self._waited: dict[AnyMessage, int] = {}
        self._supply_ticks = 0
        self.ticks = 0
        self._skip_limit = 0
        self._blocked_ticks = 0
        """The ticks for which it has been blocked, since its last offer or since its buffer was empty."""
        self._search_size = 0
        self._search_ticks = 0
        """The ticks until its search ends; 0 if there is none."""
        self._linger_ticks = 0

    @property
    def is_worker(self) -> bool:
        return self._role in _WORKERS

    @property
    def is_limited(self) -> bool:
        return self.pace is not None and self.pace.is_limited

    # --- Events of the consumer --------------------------------------------------------------

    def set_role(self, role: FeedRole) -> None:
        """Call this before `configure`."""
        self._role = role

    def set_prefetch(self, prefetch: int | None) -> None:
        self.prefetch = DEFAULT_PREFETCH if prefetch is None else prefetch
        self.is_automatic = prefetch is None
        self.skipped.make_all_due()

    def set_available(self, is_available: bool) -> None:
        """Note whether this feed's cluster is in use, for a queue that a federation spreads over several."""
        self.is_available = is_available

    def caller_waits(self) -> None:
        self._is_polled = self.is_stalled = False

    def caller_left(self, *, gave_up: bool) -> None:
        self._is_polled = gave_up

    def stall(self) -> None:
        """Note that all its handlers are overdue, and so stop buffering."""
        self.is_stalled = True
        self.skipped.make_all_due()

    def configure(self, info: QueueInfo) -> list[AnyMessage]:
        """Apply the queue's options, which may have changed. Return the messages to requeue."""
        pace, before = pace_of(info), self.pace
        if self._role is FeedRole.WORKER_WITHOUT_PREFETCH:
            pace = (pace or UNLIMITED)._replace(is_limited=True, ahead_max=0)
        if pace and pace.is_scarce and self.is_worker:
            pace = pace._replace(ahead_max=0)
        self.pace, self.is_by_key = pace, info.is_by_key
        self._skip_limit = skip_limit(info) if self.is_worker else 0
        if pace != before:
            self.blocker = None
        if pace is None or pace == before:
            return []
        self.ahead = min(self.rate.briefly(self.rate.recent()), pace.ahead_max)
        return self._keep(0 if info.config.get("paused") else self.slots + self.ahead)

    def delivered(self, messages: list[AnyMessage], took_us: int) -> list[AnyMessage]:
        """Buffer new messages, and return those to requeue. `took_us` is 0 if the receive was a long poll."""
        self.rate.set_starved(False)
        self.rate.fetched(took_us)
        self.unacked.add(messages)
        self.buffer.add(messages)
        self.blocker, self.reserved, self.served_at = None, 0, self._now()
        if self.is_shared and not (took_us or self.ahead) and len(self.buffer) == len(messages):
            self._waited = dict.fromkeys(messages, self._wait_ticks_max() - _SURPLUS_TICKS)
        if self.skipped.count or self._is_searching():
            self._skip(messages)
        elif self.pace and len(messages) > self.slots_peak + self.pace.ahead_max:
            return self._keep(self.slots + self.ahead)  # They were requested before the limit.
        return self.surplus()

    def report(self, has_supply: bool) -> None:
        """Record whether the queue has messages, after a notification or a receive. None is in flight now."""
        self.has_supply, self.reserved, self._supply_ticks = has_supply, 0, 0
        if not has_supply:
            self._search_size = 0
        self._review_starvation()

    def _review_starvation(self) -> None:
        is_waiting = self.has_supply and self.slots > 0
        has_work = self.unacked.count or self.buffer.acknowledged()
        self.rate.set_starved(is_waiting and not has_work)

    # --- Events of the scheduler -------------------------------------------------------------

    def started(self, message: AnyMessage) -> None:
        self.buffer.pending.remove(message)
        self.rate.taken += 1
        self.served_at = self._now()
        if self.skipped.count:
            if not self.skipped.started(message) and self._search_ticks:
                self._search_ticks = self._linger_ticks
        elif not self.buffer.pending:
            self._blocked_ticks = self._search_ticks = self._linger_ticks = 0

    def block(self, blocker: FeedBlocker) -> None:
        """Note that a slot is free, but that no buffered message can start."""
        self.blocker = blocker

    def handler_ended(self, *, frees_key: bool) -> None:
        """Note that any handler of its worker has ended, which may unblock the buffer."""
        self.is_stalled = False
        if frees_key or self.blocker is FeedBlocker.SUSPECTS:
            self.blocker = None

    def share(self, reserve: int) -> None:
        """Note that it competes with other feeds. If it is limited, reserve this many more slots for it."""
        self.is_shared = True
        self.reserved += reserve * self.is_limited

    def stop_sharing(self) -> None:
        self.is_shared, self.reserved = False, 0

    def set_contended(self, is_contended: bool) -> None:
        self._is_contended = is_contended

    def pause_for_suspect(self, is_paused: bool) -> None:
        self._is_paused_for_suspect = is_paused

    def fetch_for(self, slots: int, free: int) -> None:
        """Give it `slots` of the `free` slots to fetch for."""
        if self._is_paused_for_suspect:
            slots = free = 0
        if self._is_paused_for_suspect or not self.is_available:
            self.reserved = 0
        self.slots = slots
        self._review_starvation()
        if free > 0:
            self.slots_peak, self.is_stalled = max(self.slots_peak, free), False

    def tick(self, movable: list[AnyMessage]) -> list[AnyMessage]:
        """Age the buffered messages by a tick, and return those to requeue.

        `movable` are those that another consumer could start. Once one has waited too long, only those stay
        that the recent rate will reach shortly.
        """
        wait_ticks_max = self._wait_ticks_max()
        self.ticks += 1
        if self._search_ticks and not self._is_under_way():
            self._search_ticks -= 1
        if self.skipped.count:
            self._review_skipped()
        if self.blocker or self.skipped.count:
            self._blocked_ticks += 1
        if self.keeps_slot() and self.wanted():
            self._supply_ticks += 1
            if self._supply_ticks >= wait_ticks_max:  # Its group does not respond.
                self.report(False)
        self._waited = {each: self._waited.get(each, 0) + 1 for each in movable}
        if max(self._waited.values(), default=0) < wait_ticks_max:
            return []
        leaving = set(movable[max(self.rate.recent(), self._least()) :])
        return self.buffer.remove(leaving.__contains__) if leaving else []

    def _least(self) -> int:
        """Return the fewest messages to keep: one for a caller that will not wait, unless that wastes a limit."""
        is_alone = self._role is FeedRole.ITERATOR and not self.is_shared
        is_unused = is_alone and self.unacked.count <= len(self.buffer)
        return int((self._is_polled or is_unused) and not self.is_limited)

    def _wait_ticks_max(self) -> int:
        return _WAIT_HORIZONS * self.rate.horizon_us // TICK_US

    def surplus(self) -> list[AnyMessage]:
        """Remove and return the buffered messages that exceed the prefetch."""
        surplus = self.unacked.count - (0 if self.is_stalled else self.prefetch)
        return self._keep(len(self.buffer) - surplus) if surplus > 0 else []

    def _keep(self, messages: int) -> list[AnyMessage]:
        buffered = self.buffer.recall()
        return [buffered.pop() for _ in range(len(buffered) - max(messages, 0))][::-1]

    # --- Searching behind busy keys ----------------------------------------------------------

    def needs_lookahead(self) -> bool:
        """Whether it would start a search if another key were waiting."""
        if self._search_ticks or self.is_stalled or not (self.is_automatic and self._skip_limit):
            return False
        is_blocked = self.blocker is not None and self._blocked_ticks >= _LOOKAHEAD_TICKS
        return is_blocked and (self.has_supply or not self.can_look_past())

    def busy_keys(self) -> set[bytes]:
        return {message.key for message in self.buffer.pending if message.key}

    def other_key_waits(self) -> None:
        if not self._search_ticks:
            self._linger_ticks = min(2 * self._linger_ticks, _LINGER_TICKS_MAX) or _LINGER_TICKS
            self._search_ticks = self._linger_ticks

    def stop_searching(self) -> None:
        """End the search. The next tick requeues the skipped messages."""
        self._search_ticks = 0

    def _is_under_way(self) -> bool:
        return self.has_supply and self.slots > 0 and self._is_searching()

    def _is_searching(self) -> bool:
        if self._blocked_ticks < self._wait_ticks_max() or not (self.is_automatic and self._search_ticks):
            return False
        return self.skipped.count < self._skip_limit and not self.skipped.is_full()

    def _skip(self, arrived: list[AnyMessage]) -> None:
        skipped, before = self.skipped, self.skipped.count
        if not before and self._has_capacity() and len(self.buffer) <= self._blocked_max():
            self._search_size = 0 if self.pace else len(self.buffer)
            return
        skipped.arrived(arrived)
        ahead = min(self.rate.recent(), self.pace.ahead_max if self.pace else self.prefetch)
        keys = len({message.key for message in self.buffer.pending})
        self._skip_beyond(max(min(self.slots_peak + ahead, self.prefetch // (2 * keys)), 1))
        if self._is_full():
            self._skip_beyond(1)
        skipped.recount(self.buffer.pending)
        self._search_size = _SEARCH_GROWTH * (skipped.count - before)

    def _skip_beyond(self, quota: int) -> None:
        if leaving := self.skipped.skip(self.buffer.pending, quota):
            self.unacked.end(self.buffer.remove(set(leaving).__contains__))

    def _review_skipped(self) -> None:
        skipped = self.skipped
        skipped.recount(self.buffer.pending, is_drained=not self.has_supply)
        pause = min(2 * max(skipped.lowest_delivery_count() - _PROMPT_OFFERS, 0), _OFFER_TICKS_MAX)
        may_skip = self._search_ticks and self.is_automatic and self.is_available
        if skipped.count > 2 * self._skip_limit or not may_skip:
            skipped.make_all_due()
        elif self._blocked_ticks >= self._wait_ticks_max() + pause and not self._is_under_way():
            skipped.offer(min(_OFFER_FACTOR * (self.rate.recent() + 1), self.prefetch))
            self._blocked_ticks = 0

    def _wanted_past(self) -> int | None:
        """Return how many messages to fetch from behind those that wait, or None if it must skip none."""
        if not self.blocker or self.is_stalled or not self.is_automatic:
            return None
        if self.blocker is FeedBlocker.SUSPECTS and not self._has_capacity():
            return None
        if self._is_searching():
            size = max(self._search_size, self.skipped.missing(), self.slots, 1)
            return min(size, self.prefetch, self._skip_limit - self.skipped.count)
        return min(self.skipped.missing(), self.prefetch) if self.skipped.count else None

    def may_overshoot(self) -> bool:
        """Whether a search may bring more messages than it has slots for, and must not keep them."""
        is_exact = self._role is FeedRole.WORKER_WITHOUT_PREFETCH
        return is_exact and (self.skipped.count > 0 or self._is_searching())

    # --- Its demand, which ignores the receives in flight ----------------------------------------

    def wanted(self) -> int:
        """Return how many messages to fetch now; 0 while a larger fetch later is better."""
        if self.blocker and self.slots > 0 and (past := self._wanted_past()) is not None:
            return past
        room = self.prefetch - self.unacked.count
        if room <= 0 or self.is_stalled:
            return 0
        slots, buffered = self.slots, len(self.buffer)
        is_blocked = slots > 0 and self.blocker
        is_early = 2 * room < self.prefetch or (self.is_automatic and 2 * buffered > self.ahead)
        if is_early and buffered > slots and not (is_blocked or self.pace):
            return 0
        if self._is_full() and (buffered or slots <= 0):
            return 0
        if pace := self.pace:
            most = 1 + self.ahead if pace.is_one_by_one else room
            return max(min(self._wanted_at(pace), most, room), 0)
        if not self.is_automatic:
            return room
        if is_blocked:
            return min(max(slots, buffered), room)
        return max(min(max(slots + self._recent(), self._least()) - buffered, room), 0)

    def _recent(self) -> int:
        """Update and return `ahead`. Each slot's first message says nothing of the speed, so it is not counted."""
        self.ahead = max(self.rate.recent() - self.slots_peak, 0)
        return self.ahead

    def _wanted_at(self, pace: PrefetchPolicy) -> int:
        slots, buffered = self.slots, len(self.buffer) + self.buffer.acknowledged()
        if slots > 0 and self.blocker:
            # A message that waits for its key gets the slot of the handler that has the key.
            return min(slots, self._blocked_max() - buffered)
        most = 0 if self._is_contended and pace.is_limited else pace.ahead_max
        self.ahead = min(self.rate.briefly(self._recent()), most)
        is_early = 2 * (buffered - slots) > self.ahead
        return 0 if is_early else slots + self.ahead - buffered

    def _blocked_max(self) -> int:
        """Return how many messages may wait for their keys while it looks for one that can start."""
        pace = self.pace
        if pace and pace.is_limited:
            return self.slots_peak + self._ahead_allowed(pace)
        return self.prefetch

    def _ahead_allowed(self, pace: PrefetchPolicy) -> int:
        """Return how many messages it may buffer beyond its slots.

        Under a limit per key, slow handlers get none. A message that waited for one of them would
        keep other consumers from its key.
        """
        return 0 if pace.limits_keys and not self.ahead else pace.ahead_max

    def room(self) -> int:
        """Return the most messages that may arrive."""
        if self.blocker and self.slots > 0 and (past := self._wanted_past()) is not None:
            return past
        room = 0 if self.is_stalled else self.prefetch - self.unacked.count
        if self.pace and not self._ahead_allowed(self.pace):
            return max(min(room, self._wanted_at(self.pace)), 0)
        return room

    def wanted_bytes(self) -> int:
        return min((self._prefetch_bytes + 1) // 2, MAX_RECEIVE_BYTES)

    def _is_full(self) -> bool:
        return self.unacked.bytes + self.wanted_bytes() > self._prefetch_bytes

    def _has_capacity(self) -> bool:
        return self.unacked.count < self.prefetch and not self._is_full()

    def is_idle(self) -> bool:
        """Whether a slot waits for a message."""
        return self.slots > (0 if self.blocker else len(self.buffer))

    def is_ahead(self) -> bool:
        """Whether its demand was sized by the recent rate, which is soon out of date."""
        return bool(self.ahead and (self.is_automatic or self.pace))

    def is_watching(self) -> bool:
        """Whether it must learn of messages even without a slot, to compete for the next one."""
        return self.is_shared and self.prefetch > 0 and not self.is_stalled

    def is_awaited(self) -> bool:
        """Whether it would fill a slot with one receive, and cannot fill it otherwise."""
        if not self.has_supply or self.is_stalled or self._is_paused_for_suspect:
            return False
        is_empty = not (self.buffer or self.buffer.acknowledged())
        return self.unacked.count < self.prefetch if is_empty else self.can_look_past()

    def can_look_past(self) -> bool:
        """Whether its messages all wait for their keys, and it has capacity for others."""
        if (past := self._wanted_past()) is not None:
            return past > 0
        return bool(self.blocker) and self._has_capacity() and len(self.buffer) < self._blocked_max()

    def keeps_slot(self) -> bool:
        """Whether it keeps a slot from other feeds."""
        return self.is_shared and self.slots > 0 and self.is_awaited()
