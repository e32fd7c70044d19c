"""One partition: its offsets, sizes, producers and subscriptions.

A partition never rejects a publish; admission does that. It keeps the totals that the limits apply to: a
message *counts* while any subscription has it ready, delayed or in flight.

No body below `needed_from` is needed. From `keep_from` on, a partition with retain="log" keeps all bodies,
settled or not, except those in `removed`. Any other body is needed while a subscription has its message unfinished
or dead. The rest (`gone`) may already have left the disk, so it is never delivered again, even to a new
subscription.

Due times and expiry times apply to all subscriptions. A message's key, priority or timestamp is kept only if
the queue's ordering uses it.
"""

from collections.abc import Iterable, Sequence
from itertools import count
from typing import Final

from raftq.batch import CODECS
from raftq.endings import KEY_DELETED, SETTLED_BEFORE, SUPERSEDED
from raftq.ids import Partition as PartitionNumber
from raftq.ids import QueueId
from raftq.queue.config import BY_KEY, BY_TIME, REJECT, QueueConfig
from raftq.queue.delivery_limits import limits_of
from raftq.queue.effects import Available
from raftq.queue.journal import REMOVED, WAITING, Change
from raftq.queue.ordering.by_time import ByTime
from raftq.queue.ordering.fair import FairQueue
from raftq.queue.ordering.message_groups import MessageGroups
from raftq.queue.ordering.per_key import PerKeyQueue
from raftq.queue.ordering.priorities import PriorityQueue
from raftq.queue.ordering.ready_queue import FifoQueue, ReadyQueue
from raftq.queue.ordering.traits import Traits
from raftq.queue.state import empties
from raftq.queue.state.dedup import DedupIndex
from raftq.queue.state.key_versions import KeyVersions
from raftq.queue.state.laggards import Laggards
from raftq.queue.state.offset_line import OffsetLine
from raftq.queue.state.origins import NO_ORIGINS, Origins
from raftq.queue.state.producers import Evicted, Producers
from raftq.queue.state.subscription import Subscription
from raftq.queue.structures.chunks import Steps, batches
from raftq.queue.structures.message_bytes import MessageBytes
from raftq.queue.structures.ranges import RangeSet
from raftq.queue.structures.schedule import Schedule
from raftq.queue.structures.spans import Span, joined

_FEW_SUBSCRIPTIONS: Final = 4
"""Visiting up to this many subscriptions costs less than keeping `Laggards`."""


