"""Decides which buffered message a worker starts next, how many each of its queues fetches, and what is requeued.

A *slot* is the capacity to run one handler. A *feed* is one consumer with its buffered messages (`feed.py`).
A queue is *limited* if it has a delivery rate or a limit of messages in flight. A *suspect* is a message that
was in flight when a consumer crashed or hung.

The scheduler is pure: consumers, workers and the Celery transport tell it what has happened, and carry out what
it returns. The rules that users rely on are in the guide to workers. They follow from these:

1. A slot goes to the queue that occupies the fewest, and among those to the one whose handlers have
   had the least time.
2. If that queue has messages but none is buffered, the slot is kept for one receive. A limited queue is
   fetched from only for slots that are reserved like that, and otherwise only watched for messages.
3. A message that has waited half a second is requeued, unless it waits for its key (`ConsumerFeed.tick`).
4. A handler keeps its slot until it ends, even if it is overdue, and its key until its message is settled.
5. A suspect that must run alone waits for the other handlers, and nothing else starts until it ends.
   That holds only while no handler has run for `isolation_us`, or a long job would idle the other slots.
   Where handlers have processes of their own, the pool isolates it instead, once it `admits` it.
6. Suspects that wait for a long one, and leave no room to fetch other messages, are requeued with a delay.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any, Final, NamedTuple

from raftq.client.consuming.feed import TICK_US, ConsumerFeed, FeedBlocker
from raftq.client.environment import SECOND_US
from raftq.client.message import BaseMessage

_MUST_RUN_ALONE: Final = attrgetter("source.must_run_alone")

_LEAD_MAX_US: Final = SECOND_US // 4
"""However long its handlers took, a queue waits for no more than this much of another's work."""

_QUICK_US: Final = 10_000
"""No slot is kept from handlers this quick: it is free again by the time that the receive ends."""

_OFFERS_MAX: Final = 2
"""How often messages that wait for their key are offered to other workers."""

_SUSPECT_DELIVERIES_MAX: Final = 4
"""Likewise for a suspect that waits for a process. Many requeues would erase the crash from its history."""

_SUSPECT_DELAY_MAX_US: Final = 300 * SECOND_US
"""The longest delay by rule 6."""

_OVERDUE_TICKS: Final = 5
_OVERDUE_DOUBLINGS_MAX: Final = 4
"""Messages that wait for an overdue handler's key are requeued every `_OVERDUE_TICKS`, doubled per delivery."""


class StartDecision(NamedTuple):
    """The decision to start a buffered message."""

    feed: ConsumerFeed[Any]
    message: BaseMessage


@dataclass(slots=True)
class _QueueLoad:
    """What runs from one queue. A federated queue has one feed for each cluster that it spans."""

    running: int = 0
    keys: Counter[object] = field(default_factory=Counter)
    used_us: int = 0
    last_us: int = _QUICK_US


@dataclass(slots=True)
class _RunningHandler:
    feed: ConsumerFeed[Any]
    key: object
    since: int
    has_slot: bool = True


