"""The replicated state of one subscription in one partition: what has become of each message.

A message at or above `start` is ready, delayed, in flight, or *finished*: settled (acknowledged), discarded or
dead. A delayed message was either published for later (`PartitionTimers.scheduled`, shared by all subscriptions) or is
waiting for a retry after a failure (`delayed`). State is kept per span, a run of adjacent messages with one
delivery history.

The lowest offset that the subscription needs is the lowest that is unfinished or dead.

`Throttle` enforces the delivery limits of the subscription as a whole: `paused`, `max_in_flight` and `delivery_rate`.
"""

from collections import OrderedDict
from collections.abc import Iterator
from itertools import chain, islice
from typing import Final

from raftq.base.endings import FILTERED
from raftq.base.filters.revisions import FilterHistory, FilterPeriod, with_period
from raftq.base.ids import QueueId
from raftq.base.queue_options import NO_POLICY, SubscriptionSpec
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.delivery_limits import NANOS, UNLIMITED, DeliveryLimits
from raftq.broker.queue.effects import Available
from raftq.broker.queue.ordering.fair import FairQueue
from raftq.broker.queue.ordering.message_groups import MessageGroups
from raftq.broker.queue.ordering.ready_queue import OFFSETS_END, FifoQueue, ReadyQueue
from raftq.broker.queue.state import empties
from raftq.broker.queue.state.dead_letters import DeadLetters
from raftq.broker.queue.state.deliveries import Deliveries
from raftq.broker.queue.state.in_flight import NO_MARKS
from raftq.broker.queue.state.operation_progress import (
    JOIN,
    RUNNING,
    SEEK,
    ChosenRequests,
    Matching,
    SeekOrder,
    SeekPosition,
    SweepProgress,
)
from raftq.broker.queue.state.retries import Retries
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.broker.queue.structures.spans import BOUNDS, START, MessageSpan

PAUSED = "paused"
MAX_IN_FLIGHT = "max_in_flight"
DELIVERY_RATE = "delivery_rate"

SETTLED: Final = "settled"
SETTLED_OR_FILTERED: Final = "settled_or_filtered"
"""In a subscription with a filter, truncation counts these two outcomes as one.

A publish may forget filtered ranges while a truncation is in flight. Separate counts would then no longer
match, and a busy log would never be truncated.
"""
_OFFSETS_PER_SPAN: Final = 4
"""Withdrawing this many messages of mixed priorities, keys or times costs as much as one failed span."""


class Throttle:
    """One subscription's token bucket in one partition.

    A receive asks `Throttle` how many messages it may take. The rate is a token bucket, whose clock advances only when
    a receive or a tick is applied. So what can be delivered follows from the state alone, and an empty bucket has a
    timer.
    """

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


