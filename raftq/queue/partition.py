"""One partition: offsets, sizes, producers and subscriptions.

A partition never refuses a publish: that is the admission's work. It counts what its limits are
about: a message counts while any subscription has it ready, delayed or in flight.

Which bodies are still needed follows from three offsets. Below `needed_from` nobody needs any. From
`keep_from` on all are kept, settled or not: that is what makes a log. Between the two a body is needed
while a subscription has its message unfinished or dead; what is not (`gone`) may have vanished, so it
never comes alive again, also not for a subscription made later. `floor` is what a log has forgotten
by itself; `released` is what the group has agreed to let go.

Two schedules hold for all subscriptions: from when on messages are ready, and until when they are worth
anything. What a single message was published with (key, priority, time) is kept where the order goes by it.
"""

from collections.abc import Sequence

from raftq.ids import Partition as PartitionNumber
from raftq.ids import QueueId
from raftq.queue.config import BY_KEY, BY_TIME, REJECT, QueueConfig
from raftq.queue.effects import Available
from raftq.queue.journal import Change
from raftq.queue.known_ids import KnownIds
from raftq.queue.message_bytes import MessageBytes
from raftq.queue.ordering.by_time import ByTime
from raftq.queue.ordering.per_key import PerKeyQueue
from raftq.queue.ordering.priorities import PriorityQueue
from raftq.queue.ordering.ready_queue import FifoQueue, ReadyQueue
from raftq.queue.ordering.traits import Traits
from raftq.queue.origins import Origins
from raftq.queue.producers import Evicted, Producer
from raftq.queue.ranges import RangeSet
from raftq.queue.schedule import Schedule
from raftq.queue.spans import Span, joined
from raftq.queue.subscription import SETTLED_BEFORE, Subscription