def share_slots(
    feeds: Sequence[ConsumerFeed[Any]], free: int, rank: Callable[[ConsumerFeed[Any]], Any]
) -> dict[ConsumerFeed[Any], int]:
    """Return for how many of the free slots each feed fetches (rule 2). The lowest rank is served first."""
    if len(feeds) == 1:
        feeds[0].stop_sharing()
        return {feeds[0]: free}
    spare = free - sum([feed.reserved for feed in feeds])
    awaited = sorted(filter(ConsumerFeed.is_awaited, feeds), key=rank)
    slots = {}
    for position, feed in enumerate(awaited):
        slots[feed] = max(-(-spare // (len(awaited) - position)), 0)
        spare -= slots[feed]
    for feed in feeds:
        feed.share(slots.get(feed, 0))
        slots[feed] = min(feed.reserved if feed.is_limited else slots.get(feed, max(spare, 0)), free)
    return slots


def share_readers(feeds: Sequence[ConsumerFeed[Any]], free: int) -> dict[ConsumerFeed[Any], int]:
    """Like `share_slots`, for iterated consumers. They go round-robin, and each buffered message has a slot."""
    if len(feeds) == 1:
        return share_slots(feeds, free, id)
    spare = free - sum([len(feed.buffer) for feed in feeds])
    slots = share_slots(feeds, spare, attrgetter("served_at"))
    if spare <= 0 < free and any(feed.ahead for feed in feeds):  # Those slots are free again soon.
        slots |= dict.fromkeys(filter(ConsumerFeed.is_awaited, feeds), 1)
    return {feed: min(max(slots[feed], 0) + len(feed.buffer), free) for feed in feeds}


class MessageScheduler:
    """The scheduler of one worker, or of one consumer that is iterated.

    An iterated consumer's slots are the callers that wait. It does not know when a handler ends, so
    it reports `passed_on` in place of `started` and `ended`, and keys are up to the application.
    """

    def __init__(
        self,
        now: Callable[[], int],
        *,
        isolates: bool = True,
        isolation_us: int = 0,
        fetches_ahead: bool = True,
        admits: Callable[[BaseMessage], bool] = lambda _: True,
        runs_alone: Callable[[BaseMessage], bool] = _MUST_RUN_ALONE,
        on_isolation: Callable[[BaseMessage], None] = lambda _: None,
    ) -> None:
        self.feeds: list[ConsumerFeed[Any]] = []
        self.isolation_us = isolation_us
        """The bound of rule 5. An iterated consumer sets it once it knows its visibility timeout."""
        self._now = now
        self._isolates = isolates
        self._admits = admits
        self._runs_alone = runs_alone
        self._on_isolation = on_isolation
        """Called with a suspect when rule 5 begins to keep other messages waiting for it."""
        self.fetches_ahead = fetches_ahead
        self._queues = defaultdict[str, _QueueLoad](_QueueLoad)
        self._running: dict[BaseMessage, _RunningHandler] = {}
        self._overdue: dict[BaseMessage, _RunningHandler] = {}
        self._free = 0
        self._start_us = 0
        """Virtual time: what the last-served queue had used. An idle queue catches up to it, and banks nothing."""
        self._quick_until = 0
        self._suspect: StartDecision | None = None
        """The suspect that waits to run alone."""
        self._is_alone = False
        self._isolating_since: int | None = None

    # --- Starting ----------------------------------------------------------------------------

    def next(self, free: int) -> StartDecision | None:
        """Return the message for one of the free slots, if any can start now."""
        free -= sum([feed.reserved for feed in self.feeds])
        start = self._choose(free) if free > 0 else None
        if suspect := self._waiting_suspect():
            start = suspect if self._may_start(suspect.feed) else None
        elif self._isolates and start and self._runs_alone(start.message):
            self._suspect = start
            self._on_isolation(start.message)
        return None if free <= 0 or self._blocks_starts() else start

    def _choose(self, free: int) -> StartDecision | None:
        starts = [StartDecision(feed, first) for feed in self.feeds if (first := self._first(feed))]
        if not starts or len(self.feeds) == 1:
            return starts[0] if starts else None
        start = min(starts, key=lambda it: (not it.feed.is_limited, self._rank(it.feed)))
        if start.feed.is_limited:  # The slot was reserved for it.
            return start
        load, *rest = self._rank(start.feed)
        is_quick = self._queues[start.feed.queue].last_us < _QUICK_US
        for feed in self.feeds:
            if feed.is_available and feed.is_awaited() and (feed.is_limited or not is_quick):
                its_load, *its_rest = self._rank(feed)
                free -= max(load - its_load + (its_rest < rest), 0)
        return start if free > 0 else None

    @staticmethod
    def _may_start(feed: ConsumerFeed[Any]) -> bool:
        return feed.is_available and not feed.buffer.is_verifying

    def _first(self, feed: ConsumerFeed[Any]) -> BaseMessage | None:
        if not feed.buffer.pending or feed.blocker or not self._may_start(feed):
            return None
        keys = self._queues[feed.queue].keys
        pending: Iterable[BaseMessage] = feed.buffer.pending
        refused: set[object] = set()
        for message in pending:
            if keys and keys[_key(feed, message)] >= _key_slots(feed):
                continue
            if not self._is_refused(feed, message, refused):
                return message
        feed.block(FeedBlocker.SUSPECTS if refused else FeedBlocker.KEYS)
        return None

    def _is_refused(self, feed: ConsumerFeed[Any], message: BaseMessage, keys: set[object]) -> bool:
        """Whether it must wait for a process, or follows such a message. `keys` collects their keys."""
        if not self._admits(message):
            keys.add(_key(feed, message))
            return True
        key = _key(feed, message) if keys and _key_slots(feed) == 1 else None
        return key is not None and key in keys

    def _rank(self, feed: ConsumerFeed[Any]) -> tuple[int, int, int]:
        queue = self._queues[feed.queue]
        return queue.running + feed.reserved, max(queue.used_us, self._start_us), feed.served_at

    def passed_on(self, message: BaseMessage) -> None:
        """Note that the message from `next` has gone to the application."""
        self._suspect, self._is_alone = None, self._isolates and self._runs_alone(message)

    def started(self, feed: ConsumerFeed[Any], message: BaseMessage) -> None:
        """Note that the message from `next` has started, and so occupies its slot and its key."""
        self.passed_on(message)
        now, queue, key = self._now(), self._queues[feed.queue], _key(feed, message)
        feed.started(message)
        self._running[message] = _RunningHandler(feed, key, now)
        self._start_us = queue.used_us = max(queue.used_us, self._start_us)
        self._quick_until = now + _QUICK_US * (queue.last_us < _QUICK_US)
        queue.running += 1
        if key is not None:
            queue.keys[key] += 1

    def overdue(self, message: BaseMessage) -> None:
        """Note that the message's handler has exceeded the time limit, and cannot be stopped."""
        self._overdue[message] = self._running.pop(message)
        if self._free <= 0 and not self.is_isolating:
            for feed in self.feeds:
                feed.stall()

    def slot_freed(self, message: BaseMessage) -> None:
        """Note that the message's handler has ended. The message keeps its key until `ended`."""
        handler = self._running.get(message) or self._overdue[message]
        if not handler.has_slot:
            return
        handler.has_slot = False
        feed, queue = handler.feed, self._queues[handler.feed.queue]
        queue.running -= 1
        queue.last_us = self._now() - handler.since
        used_us = queue.used_us + queue.last_us + feed.rate.fetch_us * feed.is_limited
        queue.used_us = min(used_us, self._start_us + _LEAD_MAX_US)

    def ended(self, message: BaseMessage) -> None:
        """Note that the message is settled, which frees its key."""
        self.slot_freed(message)
        handler = self._running.pop(message, None) or self._overdue.pop(message)
        queue, key = handler.feed.queue, handler.key
        keys = self._queues[queue].keys
        if (others := keys.pop(key, 1) - 1) > 0:
            keys[key] = others
        for each in self.feeds:
            each.handler_ended(frees_key=key is not None and each.queue == queue)

    # --- Isolation ---------------------------------------------------------------------------

    @property
    def is_isolating(self) -> bool:
        return self._is_alone or self._suspect is not None

    def _waiting_suspect(self) -> StartDecision | None:
        if self._suspect:
            feed, message = self._suspect
            if not (feed.is_available and feed.unacked.holds(message)):
                self._suspect = None
        return self._suspect

    def _blocks_starts(self) -> bool:
        """Whether rule 5 lets nothing start now."""
        if not (self._is_alone or self._isolating_since is not None or self._suspect):
            return False
        self._waiting_suspect()
        if not self._running and all(each.unacked.count <= len(each.buffer) for each in self.feeds):
            self._is_alone, self._isolating_since = False, None
            return False
        if self._isolating_since is None:
            self._isolating_since = self._now()
        oldest = next(iter(self._running.values()), None)
        since = self._isolating_since if oldest is None else oldest.since
        return self.is_isolating and self._now() - since < self.isolation_us

    # --- Fetching and requeuing --------------------------------------------------------------

    def share(self, free: int) -> None:
        """Have the feeds fetch for the slots that are still free."""
        self._free = free = 0 if free > 0 and self._blocks_starts() else free
        slots = share_slots([feed for feed in self.feeds if feed.is_available], free, self._rank)
        for feed in self.feeds:
            feed.fetch_for(slots.get(feed, 0), free)
            if feed.is_limited:
                others = (each for each in slots if each.queue != feed.queue)
                feed.set_contended(any(each.has_supply or each.buffer for each in others))
            elif feed.is_available and feed.is_shared and not feed.slots and feed.is_awaited():
                feed.fetch_for(int(self._now() < self._quick_until), free)

    def offer(self, feed: ConsumerFeed[Any], readers: int) -> None:
        """Like `share`, for an iterated consumer, whose slots are its waiting `readers`."""
        feed.pause_for_suspect(self._blocks_starts())
        feed.fetch_for(readers, readers)

    def tick(self, feed: ConsumerFeed[Any]) -> Iterator[tuple[list[Any], int]]:
        """Yield the feed's messages to requeue (rule 3), with their delays in microseconds.

        Call it every `TICK_US` while `needs_tick`.
        """
        if self._overdue:
            yield from self._behind_overdue(feed)
        if feed.blocker is FeedBlocker.SUSPECTS and not feed.can_look_past():
            yield from self._behind_long_suspect(feed)
        is_exempt = feed.buffer.is_verifying or not (feed.is_automatic or feed.pace)
        yield feed.tick([] if is_exempt else list(self._movable(feed))), 0

    def overshoot(self, feed: ConsumerFeed[Any]) -> list[Any]:
        """Return the messages to requeue because they found no slot. Call it after a delivery and its starts."""
        if not feed.may_overshoot():
            return []
        return feed.buffer.remove(set(self._movable(feed)).__contains__)

    def needs_tick(self, feed: ConsumerFeed[Any]) -> bool:
        return bool(feed.buffer or feed.skipped.count) or feed.keeps_slot() or self.is_isolating

    def _behind_overdue(self, feed: ConsumerFeed[Any]) -> Iterator[tuple[list[Any], int]]:
        """Yield for requeuing the messages that wait for the key of an overdue handler.

        That handler may never end, so other workers must get a chance. If none takes the messages, they return in
        order. Only if they crowd out all other keys do they get a delay, which lets later messages come first.
        """
        hanging = Counter(it.key for it in self._overdue.values() if it.feed.queue == feed.queue)
        full = {key for key, count in hanging.items() if count >= _key_slots(feed)} - {None}
        if behind := [each for each in feed.buffer.copy() if _key(feed, each) in full]:
            ticks = _OVERDUE_TICKS << min(behind[0].delivery_count - 1, _OVERDUE_DOUBLINGS_MAX)
            is_jammed = bool(feed.blocker) and not (feed.skipped.count or feed.can_look_past())
            if is_jammed or not feed.ticks % ticks:
                yield feed.buffer.remove(set(behind).__contains__), is_jammed * ticks * TICK_US

    def _behind_long_suspect(self, feed: ConsumerFeed[Any]) -> Iterator[tuple[list[Any], int]]:
        """Yield the messages to requeue by rule 6.

        Their delay is as long as that suspect has run, because many requeues would erase the crash from their history.
        """
        now = self._now()
        ages_us = (now - it.since for each, it in self._running.items() if each.source.suspicion)
        age_us = max(ages_us, default=0)
        if age_us >= self.isolation_us and not feed.buffer.is_verifying:
            keys: set[object] = set()
            refused = {each for each in feed.buffer.copy() if self._is_refused(feed, each, keys)}
            yield feed.buffer.remove(refused.__contains__), min(age_us, _SUSPECT_DELAY_MAX_US)

    def _movable(self, feed: ConsumerFeed[Any]) -> Iterator[BaseMessage]:
        """Yield the buffered messages that may be requeued: all except those that wait for their key.

        On a queue without order, even those go once the whole worker is busy with long jobs. It is
        not fetching then, so none of their successors can overtake them here.
        """
        keys, suspect = self._queues[feed.queue].keys, self._suspect and self._suspect.message
        is_busy = self._free <= 0 and not (feed.is_by_key or feed.is_limited or feed.rate.recent())
        stays: dict[object, bool] = {}
        refused: set[object] = set()
        for message in feed.buffer.copy():
            if keys and keys[key := _key(feed, message)] >= _key_slots(feed):
                is_offered = is_busy and message.delivery_count <= _OFFERS_MAX
                if stays.setdefault(key, not is_offered):
                    continue
            elif self._is_refused(feed, message, refused) and (
                feed.is_limited or _key(feed, message) is not None or message.delivery_count > _SUSPECT_DELIVERIES_MAX
            ):
                continue
            if message is not suspect:
                yield message


def _key(feed: ConsumerFeed[Any], message: BaseMessage) -> object:
    """Return the key by which a message waits for others, or None.

    Where the cluster treats a partition's messages without a key as one key, so does this.
    """
    has_default = feed.is_by_key or (feed.pace and feed.pace.limits_keys)
    return message.key or (message.partition if has_default else None)


def _key_slots(feed: ConsumerFeed[Any]) -> float:
    return feed.pace.key_slots if feed.pace else 1