class Partition:
    """State of one partition of one queue.

    Invariants: released <= needed_from <= next_offset; no subscription needs an offset below
    needed_from; message_bytes is the sum over all messages that count.
    """

    __slots__ = (
        "arrival",
        "arrivals",
        "available",
        "config",
        "cursors",
        "dedup",
        "digest",
        "epoch",
        "evicted",
        "examined_to",
        "fold_from",
        "holds",
        "is_fair",
        "is_folding",
        "is_opted_in",
        "is_plain",
        "is_untouched",
        "journal",
        "laggards",
        "last_move",
        "lease_keys",
        "lifetimes",
        "limits",
        "line",
        "message_bytes",
        "messages",
        "missing_target",
        "number",
        "origins",
        "producers",
        "queue",
        "refold_from",
        "retention_us",
        "saved",
        "scheduled",
        "sealed",
        "sizes",
        "strongest_codec",
        "subscriptions",
        "traits",
        "unevictable",
        "version",
        "versions",
    )

    def __init__(
        self,
        queue: QueueId,
        number: PartitionNumber,
        version: int,
        config: QueueConfig,
        *,
        shares: bool = False,
    ) -> None:
        """With `shares`, it starts with the structures of `empties`."""
        self.is_untouched = shares
        """Whether it may share structures or be at rest, so that `State.touch` has to end that; derived."""
        self.queue = queue
        self.number = number
        self.version = version
        self.config = config
        self.is_plain = config.is_plain
        """Whether `config.is_plain` and not `is_fair`, which every publish reads."""
        self.is_fair = config.needs_keys
        """Whether its ready queues are `FairQueue`s; see `consuming.fairness`."""
        self.limits = limits_of(config, number)
        self.sealed = False
        """The queue is being deleted: publishes are rejected until a new configuration unseals it."""
        self.reset_folding()
        self._init_removal(config)
        self.sizes = MessageBytes()
        self.line = OffsetLine(self.sizes, is_log=config.is_log)
        self.messages = 0
        """Messages that count against max_messages."""
        self.message_bytes = 0
        """Their bytes: of bodies, keys and headers."""
        self.epoch = 0
        """The last epoch assigned to a producer of this partition."""
        self.evicted = empties.EVICTED if shares else Evicted()
        self.producers = Producers()
        self.traits = Traits(
            keys=config.ordering == BY_KEY or self.is_fair,
            levels=config.priorities > 1,
            times=config.ordering == BY_TIME,
        )
        self.scheduled = empties.SCHEDULE if shares else Schedule()
        """The due times of messages that were published with a delay."""
        self.lifetimes = empties.SCHEDULE if shares else Schedule()
        """When messages expire. With SQS semantics, only by their own time to live."""
        self.arrivals = empties.SCHEDULE if shares else Schedule()
        """When messages arrived, recorded only with SQS semantics."""
        self.retention_us = config.message_ttl_us if config.is_sqs else 0
        """The messages in `arrivals` expire at this age; 0 is never."""
        self.missing_target = ""
        """The name of a dead-letter queue that does not exist."""
        self.unevictable = empties.RANGES if shares and not self.skips_retries else RangeSet()
        """Some of the messages that wait for a retry or no longer count, which overflow can skip; derived, without a `touch`."""
        self.dedup = empties.DEDUP if shares else DedupIndex()
        self.versions = KeyVersions() if config.index_keys else None
        self.cursors: dict[str, int] = {}
        """The offsets of readers' cursors, by name."""
        self.holds: dict[str, tuple[int, str]] = {}
        """By name, the offset from which a mirror keeps stored messages, and its target."""
        self.origins = NO_ORIGINS if shares else Origins()
        self.arrival = 0
        """How many imports of this partition this group has begun. Its stamps carry the number."""
        self.last_move = 0
        """The id of its last move that has ended in this group."""
        self.lease_keys: list[bytes] = []
        """The keys of its former groups, which have signed handles; oldest first."""
        self.subscriptions: dict[str, Subscription] = {}
        self.laggards: Laggards | None = None
        """Derived from the subscriptions on first use, if there are more than a few."""
        self.available: tuple[Available, ...] = ()
        """The effects of a publish: one for each subscription."""
        self.digest = b""
        """The cached digest of the encoded state; empty after a change."""
        self.saved: bytes | bytearray = b""
        """Its frames in the last snapshot, if they are few bytes; empty after a change."""
        self.journal: list[Change] | None = None

    def _init_removal(self, config: QueueConfig) -> None:
        self.is_opted_in = config.removes_keys
        """Whether it has ever used removal, forgetting or erasure. Its state then needs `levels.REMOVAL`."""
        self.examined_to = 0
        """`keep_last` has been applied to the key of every message below this offset."""
        self.strongest_codec = CODECS[config.compression if self.version <= 1 else "zstd"]
        """The strongest codec that the queue may ever have had. A split batch no longer shows its own.

        A snapshot lacks the earlier options, so "zstd" is assumed if there were any. Replicas can differ in this
        field, and only a leader's proposals may depend on it.
        """

    def reset_folding(self) -> None:
        """These fields refer to one group's log, so an export does not have them."""
        self.is_folding = False
        self.fold_from = 0
        self.refold_from = 0
        """Where folding continues: among the offsets that it has not visited yet, and among the others."""

    def unshare(self) -> None:
        """Replace the structures of `empties` with its own, also in its subscriptions."""
        if self.dedup is empties.DEDUP:
            self.lifetimes, self.arrivals = Schedule(), Schedule()
            self.dedup, self.origins, self.evicted = DedupIndex(), Origins(), Evicted()
        if self.scheduled is empties.SCHEDULE:
            self.scheduled = Schedule()
        if self.unevictable is empties.RANGES:
            self.unevictable = RangeSet()
        for subscription in self.subscriptions.values():
            subscription.unshare()

    @property
    def can_rest(self) -> bool:
        """Whether the log holds no message of it, so that periodic work has no reason to visit it."""
        return (
            self.line.released == self.next_offset
            and not self.arrival
            and not any(
                len(each.in_flight) or each.dead.shipment for each in self.subscriptions.values()
            )
        )

    def record(
        self,
        kind: str,
        subscription: Subscription,
        start: int,
        stop: int,
        reason: str = "",
        attempt: tuple[int, int, int] = (0, 0, 0),
        due: int | None = None,
    ) -> None:
        """Add to the journal, if one is kept. `attempt` is (delivery, session, delivery count)."""
        if self.journal is not None:
            where = (self.queue, self.number, subscription.name)
            change = Change(kind, *where, start, stop, reason, *attempt, due, self.last_move)
            self.journal.append(change)

    def record_removal(self, subscription: Subscription, reason: str) -> None:
        """Add the unfinished messages of a subscription that is about to vanish to the journal."""
        if self.journal is not None:
            for start, stop in subscription.finished.missing(subscription.start, self.next_offset):
                self.record(REMOVED, subscription, start, stop, reason)

    @property
    def takes_runs(self) -> bool:
        """Whether publishes can use the bulk path, `publish_plain`, which reads no columns."""
        config, traits = self.config, self.traits
        return (
            (self.is_plain or (traits.keys is None and traits.times is None))
            and not (self.is_fair or config.is_sqs or config.max_bytes or config.index_keys)
            and config.overflow == REJECT
        )

    @property
    def needs_level_5(self) -> bool:
        """Whether only a group with `levels.KEPT_FILES` and `levels.KEY_INDEX` can import it."""
        return self.line.is_folded or self.config.index_keys

    @property
    def next_offset(self) -> int:
        return self.sizes.end_offset

    @property
    def delivery_limit(self) -> int:
        """0 is none. An SQS queue has none while its dead-letter queue does not exist."""
        config, missing = self.config, self.missing_target
        is_suspended = missing and config.is_sqs and missing == config.dead_letter_queue
        return 0 if is_suspended else config.delivery_limit

    @property
    def timed_spans(self) -> int:
        """What `MAX_TIMED_SPANS` limits. Schedules may still list finished messages, which do not count."""
        queues = [each.ready_queue for each in self.subscriptions.values()]
        ready = max([each.spans for each in queues if isinstance(each, ByTime)], default=0)
        longest = max(len(self.scheduled) + ready, len(self.lifetimes), len(self.arrivals))
        return min(longest, self.messages)

    def next_expiry(self) -> tuple[int, int, Schedule] | None:
        """The time and first offset of the range that expires next, and the schedule that it heads."""
        own = self.lifetimes.first()
        oldest = self.arrivals.first() if self.retention_us else None
        if oldest is not None and (own is None or oldest[0] + self.retention_us < own[0]):
            return oldest[0] + self.retention_us, oldest[1], self.arrivals
        return None if own is None else (own[0], own[1], self.lifetimes)

    def has_room(self, more: int, more_bytes: int) -> bool:
        """Whether the limits allow this many more messages and bytes to count."""
        messages_max = self.config.messages_share(self.number)
        bytes_max = self.config.bytes_share(self.number)
        return not (
            (messages_max and self.messages + more > messages_max)
            or (bytes_max and self.message_bytes + more_bytes > bytes_max)
        )

    @property
    def freed(self) -> tuple[Available, ...]:
        """The effects of finishing messages: with keys or a limit in flight, that may unblock others."""
        return () if self.traits.keys is None and not self.config.max_in_flight else self.available

    def freed_in(self, subscription: Subscription) -> tuple[Available, ...]:
        """`freed` for messages that only this subscription has finished, which unblocks no other."""
        return subscription.available if self.freed else ()

    def set_fair(self, *, is_fair: bool) -> None:
        self.is_fair = is_fair
        self.is_plain = self.config.is_plain and not is_fair

    def configure(self, version: int, config: QueueConfig, *, sealed: bool) -> None:
        kept_before = self.config.keep_last
        if not 0 < kept_before <= config.keep_last:
            # Keys that were examined under a higher limit, or under none, may have too many messages.
            self.examined_to = 0
        if config.removes_keys:
            self.is_opted_in = True
        self.strongest_codec = max(self.strongest_codec, CODECS[config.compression])
        self.version = version
        self.config = config
        self.is_plain = config.is_plain and not self.is_fair
        self.limits = limits_of(config, self.number)
        self.sealed = sealed
        if config.is_sqs:
            self.retention_us = config.message_ttl_us
        if config.is_log and self.line.log_start is None:
            self.line.begin_log()
        elif not config.is_log and self.line.log_start is not None:
            self.line.end_log()
            self.trim()

    def note_removed(self, start: int, stop: int, reason: str) -> None:
        """Record a range that was not removed before. No subscription has any of it waiting."""
        self.is_opted_in = True
        self.line.note_removed(start, stop)
        if reason == KEY_DELETED and not self.is_gone(start, stop):
            for part in self.gone(start, stop).missing(start, stop):
                self.line.note_deleted_in_use(*part)

    def discard_removed(
        self, subscription: Subscription, start: int, stop: int
    ) -> list[tuple[int, int]]:
        """Discard the removed messages in a range that is returning to the subscription; return their ranges."""
        ranges = list(self.line.removed.covered(start, stop))
        for removed in ranges:
            for part in self.line.deleted_in_use.covered(*removed):
                self.discard(subscription, *part, KEY_DELETED)
            for part in self.line.deleted_in_use.missing(*removed):
                self.discard(subscription, *part, SUPERSEDED)
        return ranges

    def publish(self, counts: Sequence[int], sizes: Sequence[int]) -> bool:
        """Append groups of messages: group i has `counts[i]` messages and `sizes[i]` bytes.

        Returns whether to call `thin`.
        """
        self.messages += sum(counts)
        self.message_bytes += sum(sizes)
        return self.sizes.extend(counts, sizes)

    def thin(self, most: int | None) -> None:
        """Thin the ranges of size marks that are due; at most `most`, unless that is None."""
        for _ in count() if most is None else range(most):
            if not self._thin():
                return

    def new_ready_queue(self, subscription: Subscription) -> ReadyQueue:
        """An empty ready queue for the queue's ordering."""
        traits, levels = self.traits, self.config.priorities
        if traits.keys is not None and self.is_fair:
            fair = FairQueue(traits.keys, is_ordered=self.config.ordering == BY_KEY)
            fair.configure(self.limits)
            return fair
        if traits.keys is not None:
            if self.scheduled is empties.SCHEDULE:
                self.scheduled = Schedule()  # The ready queue keeps a reference to it.
            waiting, finished = self.scheduled.waiting, subscription.finished
            if self.config.is_sqs:
                return MessageGroups(traits, scheduled=waiting, finished=finished)
            return PerKeyQueue(traits, scheduled=waiting, finished=finished, levels=levels)
        if traits.times is not None:
            return ByTime(traits.times)
        if traits.levels is not None:
            return PriorityQueue(traits, levels)
        is_shared = subscription.dead is empties.DEAD_LETTERS and not self.next_offset
        return empties.READY if is_shared else FifoQueue()

    def _thin(self) -> bool:
        """Thin one range of size marks, keeping `message_bytes` consistent; return whether it did."""
        dense = self.sizes.range_to_thin()
        if dense is None or (self.config.max_bytes and dense[1] > self._counted_from()):
            # max_bytes is exact, so messages that count against it keep all their marks.
            return False
        finished = self._finished_elsewhere(None, *dense)
        before = sum(self.sizes.between(*part) for part in finished)
        self.line.thin_sizes(*dense)
        self.message_bytes += before - sum(self.sizes.between(*part) for part in finished)
        return True

    def _counted_from(self) -> int:
        """The lowest offset that may still count against the limits."""
        return min(
            subscription.finished.first_missing(subscription.start)
            for subscription in self.subscriptions.values()
        )

    def gone(self, start: int, stop: int) -> RangeSet:
        """The parts of [start, stop) whose bodies are no longer needed and may have been removed."""
        keep_from = self.line.keep_from
        parts = self._finished_elsewhere(None, start, min(stop, keep_from))
        if self.line.removed:
            removed = list(self.line.removed.covered(max(start, keep_from), stop))
            for other in self.subscriptions.values():
                # Removed messages are nearly always finished, and this test is the faster way to tell.
                first_unfinished = other.finished.first_missing
                if any(first_unfinished(low) < high for low, high in removed):
                    removed = other.finished_among(removed)
            parts += removed
        for other in self.subscriptions.values():
            if parts and other.dead.messages:
                # One search, because searching compressed chunks for each part is slow.
                dead = RangeSet()
                for letters in other.dead.ranges(parts[0][0], parts[-1][1]):
                    dead.add(*letters)
                parts = [left for part in parts for left in dead.missing(*part)]
        gone = RangeSet()
        gone.add_all([low for low, _ in parts], [high for _, high in parts])
        return gone

    def is_gone(self, start: int, stop: int) -> bool:
        """Whether `gone` covers the whole range. Once true, it stays true."""
        if stop <= self.line.needed_from:
            return True
        for subscription in self.subscriptions.values():
            if not subscription.is_done(start, stop):
                return False
        return stop <= self.line.first_retained(start)

    def may_lack(self, start: int, stop: int) -> bool:
        """Whether a copy is complete without the bodies in this range."""
        return self.is_gone(start, stop) or all(
            self.is_gone(*each) for each in self.line.lost.missing(start, stop)
        )

    def held_from(self, limit: int) -> int:
        """The first offset that a hold keeps, or `limit` if that is lower."""
        lowest = min((offset for offset, _ in self.holds.values()), default=limit)
        return min(max(lowest, self.line.readable_from), limit)

    def first_needed(self, start: int) -> int:
        """The lowest offset from `start` on that is not `gone`."""
        start = self.line.skip_unneeded(start)
        first = self.line.first_retained(start)
        for each in self.subscriptions.values():
            first = min(first, each.finished.first_missing(max(start, each.start)))
            if each.dead.messages and start < first:
                first = max(start, next(each.dead.ranges(start, first), (first, first))[0])
        return first

    def awaits_all_scheduled(self) -> bool:
        """Whether some subscription still waits for every scheduled message."""
        scheduled = self.scheduled.waiting.count()
        return any(each.scheduled_messages == scheduled for each in self.subscriptions.values())

    def would_count(self, start: int) -> tuple[int, int]:
        """The messages and bytes that would count again if a subscription started at `start`."""
        gone = self.gone(start, self.next_offset)
        again = [
            alive
            for low, high in self._finished_elsewhere(None, start, self.next_offset)
            for part in gone.missing(low, high)
            for alive in self.line.receivable(*part)
        ]
        messages = sum(high - low for low, high in again)
        return messages, sum(self.sizes.between(low, high) for low, high in again)

    def may_count_again(self, start: int) -> tuple[int, int]:
        """An estimate of `would_count` that visits no range. It takes every unremoved message to be receivable.

        It is too low only by the messages that still count although they are removed or expired.
        """
        messages, message_bytes = self.line.unremoved_from(start)
        all_messages, all_bytes = self.line.unremoved_from(self.line.earliest)
        uncounted_messages = max(all_messages - self.messages, 0)
        uncounted_bytes = max(all_bytes - self.message_bytes, 0)
        return min(messages, uncounted_messages), min(message_bytes, uncounted_bytes)

    def begin(self, subscription: Subscription, *, sorts_later: bool) -> None:
        """Add a new subscription, and enqueue the existing messages that it can still receive.

        With `sorts_later`, a queue ordered by timestamp leaves them to `ByTime.sort_some`, and a fair one
        to `FairQueue.index_some`.
        """
        if not self.next_offset:  # A restart repeats this for each new queue.
            subscription.ready_queue = self.new_ready_queue(subscription)
            self.add(subscription)
            return
        messages, message_bytes = self.would_count(subscription.start)
        if messages:
            self.may_be_evictable(
                self._finished_elsewhere(None, subscription.start, self.next_offset)
            )
        self.messages += messages
        self.message_bytes += message_bytes
        subscription.ready_queue = self.new_ready_queue(subscription)
        first, finished = subscription.start, subscription.finished
        if sorts_later and isinstance(subscription.ready_queue, FairQueue):
            subscription.ready_queue.unindexed = first
        for start, stop in self.gone(first, self.next_offset):
            finished.add(start, stop)
            subscription.note_discarded(start, stop, SETTLED_BEFORE)
        for ended in self.line.undeliverable:
            for part in list(finished.missing(first, self.next_offset)):
                for start, stop in ended.covered(*part):
                    finished.add(start, stop)
                    subscription.note_discarded(start, stop, SETTLED_BEFORE)
        for start, stop in finished.missing(first, self.next_offset):
            self.enqueue(subscription, start, stop, sorts_later=sorts_later)
            self.record(WAITING, subscription, start, stop)
        self.add(subscription)

    def enqueue(
        self, subscription: Subscription, start: int, stop: int, *, sorts_later: bool = False
    ) -> None:
        """Add messages that are new to the subscription, as ready or scheduled."""
        at, ready_queue = start, subscription.ready_queue
        publish = ready_queue.publish
        if sorts_later and isinstance(ready_queue, ByTime):
            publish = ready_queue.publish_unsorted
        for low, high in self.scheduled.waiting.covered(start, stop):
            if at < low:
                publish(at, low)
            subscription.ready_queue.postpone(low, high)
            subscription.delayed_messages += high - low
            at = high
        if at < stop:
            publish(at, stop)

    def revive(self, subscription: Subscription, span: Span) -> None:
        """Enqueue redriven dead letters: as ready, or as scheduled if they are not yet due."""
        for low, high in self.scheduled.waiting.covered(span.start, span.stop):
            subscription.ready_queue.postpone(low, high)
            subscription.delayed_messages += high - low
        for low, high in self.scheduled.waiting.missing(span.start, span.stop):
            subscription.ready_queue.revive(span._replace(start=low, stop=high))

    def add(self, subscription: Subscription) -> None:
        """Register a restored or new subscription."""
        self.subscriptions[subscription.name] = subscription
        subscription.limit(self.limits)
        self._note_subscriptions()

    def remove(self, subscription: Subscription) -> None:
        """Remove a subscription and uncount what only it needed. The caller has ended its deliveries."""
        for low, high in list(subscription.finished.missing(subscription.start, self.next_offset)):
            for start, stop in self._finished_elsewhere(subscription, low, high):
                self._discount(start, stop)
        del self.subscriptions[subscription.name]
        if subscription.delayed:
            self.unevictable = RangeSet()
        self.record("unsubscribed", subscription, 0, 0)
        self._note_subscriptions()
        self.trim()

    def rename(self, queue: QueueId) -> None:
        """Give an imported partition the id of its queue in this cluster."""
        self.queue = queue
        for subscription in self.subscriptions.values():
            subscription.available = (Available(queue, subscription.name),)
        self._note_subscriptions()

    def _note_subscriptions(self) -> None:
        self.available = tuple(Available(self.queue, name) for name in self.subscriptions)
        self.laggards = None

    def _known_laggards(self) -> Laggards:
        if self.laggards is None:
            self.laggards = Laggards(self.subscriptions.values())
        return self.laggards

    def finish(self, subscription: Subscription, start: int, stop: int) -> None:
        """Mark messages as settled, discarded or dead in this subscription."""
        subscription.finished.add(start, stop)
        if len(self.subscriptions) == 1:
            self._discount(start, stop)
            return
        if len(self.subscriptions) > _FEW_SUBSCRIPTIONS and start < stop:
            finished_by_all = self._known_laggards().finished_by_all(start, stop)
        else:
            finished_by_all = self._finished_elsewhere(subscription, start, stop)
        for low, high in finished_by_all:
            self._discount(low, high)

    def finish_all(self, subscription: Subscription, starts: list[int], stops: list[int]) -> int:
        """`finish` for many disjoint ranges, in any order; returns the number of their messages."""
        starts, stops = sorted(starts), sorted(stops)
        messages = sum(stops) - sum(starts)
        if len(self.subscriptions) > 1:
            for start, stop in zip(starts, stops, strict=True):
                self.finish(subscription, start, stop)
            return messages
        subscription.finished.add_all(starts, stops)
        self.messages -= messages
        self.message_bytes -= self.sizes.total_sorted(starts, stops)
        return messages

    @property
    def skips_retries(self) -> bool:
        """Whether overflow may have to pass retries, and so needs `unevictable`."""
        return self.config.overflow != REJECT

    def note_unevictable(self, start: int, stop: int) -> None:
        for part in list(self.unevictable.missing(start, stop)):
            self.unevictable.add(*part)

    def restore_unevictable(self) -> Steps:
        """Note the retries that another subscription may have ready, so that no publish has to find them all."""
        subscriptions, end = self.subscriptions.values(), self.next_offset
        if len(subscriptions) < 2 or not self.skips_retries:
            return
        if not (retrying := [each for each in subscriptions if each.delayed]):
            return
        oldest = [each.ready_queue.oldest() for each in subscriptions]
        start = min([offset for offset in oldest if offset is not None], default=end)
        for subscription in retrying:
            for ranges in batches(subscription.delayed.ranges(start, end)):
                for part in ranges:
                    self.note_unevictable(*part)
                yield

    def may_be_evictable(self, ranges: Iterable[tuple[int, int]]) -> None:
        """Call it when messages count again, or stop waiting for a retry."""
        for start, stop in ranges if self.unevictable else ():
            for part in list(self.unevictable.covered(start, stop)):
                self.unevictable.remove(*part)
                for each in self.subscriptions.values():
                    for low, high in each.delayed.ranges(*part):
                        self.note_unevictable(max(low, part[0]), min(high, part[1]))

    def discard(self, subscription: Subscription, start: int, stop: int, reason: str) -> None:
        """Finish messages without settling them."""
        subscription.note_discarded(start, stop, reason)
        self.record("discarded", subscription, start, stop, reason)
        self.finish(subscription, start, stop)

    def discard_all(self, subscription: Subscription, spans: list[Span], reason: str) -> int:
        """`discard` for ascending spans; returns the number of their messages."""
        messages = 0
        for start, stop in joined(spans):
            self.discard(subscription, start, stop, reason)
            messages += stop - start
        return messages

    def discard_ranges(
        self, subscription: Subscription, ranges: list[tuple[int, int]], reason: str
    ) -> None:
        """`discard` for many disjoint ascending ranges."""
        if not ranges:
            return
        starts = [start for start, _ in ranges]
        stops = [stop for _, stop in ranges]
        subscription.note_all_discarded(starts, stops, reason)
        if self.journal is not None:
            for start, stop in ranges:
                self.record("discarded", subscription, start, stop, reason)
        self.finish_all(subscription, starts, stops)

    def unfinish(self, subscription: Subscription, start: int, stop: int) -> None:
        """Undo `finish` for redriven dead letters."""
        self.record("redriven", subscription, start, stop)
        self.reopen(subscription, start, stop)

    def reopen(self, subscription: Subscription, start: int, stop: int) -> None:
        """Undo `finish`."""
        subscription.finished.remove(start, stop)
        self.laggards = None
        self.may_be_evictable([(start, stop)])
        for low, high in self._finished_elsewhere(subscription, start, stop):
            self._count(low, high)

    def not_counted(self, subscription: Subscription, start: int, stop: int) -> tuple[int, int]:
        """Messages and bytes that `unfinish` would count again."""
        parts = self._finished_elsewhere(subscription, start, stop)
        messages = sum(high - low for low, high in parts)
        return messages, sum(self.sizes.between(low, high) for low, high in parts)

    def trim(self) -> None:
        """Advance `needed_from`, and drop the per-message data below it."""
        if len(self.subscriptions) > _FEW_SUBSCRIPTIONS:
            lowest = self._known_laggards().lowest_needed()
        else:
            needed = [subscription.lowest_needed() for subscription in self.subscriptions.values()]
            lowest = min(needed) if needed else self.next_offset
        if self.line.raise_needed_from(lowest):
            self.traits.forget_below(self.line.needed_from)
            if self.unevictable:
                self.unevictable.forget_below(self.line.needed_from)

    def truncate_below(self, bound: int) -> None:
        """Truncate the messages below `bound`, none of which may be needed."""
        for subscription in self.subscriptions.values():
            subscription.note_truncated(self.line.released, bound)
        self.origins.forget_below(bound)
        self.line.truncate_below(bound)

    def _count(self, start: int, stop: int) -> None:
        self.messages += stop - start
        self.message_bytes += self.sizes.between(start, stop)

    def _discount(self, start: int, stop: int) -> None:
        self.messages -= stop - start
        self.message_bytes -= self.sizes.between(start, stop)

    def _finished_elsewhere(
        self, subscription: Subscription | None, start: int, stop: int
    ) -> list[tuple[int, int]]:
        """The parts of [start, stop) that every subscription except `subscription` has finished."""
        parts = [(start, stop)] if start < stop else []
        for other in self.subscriptions.values():
            if not parts:
                break
            if other is not subscription:
                parts = other.finished_among(parts)
        return parts