class Partition:
    """State of one partition of one queue.

    Invariants: released <= needed_from <= next_offset; no subscription needs an offset below
    needed_from; message_bytes is the sum over all messages that count.
    """

    __slots__ = (
        "available",
        "config",
        "cursors",
        "digest",
        "epoch",
        "evicted",
        "floor",
        "holds",
        "is_plain",
        "journal",
        "known_ids",
        "lifetimes",
        "message_bytes",
        "messages",
        "needed_from",
        "number",
        "origins",
        "producers",
        "queue",
        "released",
        "scheduled",
        "sealed",
        "sizes",
        "subscriptions",
        "traits",
        "version",
        "void",
        "whole_from",
    )

    def __init__(
        self, queue: QueueId, number: PartitionNumber, version: int, config: QueueConfig
    ) -> None:
        self.queue = queue
        self.number = number
        self.version = version
        self.config = config
        self.is_plain = config.is_plain
        """As the configuration says; asked for each publish."""
        self.sealed = False
        """Empty, and to stay so: publishes are refused until a configuration opens it again."""
        self.needed_from = 0
        self.whole_from = 0 if config.is_log else None
        """Where the history of a log begins; None where the partition is no log."""
        self.floor = 0
        """Below this offset a log has forgotten what it could; it never falls."""
        self.released = 0
        self.sizes = MessageBytes()
        self.messages = 0
        """Messages that count against max_messages."""
        self.message_bytes = 0
        """Their bytes: of bodies, keys and headers."""
        self.epoch = 0
        """The last epoch minted for a producer here."""
        self.evicted = Evicted()
        self.producers: dict[int, Producer] = {}
        self.traits = Traits(
            keys=config.ordering == BY_KEY,
            levels=config.priorities > 1,
            times=config.ordering == BY_TIME,
        )
        self.scheduled = Schedule()
        """When messages become ready that were published for later."""
        self.lifetimes = Schedule()
        """When messages expire."""
        self.void = RangeSet()
        """What nobody is to get any more, as far as somebody may still ask: it expired, was cancelled, or
        repeated an id. What is out when it expires does so when it comes back."""
        self.known_ids = KnownIds()
        self.cursors: dict[str, int] = {}
        """How far readers say that they are, by their names."""
        self.holds: dict[str, tuple[int, str]] = {}
        """By name, the offset from which a mirror keeps stored messages, and its target."""
        self.origins = Origins()
        self.subscriptions: dict[str, Subscription] = {}
        self.available: tuple[Available, ...] = ()
        """What a publish makes available: everything."""
        self.digest = b""
        """Of the encoded state, or empty when it has changed since."""
        self.journal: list[Change] | None = None

    def record(
        self,
        kind: str,
        subscription: Subscription,
        start: int,
        stop: int,
        reason: str = "",
        attempt: tuple[int, int, int] = (0, 0, 0),
    ) -> None:
        """Add to the journal, if one is kept. `attempt` is (delivery, session, delivery count)."""
        if self.journal is not None:
            where = (self.queue, self.number, subscription.name)
            self.journal.append(Change(kind, *where, start, stop, reason, *attempt))

    @property
    def takes_plain(self) -> bool:
        """Whether publishes that ask for nothing leave nothing to be looked at but their order."""
        config = self.config
        return self.is_plain and not config.max_bytes and config.overflow == REJECT

    @property
    def next_offset(self) -> int:
        return self.sizes.end_offset

    @property
    def keep_from(self) -> int:
        """From this offset on messages stay readable when they are finished."""
        return self.next_offset if self.whole_from is None else max(self.whole_from, self.floor)

    @property
    def earliest(self) -> int:
        """Where a new subscription may begin."""
        return max(self.floor, self.needed_from)

    @property
    def freed(self) -> tuple[Available, ...]:
        """Who is worth a look when messages have ended: in an order by key others waited for them."""
        return () if self.traits.keys is None else self.available

    def configure(self, version: int, config: QueueConfig, *, sealed: bool) -> None:
        self.version = version
        self.config = config
        self.is_plain = config.is_plain
        self.sealed = sealed
        if config.is_log and self.whole_from is None:
            # What was settled until now may be gone already: history begins here.
            self.whole_from = self.next_offset
        elif not config.is_log and self.whole_from is not None:
            self.whole_from = None
            self.floor = 0
            self.trim()

    def publish(self, counts: Sequence[int], sizes: Sequence[int]) -> None:
        """The next messages are there, in groups of so many messages and bytes."""
        are_many = self.sizes.extend(counts, sizes)
        self.messages += sum(counts)
        self.message_bytes += sum(sizes)
        while are_many and self._thin():
            pass

    def new_line(self, subscription: Subscription) -> ReadyQueue:
        """An empty line that keeps the queue's order."""
        traits, levels = self.traits, self.config.priorities
        if traits.keys is not None:
            waiting, finished = self.scheduled.waiting, subscription.finished
            return PerKeyQueue(traits, scheduled=waiting, finished=finished, levels=levels)
        if traits.times is not None:
            return ByTime(traits.times)
        return FifoQueue() if traits.levels is None else PriorityQueue(traits.levels, levels)

    def _thin(self) -> bool:
        """Thins out marks where there are too many, without a change of what is counted."""
        crowd = self.sizes.crowd()
        if crowd is None or (self.config.max_bytes and crowd[1] > self._counted_from()):
            # A limit of bytes is exact: marks of messages that count against it all stay.
            return False
        finished = self._finished_elsewhere(None, *crowd)
        before = sum(self.sizes.between(*part) for part in finished)
        self.sizes.thin(*crowd)
        self.message_bytes += before - sum(self.sizes.between(*part) for part in finished)
        return True

    def _counted_from(self) -> int:
        """No message below this offset counts."""
        return min(
            subscription.finished.first_missing(subscription.start)
            for subscription in self.subscriptions.values()
        )

    def gone(self, start: int, stop: int) -> RangeSet:
        """What of [start, stop) nobody needs any more, so that it may have no body."""
        gone = RangeSet()
        for part in self._finished_elsewhere(None, start, min(stop, self.keep_from)):
            parts = [part]
            for other in self.subscriptions.values():
                parts = [left for low, high in parts for left in other.dead.missing(low, high)]
            for low, high in parts:
                gone.add(low, high)
        return gone

    def is_gone(self, start: int, stop: int) -> bool:
        """Whether `gone` is all of it. It stays so."""
        if stop <= self.needed_from:
            return True
        for subscription in self.subscriptions.values():
            if not subscription.is_done(start, stop):
                return False
        return stop <= self.keep_from

    def awaits_all_scheduled(self) -> bool:
        """Whether some subscription still waits for every scheduled message."""
        scheduled = self.scheduled.waiting.count()
        return any(
            each.delayed_messages - sum([s.stop - s.start for _, s in each.delayed]) == scheduled
            for each in self.subscriptions.values()
        )

    def would_count(self, start: int) -> tuple[int, int]:
        """Messages and bytes that count again if a subscription begins there."""
        gone = self.gone(start, self.next_offset)
        again = [
            alive
            for low, high in self._finished_elsewhere(None, start, self.next_offset)
            for part in gone.missing(low, high)
            for alive in self.void.missing(*part)
        ]
        messages = sum(high - low for low, high in again)
        return messages, sum(self.sizes.between(low, high) for low, high in again)

    def begin(self, subscription: Subscription) -> None:
        """A new subscription, which has not been handed anything."""
        messages, message_bytes = self.would_count(subscription.start)
        self.messages += messages
        self.message_bytes += message_bytes
        subscription.line = self.new_line(subscription)
        first, finished = subscription.start, subscription.finished
        for start, stop in self.gone(first, self.next_offset):
            finished.add(start, stop)
            subscription.note_discarded(start, stop, SETTLED_BEFORE)
        for part in list(finished.missing(first, self.next_offset)):
            for start, stop in self.void.covered(*part):
                finished.add(start, stop)
                subscription.note_discarded(start, stop, SETTLED_BEFORE)
        for start, stop in finished.missing(first, self.next_offset):
            self.introduce(subscription, start, stop)
        self.add(subscription)

    def introduce(self, subscription: Subscription, start: int, stop: int) -> None:
        """Messages are new to the subscription: ready, or scheduled."""
        at = start
        for low, high in self.scheduled.waiting.covered(start, stop):
            if at < low:
                subscription.line.publish(at, low)
            subscription.line.postpone(low, high)
            subscription.delayed_messages += high - low
            at = high
        if at < stop:
            subscription.line.publish(at, stop)

    def revive(self, subscription: Subscription, span: Span) -> None:
        """Dead letters live again: at once, or from their time on if they died before it."""
        for low, high in self.scheduled.waiting.covered(span.start, span.stop):
            subscription.line.postpone(low, high)
            subscription.delayed_messages += high - low
        for low, high in self.scheduled.waiting.missing(span.start, span.stop):
            subscription.line.revive(span._replace(start=low, stop=high))

    def add(self, subscription: Subscription) -> None:
        """A subscription as it was when a snapshot was drawn, or a new one."""
        self.subscriptions[subscription.name] = subscription
        self._note_subscriptions()

    def remove(self, subscription: Subscription) -> None:
        """The caller has ended its deliveries; what only this subscription needed is released."""
        for low, high in list(subscription.finished.missing(subscription.start, self.next_offset)):
            for start, stop in self._finished_elsewhere(subscription, low, high):
                self._discount(start, stop)
        del self.subscriptions[subscription.name]
        self.record("unsubscribed", subscription, 0, 0)
        self._note_subscriptions()
        self.trim()

    def _note_subscriptions(self) -> None:
        self.available = tuple(Available(self.queue, name) for name in self.subscriptions)

    def finish(self, subscription: Subscription, start: int, stop: int) -> None:
        """The subscription settled or discarded these messages, or made dead letters of them."""
        subscription.finished.add(start, stop)
        if len(self.subscriptions) == 1:
            self._discount(start, stop)
            return
        for low, high in self._finished_elsewhere(subscription, start, stop):
            self._discount(low, high)

    def finish_all(self, subscription: Subscription, ranges: list[tuple[int, int]]) -> int:
        """`finish` for many ranges; returns the number of their messages."""
        messages = sum([stop - start for start, stop in ranges])
        if len(self.subscriptions) > 1:
            for start, stop in ranges:
                self.finish(subscription, start, stop)
            return messages
        add = subscription.finished.add
        for start, stop in ranges:
            add(start, stop)
        self.messages -= messages
        self.message_bytes -= self.sizes.total(ranges)
        return messages

    def annul(self, start: int, stop: int) -> None:
        """Nobody is to get these messages, whatever subscription is made later."""
        for part in list(self.void.missing(start, stop)):
            self.void.add(*part)

    def discard(self, subscription: Subscription, start: int, stop: int, reason: str) -> None:
        """The subscription is done with these messages without having settled them."""
        subscription.note_discarded(start, stop, reason)
        self.record("discarded", subscription, start, stop, reason)
        self.finish(subscription, start, stop)

    def discard_all(self, subscription: Subscription, spans: list[Span], reason: str) -> int:
        """The same for ascending spans; how many messages they were."""
        messages = 0
        for start, stop in joined(spans):
            self.discard(subscription, start, stop, reason)
            messages += stop - start
        return messages

    def unfinish(self, subscription: Subscription, start: int, stop: int) -> None:
        """Dead letters of this subscription live again."""
        subscription.finished.remove(start, stop)
        self.record("redriven", subscription, start, stop)
        for low, high in self._finished_elsewhere(subscription, start, stop):
            self._count(low, high)

    def not_counted(self, subscription: Subscription, start: int, stop: int) -> tuple[int, int]:
        """Messages and bytes that `unfinish` would count again."""
        parts = self._finished_elsewhere(subscription, start, stop)
        messages = sum(high - low for low, high in parts)
        return messages, sum(self.sizes.between(low, high) for low, high in parts)

    def trim(self) -> None:
        """Forgets what nobody needs any more."""
        needed = [subscription.lowest_needed() for subscription in self.subscriptions.values()]
        lowest = min(needed) if needed else self.next_offset
        if self.whole_from is not None:
            lowest = min(lowest, self.keep_from)
        if lowest > self.needed_from:
            self.needed_from = lowest
            self.sizes.forget_below(lowest)
            self.traits.forget_below(lowest)
            self.void.forget_below(lowest)

    def release_below(self, bound: int) -> None:
        """What lies below may go; of its messages nobody needs any."""
        for subscription in self.subscriptions.values():
            subscription.note_released(self.released, bound)
        self.origins.forget_below(bound)
        self.released = bound

    def _count(self, start: int, stop: int) -> None:
        self.messages += stop - start
        self.message_bytes += self.sizes.between(start, stop)

    def _discount(self, start: int, stop: int) -> None:
        self.messages -= stop - start
        self.message_bytes -= self.sizes.between(start, stop)

    def _finished_elsewhere(
        self, subscription: Subscription | None, start: int, stop: int
    ) -> list[tuple[int, int]]:
        """The parts of [start, stop) that no other subscription (for None: no one) has before it."""
        parts = [(start, stop)] if start < stop else []
        for other in self.subscriptions.values():
            if other is subscription:
                continue
            parts = [finished for low, high in parts for finished in _finished(other, low, high)]
        return parts


def _finished(subscription: Subscription, start: int, stop: int) -> list[tuple[int, int]]:
    """The parts of [start, stop) that a subscription is done with, or that lie below its start."""
    before = min(max(start, subscription.start), stop)
    parts = [(start, before)] if start < before else []
    return parts + list(subscription.finished.covered(before, stop))