class Subscription:
    """The state of one subscription on one partition."""

    __slots__ = (
        "available",
        "check_at",
        "chosen_requests",
        "config",
        "dead",
        "delayed",
        "delayed_messages",
        "discarded",
        "discarded_ranges",
        "expires_us",
        "filter",
        "filter_periods",
        "filter_revision",
        "filter_since",
        "filtered_from",
        "finished",
        "folded",
        "former_filters",
        "in_flight",
        "in_flight_messages",
        "lease_requests",
        "marks",
        "matching",
        "name",
        "policy",
        "ready_queue",
        "redelivered_at",
        "released",
        "seek",
        "seek_order",
        "settled",
        "slot",
        "spared",
        "start",
        "sweep_at",
        "sweeps",
        "throttle",
        "used",
    )

    ready_queue: ReadyQueue
    """Set by the partition, whose configuration determines the ordering."""
    config: QueueConfig
    """The queue's options with its `policy` applied. Set by the partition. Read every option of a policy from here."""

    def __init__(self, queue: QueueId, name: str, start: int, *, shares: bool = False) -> None:
        """Create a subscription. With `shares`, it starts with the shared `empties`; its partition must too."""
        self.name = name
        self.start = start
        self.expires_us = 0
        """The subscription is deleted after this long without use; 0 is never."""
        self.policy = NO_POLICY
        """The options that it has of its own."""
        self.filter = ""
        """The canonical text of its filter; "" is none."""
        self.filter_revision = 0
        """Rises with each change of the filter; 0 if it never changed."""
        self.former_filters: tuple[int, ...] = ()
        """The hashes of its earlier filters."""
        self.filter_since = 0
        """The messages below this offset were matched against a former filter."""
        self.filter_periods: tuple[FilterPeriod, ...] = ()
        """Those former filters, oldest first, until their messages are truncated."""
        self.filtered_from = 0
        """Below this offset, filtered messages can no longer be told from settled ones."""
        self.matching: Matching | None = None
        """Set while it gets stored messages that have to be matched against its filter."""
        self.used = 0
        """The log time of the last delivery or renewal, or of its creation if it can expire; else 0.

        The first receive from a log's "default" renews it, so that one in vain leaves a record too.
        """
        self.check_at = 0
        """The log time of the next idle check; 0 is never. From feature level 5, leaders check instead."""
        self.delayed = empties.RETRIES if shares else Retries()
        self.delayed_messages = 0
        """The number of messages in `delayed`, plus those scheduled for later."""
        self.in_flight = empties.DELIVERIES if shares else Deliveries()
        self.in_flight_messages = 0
        self.lease_requests = empties.LEASE_REQUESTS if shares else OrderedDict()
        """Recent LEASE requests by id, oldest first: the range of their delivery ids, and their log time."""
        self.finished = RangeSet()
        self.settled = 0
        self.discarded: dict[str, int] = {}
        """The number of discarded messages, by reason."""
        self.discarded_ranges: dict[str, RangeSet] = {}
        """Their offsets, until they are truncated."""
        self.released: dict[str, int] = {}
        """The number of truncated or folded messages, by outcome."""
        self.folded = empties.RANGES
        """The messages that were reduced to totals in `released` before their truncation (`administration.folding`)."""
        self.dead = empties.DEAD_LETTERS if shares else DeadLetters()
        self.spared = empties.RANGES
        """The messages that were redriven here with `levels.SPARED_REDRIVES`, until they are truncated or folded.

        Retention does not end them, nor does an expiry or a removal from before the redrive. A later one takes
        them out of this set.
        """
        self.seek: SeekPosition | None = None
        self.seek_order: SeekOrder | None = None
        """The records of its latest seek, if it has had one."""
        self.marks = NO_MARKS
        """The messages in flight that are skipped, or are to come again, when their delivery ends."""
        self.chosen_requests: ChosenRequests = ()
        """The replies to its latest skips and redeliveries."""
        self.redelivered_at = 0
        """In an SQS FIFO queue, the id of the first delivery after its latest redelivery; otherwise 0."""
        self.sweeps: list[SweepProgress] = []
        """Purges, redrives and the like that are running or have ended recently, oldest first."""
        self.sweep_at = 0
        """The log time of their next step; 0 is none."""
        self.throttle: Throttle | None = None
        """None unless it is paused, or limits messages in flight or their rate."""
        self.available = (Available(queue, name),)
        """The effect that wakes this subscription's waiting receives."""
        self.slot = 0
        """The key by which sessions refer to this subscription; assigned at the first delivery. Derived."""

    def unshare(self) -> None:
        """Replace the structures of `empties` with its own."""
        if self.dead is empties.DEAD_LETTERS:
            self.delayed, self.in_flight, self.dead = Retries(), Deliveries(), DeadLetters()
            self.lease_requests = OrderedDict()
        if self.ready_queue is empties.READY:
            self.ready_queue = FifoQueue()

    @property
    def spec(self) -> SubscriptionSpec:
        return SubscriptionSpec(
            self.name, self.expires_us, self.filter, self.filter_revision, self.former_filters, self.policy
        )

    @classmethod
    def of(cls, queue: QueueId, spec: SubscriptionSpec, start: int, *, shares: bool = False) -> "Subscription":
        """Create a subscription with the settings of `spec`."""
        subscription = cls(queue, spec.name, start, shares=shares)
        subscription.expires_us = spec.expires_us
        subscription.policy = spec.policy
        subscription.set_filter(spec, since=0)
        return subscription

    def set_filter(self, spec: SubscriptionSpec, *, since: int) -> None:
        """Apply the filter of `spec` from the offset `since` on."""
        ended = FilterPeriod(max(self.start, self.filter_since), since, self.filter)
        self.filter_periods = with_period(self.filter_periods, ended)
        self.filter_since = since
        self.filter = spec.filter
        self.filter_revision = spec.revision
        self.former_filters = spec.former_filters

    def filter_history(self) -> FilterHistory:
        return FilterHistory(self.filter, self.filter_since, self.filter_periods)

    @property
    def is_busy(self) -> bool:
        """Whether it counts as in use: it has messages in flight, or some that wait for the delivery rate."""
        return bool(self.in_flight or (self.ready_queue.messages and self.refill_at()))

    @property
    def unfinished(self) -> int:
        """The number of messages that are ready, delayed or in flight."""
        return self.ready_queue.messages + self.delayed_messages + self.in_flight_messages

    @property
    def scheduled_messages(self) -> int:
        """The messages of `PartitionTimers.scheduled` that it waits for."""
        return self.delayed_messages - self.delayed.messages

    @property
    def deliverable(self) -> int:
        """An estimate of how many messages can be delivered now; 0 exactly if none can."""
        if self.throttle is None:
            return self.ready_queue.deliverable
        return min(self.ready_queue.deliverable, self.throttle.room(self.in_flight_messages))

    @property
    def has_ready(self) -> bool:
        """Whether a receive may get a message.

        With order per key, `deliverable` also counts unscanned messages that were purged or removed. A DELIVER
        does not scan a queue without ready messages, so a leader that relied on it would propose them without end.
        The same holds while it is joining.
        """
        return bool(self.ready_queue.messages and self.deliverable) and not (self.sweeps and self.is_joining)

    def limit(self, limits: DeliveryLimits) -> None:
        """Apply its delivery limits in this partition."""
        self.throttle = (self.throttle or Throttle()) if limits.limits_all else None
        if self.throttle is not None:
            self.throttle.configure(limits)
        if isinstance(self.ready_queue, FairQueue):
            self.ready_queue.configure(limits)

    def limit_reached(self) -> str:
        """Return the name of the option that is limiting deliveries, or ""."""
        found = self.throttle.reached(self.in_flight_messages) if self.throttle else ""
        if not found and isinstance(self.ready_queue, FairQueue):
            return self.ready_queue.reached()
        return found

    def refill(self, now: int) -> None:
        """Add the tokens that its rates have earned. Then call `QueueGroupState.watch_limits`."""
        if self.throttle is not None:
            self.throttle.advance(now)
        if isinstance(self.ready_queue, FairQueue):
            self.ready_queue.advance(now)

    def refill_at(self) -> int:
        """The log time at which an empty token bucket is to be refilled; 0 if there is none."""
        rates = self.ready_queue.rates if isinstance(self.ready_queue, FairQueue) else None
        times = [each.refill_at() for each in (self.throttle, rates) if each is not None]
        return min(filter(None, times), default=0)

    def _count_retrying(self, span: MessageSpan, step: int) -> None:
        if type(self.ready_queue) is FairQueue:
            self.ready_queue.count_retrying(span.start, span.stop, step)

    @property
    def failed_spans(self) -> int:
        """The spans that wait for a retry or are dead, which `MAX_FAILED_SPANS` limits.

        Requeued spans are delivered before new ones, so they cannot pile up.
        """
        return len(self.delayed) + len(self.dead)

    def is_running(self, action: int) -> bool:
        """Whether a sweep (an operation that ticks carry out in steps) with this action is in progress."""
        return any(each.action == action and each.stage == RUNNING for each in self.sweeps)

    @property
    def is_joining(self) -> bool:
        """Whether it is getting a backlog, as a new one or in a seek. Meanwhile it misses what the others settle."""
        return bool(self.sweeps) and (self.is_running(JOIN) or self.is_running(SEEK))

    @property
    def has_marks(self) -> bool:
        return self.marks is not NO_MARKS

    def is_overtaken(self, delivery: int) -> bool:
        """Whether this delivery began before its latest seek."""
        return self.seek is not None and delivery < self.seek.first_delivery

    def watch_overtaken(self) -> None:
        """Let an SQS FIFO queue tell the deliveries from before a seek or a redelivery. Call it when any is new."""
        if (self.seek is not None or self.redelivered_at) and isinstance(self.ready_queue, MessageGroups):
            self.ready_queue.is_overtaken = self._is_in_overtaken_delivery

    def _is_in_overtaken_delivery(self, offset: int) -> bool:
        bound = max(self.redelivered_at, self.seek.first_delivery if self.seek else 0)
        for _, delivery in self.in_flight.leases_in(offset, offset + 1):  # Found without a scan.
            return delivery < bound
        return any(delivery < bound for delivery, _, _ in self.in_flight.overlapping(offset, offset + 1))

    def start_sweep(self, progress: SweepProgress) -> None:
        """Add one of the state machine's own sweeps, unless it is running. Then call `QueueGroupState.watch_sweeps`."""
        if not self.is_running(progress.action):
            self.sweeps.append(progress)
            self.sweep_at = self.sweep_at or progress.started + 1

    def first_unfinished(self, start: int) -> int:
        """The lowest offset from `start` on that is ready, delayed or in flight, or has yet to be published."""
        return self.finished.first_missing(max(start, self.start))

    def lowest_needed(self) -> int:
        """The lowest offset that is neither settled nor discarded."""
        lowest = self.finished.first_missing(self.start)
        dead = self.dead.first()
        return lowest if dead is None or lowest < dead else dead

    def finished_among(self, ranges: list[tuple[int, int]]) -> list[tuple[int, int]]:
        """The parts of these ranges that it has finished, or that are below its start."""
        parts = []
        for start, stop in ranges:
            own_start = min(max(start, self.start), stop)
            if start < own_start:
                parts.append((start, own_start))
            parts += self.finished.covered(own_start, stop)
        return parts

    def spare(self, start: int, stop: int) -> None:
        self.spared = self.spared or RangeSet()
        self.spared.include(start, stop)

    def by_sparing(self, span: MessageSpan) -> list[tuple[MessageSpan, bool]]:
        """Divide a span into ascending parts, each with whether it is `spared`."""
        if not self.spared:
            return [(span, False)]
        parts = [(*part, True) for part in self.spared.covered(span.start, span.stop)]
        parts += [(*part, False) for part in self.spared.missing(span.start, span.stop)]
        return [(span._replace(start=start, stop=stop), is_spared) for start, stop, is_spared in sorted(parts)]

    def pass_jump(self, start: int, stop: int) -> None:
        """Finish offsets that have no messages. As they count as folded, they never enter a total."""
        self.finished.add(start, stop)
        self.folded = self.folded or RangeSet()
        self.folded.add(start, stop)

    def note_discarded(self, start: int, stop: int, reason: str) -> None:
        """Record discarded messages."""
        self.discarded[reason] = self.discarded.get(reason, 0) + stop - start
        self.discarded_ranges.setdefault(reason, RangeSet()).add(start, stop)

    def note_all_discarded(self, starts: list[int], stops: list[int], reason: str) -> None:
        """Record disjoint ascending ranges of discarded messages."""
        self.discarded[reason] = self.discarded.get(reason, 0) + sum(stops) - sum(starts)
        self.discarded_ranges.setdefault(reason, RangeSet()).add_all(starts, stops)

    def finish_filtered(self, edges: list[int], messages: int) -> None:
        """Discard the newest messages as filtered. `edges` alternates their starts and stops."""
        filtered = self.discarded_ranges.get(FILTERED)
        if filtered is None:
            filtered = self.discarded_ranges[FILTERED] = RangeSet()
        filtered.append(edges, messages)
        self.finished.append(edges, messages)
        self.discarded[FILTERED] = self.discarded.get(FILTERED, 0) + messages

    def forget_filtered(self, *, keep: int) -> None:
        """Drop all but the newest `keep` ranges of filtered messages."""
        filtered = self.discarded_ranges.get(FILTERED)
        if filtered is not None and (excess := len(filtered) - keep) > 0:
            _, self.filtered_from = next(islice(filtered, excess - 1, None))
            filtered.forget_below(self.filtered_from)

    @property
    def _implied_outcome(self) -> str:
        """What truncation calls the finished messages that it does not count under a reason."""
        return SETTLED_OR_FILTERED if self.filter else SETTLED

    def forget_discarded(self, start: int, stop: int, reason: str) -> None:
        """Undo `note_discarded` for messages that are not yet truncated."""
        self.discarded[reason] -= stop - start
        self.discarded_ranges[reason].remove(start, stop)
        if not self.discarded_ranges[reason]:
            del self.discarded_ranges[reason]

    def forget_settled(self, messages: int) -> None:
        """Take finished messages without a record out of the totals.

        Below `filtered_from`, a former filter may have refused some of them, and only the sum of both is known.
        """
        filtered = max(messages - self.settled, 0)
        self.settled -= messages - filtered
        if filtered:
            self.discarded[FILTERED] -= filtered

    def outcomes(self, start: int, stop: int) -> list[tuple[str, int]]:
        """Count the messages in [start, stop) by outcome. All are finished, and all below `start` are truncated."""
        counts = [
            (reason, gone.count_below(stop)) for reason, gone in self.discarded_ranges.items() if reason != FILTERED
        ]
        discarded = sum(count for _, count in counts)
        settled = stop - max(start, self.start) - discarded - self.folded.count_below(stop)
        counts.insert(0, (self._implied_outcome, settled))
        return [(name, count) for name, count in counts if count > 0]

    def note_truncated(self, start: int, stop: int) -> None:
        """Keep only the totals of the outcomes in [start, stop), which is being truncated."""
        for name, count in self.outcomes(start, stop):
            self._count_truncated(name, count)
        for gone in (self.folded, self.spared, *self.discarded_ranges.values()):
            gone.forget_below(stop)
        self.filter_periods = tuple(each for each in self.filter_periods if each.stop > stop)
        self._drop_empty_ranges()

    def fold(self, start: int, stop: int) -> int:
        """Keep only the totals of these messages, which are no longer needed; return the number of records dropped."""
        records = 0
        for low, high in list(self.folded.missing(max(start, self.start), stop)):
            settled = high - low
            records += len(self.spared.take(low, high))
            for reason, gone in self.discarded_ranges.items():
                for first, end in gone.take(low, high):
                    if reason != FILTERED:
                        self._count_truncated(reason, end - first)
                        settled -= end - first
                    records += 1
            if settled:
                self._count_truncated(self._implied_outcome, settled)
            self.folded = self.folded or RangeSet()
            self.folded.add(low, high)
        self._drop_empty_ranges()
        return records

    def _count_truncated(self, outcome: str, messages: int) -> None:
        self.released[outcome] = self.released.get(outcome, 0) + messages

    def _drop_empty_ranges(self) -> None:
        """Drop the reasons that have no offsets left, so that the dict has the same order after a restore."""
        self.discarded_ranges = {reason: gone for reason, gone in self.discarded_ranges.items() if gone}

    def reach(self, start: int, stop: int, scheduled: RangeSet, most: int) -> int:
        """Return an end, at most `stop`, that limits a `withdraw` from `start` to about `most` spans of each kind."""
        start = self.finished.first_missing(max(start, self.start))
        if start >= stop:
            return stop
        if type(self.ready_queue) is FifoQueue:
            stop = self.ready_queue.waiting.reach(start, stop, most)
        else:
            stop = min(stop, start + (most if self.ready_queue.encoding_cost else _OFFSETS_PER_SPAN * most))
        stop = self.delayed.reach(start, stop, most)
        for ranges in self.finished.missing, scheduled.covered:
            stop, _ = next(islice(ranges(start, stop), most, None), (stop, stop))
        return stop

    def withdraw(self, start: int, stop: int, scheduled: RangeSet) -> list[MessageSpan]:
        """Remove and return the ready and delayed messages in [start, stop), ascending.

        The caller must finish them. `scheduled` has the partition's messages that are not yet due.
        """
        found = self.ready_queue.withdraw(start, stop)
        for low, high in scheduled.covered(max(start, self.start), stop):
            for first, end in self.finished.missing(low, high):
                found.append(MessageSpan(first, end, 0, 0, ()))
                self.delayed_messages -= end - first
        for span in self.delayed.withdraw(start, stop):
            found.append(span)
            self._count_retrying(span, -1)
            self.ready_queue.end(span.start, span.stop)  # This unblocks its key.
            self.delayed_messages -= span.stop - span.start
        return sorted(found, key=START)

    def is_done(self, start: int, stop: int) -> bool:
        """Whether none of [start, stop) is ready, delayed, in flight or dead here."""
        start = max(start, self.start)
        finished = start >= stop or self.finished.first_missing(start) >= stop
        return finished and not self.dead.any_in(start, stop)

    def delay(self, due: int, span: MessageSpan) -> bool:
        """Make a failed span wait until `due`; return whether it is now the earliest retry."""
        self.delayed.add([(due, span)])
        self._count_retrying(span, 1)
        self.delayed_messages += span.stop - span.start
        return self.delayed.first() == (due, span.start)

    def wake(self, spans: list[MessageSpan]) -> None:
        """Requeue spans that were popped from `delayed`."""
        self.delayed_messages -= sum([span.stop - span.start for span in spans])
        if type(self.ready_queue) is FifoQueue:
            self.ready_queue.requeue_all(spans)
        else:
            for span in spans:
                self._count_retrying(span, -1)
                self.ready_queue.requeue(span)

    def outstanding(self) -> Iterator[MessageSpan]:
        """The spans that are in flight or waiting for a retry."""
        yield from self.in_flight.spans()
        for _, span in self.delayed:
            yield span

    def outstanding_ranges(self) -> Iterator[tuple[int, int]]:
        """The bounds of the `outstanding` spans, in any order."""
        return chain(map(BOUNDS, self.in_flight.spans()), self.delayed.ranges(0, OFFSETS_END))


def is_in_seek(subscription: Subscription) -> bool:
    """Whether a seek has yet to reach a partition, is running here, or has overtaken a delivery that goes on."""
    if subscription.seek_order is not None and subscription.seek_order.is_open:
        return True
    if subscription.seek is None:
        return False
    oldest = next(subscription.in_flight.heads(), None)
    return subscription.is_running(SEEK) or (oldest is not None and subscription.is_overtaken(oldest[0]))
