"""The ready queue for ordering="key": no message overtakes an unacknowledged one with the same key.

It implements `ready_queue.ReadyQueue`. New messages are scanned, in offset order, into one FIFO per key.
Messages without a key share a FIFO. A FIFO is blocked while any message of its key is *outstanding*: in flight,
or waiting for a retry. One delivery may take several messages of a key, in order. A span is a run of adjacent
messages with one delivery history.

    offsets:  ... in the FIFOs ... | staged | unscanned |
                                            first       last

Rules:
1. A requeued message precedes all later ones of its key, so requeuing it also requeues the later ones in its
   delivery (`KeySuccessors`).
2. A message that is not yet due blocks the later ones in its FIFO.
3. A receive scans when nothing is deliverable. Below feature level 8 it stops at `WINDOW` scanned messages.
   From then on only the command's budget stops it, and ticks continue (`needs_scan`).
4. From feature level 8, a queue with priorities scans all messages, or an urgent one would stay unseen.
5. The most recently scanned messages may be *staged*: they count as being in their FIFOs, also in snapshots, but
   are kept as one range after all FIFOs. Those with unblocked keys are delivered straight from it, which saves
   work for each message. A restored replica has nothing staged, so no decision may depend on it.
6. A seek turns all messages into unscanned ones again (`rewind`), which forgets their histories. Only then can the
   unscanned range have outstanding messages, and the scan leaves those out.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from heapq import heapify, heappop, heapreplace
from itertools import chain, starmap
from operator import and_
from typing import Any, Final, NamedTuple

from raftq.broker.queue.ordering.key_fifos import (
    KeyFifos,
    KeyRuns,
    OutstandingKeys,
    count_runs,
    joined_ranges,
    key_runs,
)
from raftq.broker.queue.ordering.priorities import PriorityScheduler
from raftq.broker.queue.ordering.ready_queue import OFFSETS_END
from raftq.broker.queue.ordering.traits import MessageColumn, MessageTraits
from raftq.broker.queue.structures.chunks import Steps, batches
from raftq.broker.queue.structures.offset_index import OffsetSet
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.broker.queue.structures.spans import BOUNDS, MessageSpan, SpanFields

_STOP: Final = 1
"""The position of the stop in a (start, stop) pair."""

WINDOW = 65_536
"""The scanned messages at which scanning stops below feature level 8."""
DEEP = 8_192
"""A queue with this many scanned messages is deep.

With fewer, a receive ignores the budget, which another queue may have spent.
"""
ENCODED_FIELDS: Final = 6
"""The length of `PerKeyQueue.encoded`."""
_LOOK_AHEAD = 1_024
"""The number of offsets scanned at a time."""
_OFFSETS_PER_WORK: Final = 32
"""Reading this many keys costs as much as adding one run to its FIFO."""
_PASSED_FIRST: Final = 32
"""The number of staged messages that `_pass_blocked` examines first, since an unblocked key is often near."""


class KeySuccessors:
    """Finds successors for one ready queue. It caches the last delivery's ranges by key, for further nacks.

    If a delivery has the offsets 3, 5 and 8 of one key and 5 is nacked, 8 must return to the queue too.
    """

    __slots__ = ("_column", "_delivery", "_runs_by_key")

    def __init__(self, column: MessageColumn) -> None:
        self._column = column
        """Each message's key hash."""
        self._delivery: list[MessageSpan] | None = None
        """The message ranges of the delivery that `_runs_by_key` describes; None if nothing is cached."""
        self._runs_by_key: dict[int, list[tuple[int, int]]] | None = None
        """Its ascending (start, stop) ranges, by key, without those that were returned as successors."""

    def forget(self) -> None:
        self._delivery = None
        self._runs_by_key = None

    def of(self, in_flight: list[MessageSpan], requeued: list[MessageSpan]) -> list[tuple[int, int]]:
        """Return the ranges of `in_flight` that follow a message of `requeued` with the same key.

        `in_flight` is the rest of a whole delivery, which only shrinks. The caller removes the result from it.
        """
        if self._runs_by_key is None or self._delivery is not in_flight:
            self._delivery = in_flight
            self._runs_by_key = {}
            for span in in_flight:
                for start, stop, key in self._column.runs(span.start, span.stop):
                    self._runs_by_key.setdefault(key, []).append((start, stop))
        found = []
        for span in requeued:
            for first, _, key in self._column.runs(span.start, span.stop):
                runs = self._runs_by_key.get(key)
                while runs and runs[-1][_STOP] > first:
                    start, stop = runs.pop()
                    found.append((max(start, first), stop))
                    if start < first:
                        runs.append((start, first))
        if not in_flight:
            self._delivery = None
            self._runs_by_key = None
        return sorted(found)


class BlockedMessages(NamedTuple):
    """Why ready messages are not delivered: they wait for others of their keys, or `WINDOW` is reached."""

    offset: int
    """The first blocked message."""
    by: int
    """The offset that it waits for, which is outstanding or not yet due."""
    messages: int


class PerKeyQueue:
    """A subscription's per-key FIFOs, and the range not yet scanned into them."""

    __slots__ = (
        "_chosen_priority",
        "_fifos",
        "_finished",
        "_heads",
        "_key_of",
        "_outstanding",
        "_ready_priorities",
        "_scheduled",
        "_scheduler",
        "_staged_start",
        "_staged_stop",
        "_successors",
        "_taking_keys",
        "_taking_starts",
        "_taking_stops",
        "_traits",
        "_unscanned_outstanding",
        "first",
        "last",
        "messages",
    )

    def __init__(self, traits: MessageTraits, *, scheduled: RangeSet, finished: RangeSet, levels: int) -> None:
        assert traits.keys is not None, "per-key ordering needs the key column"
        # What the partition and the subscription own, and this class reads.
        self._traits = traits
        """Each message's key and priority, and the current command's budget for scanning."""
        self._key_of = traits.keys
        """Each message's key hash."""
        self._scheduled = scheduled
        """The messages that are not yet due."""
        self._finished = finished
        """The messages that are acknowledged, discarded or dead, which a scan leaves out."""

        # The scanned messages.
        self._fifos = KeyFifos(traits.keys, scheduled)
        self._outstanding = OutstandingKeys()
        """The keys whose FIFOs are blocked."""
        self._heads = [OffsetSet() for _ in range(levels)]  # Not in snapshots.
        """By priority (`levels` counts them), the first offset of each FIFO that is due and not blocked."""
        self._staged_start = 0
        self._staged_stop = 0
        """[_staged_start, _staged_stop) is scanned, but not yet split by key (rule 5)."""
        self._scheduler = PriorityScheduler()
        """Chooses which priority is served next."""
        self._successors = KeySuccessors(traits.keys)
        """Finds the messages that must be requeued along with another (rule 1)."""

        # The delivery that is being built. Its keys are blocked only by `finish_delivery`.
        self._taking_keys: list[int] = []
        """The key of each of its messages."""
        self._taking_starts: list[int] = []
        self._taking_stops: list[int] = []
        """Its ranges, in the order in which they were taken."""
        self._chosen_priority = 0
        """The priority of the span that `head` returned last, for `take_head`."""
        self._ready_priorities: list[int] = []
        """The priorities that had a deliverable message when the scheduler last chose, ascending."""

        # The messages that are not scanned yet, and the total.
        self.first = 0
        self.last = 0
        """[first, last) has not been scanned."""
        self._unscanned_outstanding: RangeSet | None = None  # Not in snapshots.
        """The outstanding messages in that range (rule 6); None if there are none."""
        self.messages = 0
        """The number of ready messages, whether or not they are scanned or blocked."""

    @property
    def in_fifos(self) -> int:
        """The number of scanned messages, due or not."""
        return self._fifos.messages + self._staged_stop - self._staged_start

    @property
    def unscanned(self) -> int:
        """The number of messages that a scan would still find, due or not."""
        outstanding = self._unscanned_outstanding.count() if self._unscanned_outstanding else 0
        return self.last - self.first - self._finished.count_between(self.first, self.last) - outstanding

    @property
    def stored_bytes(self) -> int:
        return self._fifos.stored_bytes

    @property
    def encoding_cost(self) -> int:
        return self._fifos.encoding_cost + self._staged_stop - self._staged_start

    @property
    def deliverable(self) -> int:
        """An estimate of what can be delivered now: one for each unblocked key, plus the unscanned messages."""
        unscanned = 0 if self.is_window_full else self.last - self.first
        # The range may span a jump. But it must not count as empty, because that decides whether a receive scans.
        return self._deliverable_scanned() + min(unscanned, self.messages or 1)

    def _deliverable_scanned(self) -> int:
        staged = self._staged_stop - self._staged_start
        if staged and self._blocked_among([self._key_of[self._staged_start]]):
            keys = self._key_of.values(self._staged_start, self._staged_stop)
            staged = len(set(keys) - self._blocked_among(keys))
        return staged + sum([heads.size for heads in self._heads])

    # --- Scanning -----------------------------------------------------------------------------

    @property
    def is_window_full(self) -> bool:
        """Whether no more messages are scanned until some have left their FIFOs."""
        # There is a budget only from feature level 8.
        return self._traits.scan_budget is None and self.in_fifos >= WINDOW

    @property
    def _scans_all(self) -> bool:
        """Whether every message is scanned ahead of time, to find urgent ones (rule 4)."""
        # `levels` has each message's priority, and is None in a queue without priorities.
        return self._traits.levels is not None and self._traits.scan_budget is not None

    @property
    def needs_scan(self) -> bool:
        """Whether scanning must go on without a receive.

        Without priorities it does so only in a deep queue. Otherwise one delivery with a message of
        every key would start it, and a lone consumer would never get staged messages.
        """
        if self.first >= self.last or self._traits.scan_budget is None:
            return False
        if self._scans_all:
            return True
        is_deep = self.in_fifos >= DEEP or self._scheduled.count() >= DEEP
        return is_deep and not self._deliverable_scanned()

    def scan(self) -> None:
        """Scan while `needs_scan` holds and the command's budget lasts."""
        budget = self._traits.scan_budget
        while budget is not None and budget.left > 0 and self.needs_scan:
            self._unstage(self._staged_stop)
            self._look_ahead()

    def _look_ahead(self) -> bool:
        """Scan the next messages if rule 3 allows it, and return whether it did. Call it only with nothing staged."""
        if self.first >= self.last or self.is_window_full:
            return False
        budget = self._traits.scan_budget
        if budget is None:
            # This skips finished messages whose keys were dropped.
            start = self._key_of.skip_folded(self.first, self.last, _LOOK_AHEAD)
        elif budget.left + len(self._taking_keys) > 0 or self.in_fifos < DEEP:
            start = min(self._finished.first_missing(self.first), self.last - 1)
        else:
            return False
        stop = min(self.last, start + _LOOK_AHEAD)
        self.first = stop
        has_gaps = self._finished.overlaps(start, stop) or self._scheduled.overlaps(start, stop)
        has_gaps |= bool(self._unscanned_outstanding and self._unscanned_outstanding.overlaps(start, stop))
        if has_gaps or self._traits.levels is not None:
            runs = self._unfinished_runs(start, stop)
            self._append(runs)
            work = len(runs.keys)
        else:
            self._staged_start = start
            self._staged_stop = stop
            work = count_runs(self._key_of, start, stop) if budget else 0
        if budget is not None:
            budget.left -= max(work, (stop - start) // _OFFSETS_PER_WORK)
        return True

    def _unfinished_runs(self, start: int, stop: int) -> KeyRuns:
        """The runs that a scan finds in a range, which `first` has just passed."""
        runs = key_runs(self._key_of, list(self._waiting_in(start, stop)))
        if self._unscanned_outstanding:
            self._unscanned_outstanding.forget_below(stop)
        return runs

    def _waiting_in(self, start: int, stop: int) -> Iterator[tuple[int, int]]:
        """The parts of an unscanned range that are neither finished nor outstanding."""
        unfinished = self._finished.missing(start, stop)
        outstanding = self._unscanned_outstanding
        return chain.from_iterable(starmap(outstanding.missing, unfinished)) if outstanding else unfinished

    def rewind(self, start: int, stop: int, outstanding: Iterable[tuple[int, int]]) -> None:
        """Make [start, stop) unscanned, which must have all unfinished messages. Blocked keys stay blocked."""
        self._fifos = KeyFifos(self._key_of, self._scheduled)
        self._heads = [OffsetSet() for _ in self._heads]
        self._staged_start = self._staged_stop = 0
        self.first = start
        self.last = stop
        self._unscanned_outstanding = union(outstanding)

    def _append(self, runs: KeyRuns) -> None:
        """Add scanned messages to their FIFOs."""
        for key, start in self._fifos.append(runs, stores=self._stores_new()):
            self._offer_at(key, start)

    def _stores_new(self) -> bool:
        """Whether newly scanned messages are compressed."""
        if self._traits.scan_budget is None:
            return False  # The window bounds them.
        # With priorities every backlog is scanned, not only a blocked one, so each gets less memory.
        return self._fifos.loose_messages >= (WINDOW if self._traits.levels is None else DEEP)

    def _unstage(self, stop: int) -> None:
        """Move the staged messages below `stop`, where a run of one key ends, into their FIFOs."""
        if self._staged_start < stop:
            self._append(key_runs(self._key_of, [(self._staged_start, stop)]))
            self._staged_start = stop

    def _unstage_if_reached(self, stop: int) -> None:
        """Prepare for a change to messages below `stop`."""
        if self._staged_start < stop:
            self._unstage(self._staged_stop)

    # --- The heads of the FIFOs ---------------------------------------------------------------

    def _heads_at(self, offset: int) -> OffsetSet:
        """Return the set of FIFO heads for this message's priority."""
        levels = self._traits.levels
        return self._heads[0 if levels is None else levels.get(offset)]

    def _is_due(self, offset: int) -> bool:
        return self._scheduled.first_missing(offset) == offset

    def _offer(self, key: int) -> None:
        """Add the key's first message to `_heads` if it is deliverable, after its FIFO changed or was unblocked."""
        self._offer_at(key, self._fifos.first(key))

    def _offer_at(self, key: int, first: int | None) -> None:
        """Do what `_offer` does, for a caller that knows the FIFO's first offset."""
        if first is not None and not self._outstanding.has(key) and self._is_due(first):
            self._heads_at(first).add(first)

    def _blocked_among(self, keys: list[int]) -> set[int]:
        """The keys whose staged messages have to wait for others."""
        return self._outstanding.among(keys) | self._fifos.keys_among(keys)

    def _following(self, head: int, keys: list[int], starts: list[int]) -> list[bool]:
        """Whether each of these later spans is likely to be delivered soon after the one at `head`."""
        outstanding = self._outstanding.among(keys)
        is_soon = [key not in outstanding for key in keys]
        if starts and self._scheduled.overlaps(head, starts[-1] + 1):
            is_soon = list(map(and_, is_soon, map(self._is_due, starts)))
        priorities = self._traits.levels
        if priorities is not None:
            has_same_priority = map(priorities.get(head).__eq__, map(priorities.get, starts))
            is_soon = list(map(and_, is_soon, has_same_priority))
        return is_soon

    # --- Picking messages ---------------------------------------------------------------------

    def _choose_priority(self) -> tuple[int, int] | None:
        """Return the next priority with a deliverable head, and the most messages to take from it."""
        while self._scans_all and self._look_ahead():
            pass
        self._ready_priorities = [priority for priority, heads in enumerate(self._heads) if heads.size]
        return self._scheduler.choose(self._ready_priorities)

    def head(self) -> MessageSpan | None:
        while (chosen := self._choose_priority()) is None:
            if self._staged_start < self._staged_stop:
                self._unstage(self._key_of.run_end(self._staged_start, self._staged_stop))
            elif not self._look_ahead():
                return None
        self._chosen_priority, most = chosen
        start = self._heads[self._chosen_priority].first()
        span = self._fifos.head(self._key_of.get(start), start, self._following)
        return self._deliverable_part(span, most)

    def _deliverable_part(self, head: MessageSpan, most: int) -> MessageSpan:
        """Cut a FIFO's first span to at most `most` messages, which are all due."""
        start = head.start
        stop = min(head.stop, start + most)
        if stop - start > 1:
            stop, _ = next(self._scheduled.covered(start, stop), (stop, stop))
            levels = self._traits.levels
            if levels is not None and self._scans_all:
                # Otherwise a key's ordinary messages would pass the urgent ones of other keys.
                _, stop = next(levels.where(levels.get(start), start, stop))
        return head if stop == head.stop else head._replace(stop=stop)

    def take_head(self, stop: int) -> None:
        start = self._heads[self._chosen_priority].pop_first()
        self._take_from_fifo(self._key_of.get(start), start, stop)
        self._scheduler.took(self._chosen_priority, stop - start, self._ready_priorities)

    def _take_from_fifo(self, key: int, start: int, stop: int) -> OffsetSet | None:
        """Add the key's first messages to the delivery. Returns the heads that its next one has joined."""
        self._taking_keys += [key] * (stop - start)
        self._taking_starts.append(start)
        self._taking_stops.append(stop)
        self.messages -= stop - start
        following = self._fifos.cut_head(key, stop)
        if following is None or self._scheduled.first_missing(following) != following:
            return None
        heads = self._heads_at(following)
        heads.add(following)
        return heads

    def take(self, count: int, taken: list[SpanFields]) -> int:
        if self._traits.levels is not None and not (self._scans_all and self.first >= self.last):
            # `head` would scan on the way, or keep a span whole where its priority changes.
            return 0
        left = count
        while left:
            if chosen := self._choose_priority():
                priority, most = chosen
                messages = self._take_priority(self._heads[priority], min(left, most), taken)
                self._scheduler.took(priority, messages, self._ready_priorities)
                left -= messages
            elif self._staged_start < self._staged_stop:
                left -= self._take_staged(left, taken)
            elif not self._look_ahead():
                break
        return count - left

    def _take_priority(self, heads: OffsetSet, count: int, taken: list[SpanFields]) -> int:
        """Take up to `count` messages of one priority, until a FIFO's next message has another priority."""
        key_of = self._key_of.get
        head_of = self._fifos.head
        following = self._following
        left = count
        while left and heads.size:
            start = heads.pop_first()
            key = key_of(start)
            span = head_of(key, start, following)
            if span.stop - start > 1:
                span = self._deliverable_part(span, left)
            taken.append(span)
            left -= span.stop - start
            joined = self._take_from_fifo(key, start, span.stop)
            if joined is not None and joined is not heads:
                break
        return count - left

    def _take_staged(self, count: int, taken: list[SpanFields]) -> int:
        """Take the unblocked ones among the next `count` staged messages. No FIFO has a deliverable head."""
        start = self._staged_start
        stop = min(start + count, self._staged_stop)
        keys = self._key_of.values(start, stop)
        blocked = self._blocked_among(keys)
        if blocked.issuperset(keys):
            self._pass_blocked()
            return 0
        free = [(start, stop)]
        if blocked:
            if keys[-1] in blocked:
                stop = self._key_of.run_end(stop - 1, self._staged_stop)
            free = self._append_blocked(start, stop, blocked)
            keys = [key for key in keys if key not in blocked]
        for low, high in free:
            taken.append((low, high, 0, 0, ()))
            self._taking_starts.append(low)
            self._taking_stops.append(high)
        self._taking_keys += keys
        self._staged_start = stop
        self.messages -= len(keys)
        return len(keys)

    def _append_blocked(self, start: int, stop: int, blocked: set[int]) -> list[tuple[int, int]]:
        """Add the runs of the `blocked` keys in a range to their FIFOs, and return the other runs."""
        waiting = KeyRuns([], [], [])
        free = []
        for key, low, high in zip(*key_runs(self._key_of, [(start, stop)]), strict=True):
            if key in blocked:
                waiting.keys.append(key)
                waiting.starts.append(low)
                waiting.stops.append(high)
            else:
                free.append((low, high))
        self._append(waiting)
        return free

    def _pass_blocked(self) -> None:
        """Move the staged messages before the first unblocked one into their FIFOs."""
        size = _PASSED_FIRST
        while self._staged_start < self._staged_stop:
            last = min(self._staged_start + size, self._staged_stop) - 1
            stop = self._key_of.run_end(last, self._staged_stop)
            keys = self._key_of.values(self._staged_start, stop)
            blocked = self._blocked_among(keys)
            if not blocked.issuperset(keys):
                first_free = [key in blocked for key in keys].index(False)
                self._unstage(self._staged_start + first_free)
                return
            self._unstage(stop)
            size *= _PASSED_FIRST

    def finish_delivery(self) -> None:
        offsets = chain.from_iterable(map(range, self._taking_starts, self._taking_stops))
        self._note_outstanding(self._taking_keys, offsets)
        if self._fifos.due:
            for part in joined_ranges(sorted(self._taking_starts), sorted(self._taking_stops)):
                self._fifos.due.take(*part)
            for _, first in self._fifos.firsts(self._taking_keys):
                self._heads_at(first).discard(first)
        if self._traits.scan_budget is not None:
            self._traits.scan_budget.left += len(self._taking_keys)
        self._taking_keys.clear()
        self._taking_starts.clear()
        self._taking_stops.clear()
        self._successors.forget()

    def _note_outstanding(self, keys: list[int], offsets: Iterable[int]) -> None:
        self._outstanding.add(keys, offsets)

    # --- Adding and removing messages ---------------------------------------------------------

    def _runs(self, start: int, stop: int) -> list[tuple[int, int, int]]:
        """The start, stop and key of each run in a range, which may be empty."""
        return list(self._key_of.runs(start, stop)) if start < stop else []

    def _insert(self, span: MessageSpan) -> None:
        """Add messages anywhere in their FIFOs. The scan will find the unscanned part, which was never delivered."""
        self._unstage_if_reached(span.stop)
        if self._traits.scan_budget is not None and self.last < span.stop:
            # A message that was dead-lettered at its publish can be the newest, and no scan would reach it.
            self._extend_unscanned(max(span.start, self.last), span.stop)
        past_fields = (span.delivery_count, span.failures, span.history)
        for start, stop, key in self._runs(span.start, min(span.stop, self.first)):
            first = self._fifos.first(key)
            self._fifos.insert(key, tuple.__new__(MessageSpan, (start, stop, *past_fields)))
            if first is None:
                self._offer_at(key, start)
            elif start < first:
                self._heads_at(first).discard(first)
                self._offer_at(key, start)
        self._fifos.flush()

    def publish(self, start: int, stop: int) -> None:
        self.postpone(start, stop)
        self.messages += stop - start

    def postpone(self, start: int, stop: int) -> None:
        if start < self.last:
            self._insert(MessageSpan(start, stop, 0, 0, ()))
        else:
            self._extend_unscanned(start, stop)

    def _extend_unscanned(self, start: int, stop: int) -> None:
        """Add messages that follow all others to the range that has not been scanned."""
        if self.first == self.last:
            # Offsets before the subscription's start are not finished, so a scan would deliver them.
            self.first = start
        self.last = stop

    def wake(self, ranges: list[tuple[int, int]]) -> None:
        for start, stop in ranges:
            self.messages += stop - start
            scanned_stop = min(stop, self.first)
            for low, high, key in self._runs(start, scanned_stop):
                first = self._fifos.first(key)
                if first is not None and low <= first < high:
                    self._offer_at(key, first)
            if start < scanned_stop:
                self._fifos.due.include(start, scanned_stop)

    def revive(self, span: MessageSpan) -> None:
        self.messages += span.stop - span.start
        self._insert(span)

    def recover(self, start: int, stop: int) -> None:
        """Add messages that `messages` counts already, but that no scan would find; see `state.key_scans`."""
        self._insert(MessageSpan(start, stop, 0, 0, ()))

    def requeue(self, span: MessageSpan) -> None:
        self.revive(span)
        self.end(span.start, span.stop)

    def end(self, start: int, stop: int) -> None:
        if self._unscanned_outstanding:
            self._unscanned_outstanding.take(start, stop)
        keys = self._key_of.values(start, stop)
        self._outstanding.remove(keys, start)
        if self._fifos.due:
            for key, first in self._fifos.firsts(keys):
                self._offer_at(key, first)

    def withdraw(self, start: int, stop: int) -> list[MessageSpan]:
        self._unstage_if_reached(stop)
        found = self._cut_scanned(start, stop) if start < self.first else []
        for low, high in self._waiting_in(max(start, self.first), min(stop, self.last)):
            found.append(MessageSpan(low, high, 0, 0, ()))
        if start < stop and self._scheduled.overlaps(start, stop):
            found = [
                span._replace(start=low, stop=high)
                for span in found
                for low, high in self._scheduled.missing(span.start, span.stop)
            ]
        self.messages -= sum([span.stop - span.start for span in found])
        return sorted(found)

    def _cut_scanned(self, start: int, stop: int) -> list[MessageSpan]:
        """Remove and return the messages of [start, stop) that are in the FIFOs."""
        # No queued message is below the first offset of the key column.
        runs = self._runs(max(start, self._key_of.first), min(stop, self.first))
        keys = dict.fromkeys([key for _, _, key in runs])
        found = self._fifos.cut(start, stop, keys)
        changed = set()
        for span in found:
            self._heads_at(span.start).discard(span.start)
            changed.add(self._key_of.get(span.start))
        for key in keys:  # Message groups are served in this order, so it must be deterministic.
            if key in changed:
                self._offer(key)
        return found

    # --- Deliveries and queries ---------------------------------------------------------------

    def in_delivery_order(self, in_flight: list[MessageSpan]) -> list[MessageSpan]:
        """Sort a delivery's spans: higher priorities first, but in offset order within each key."""
        levels = self._traits.levels
        if levels is None:
            return in_flight
        if self._scans_all:
            priorities = {each for span in in_flight for each in levels.values(*BOUNDS(span))}
            if len(priorities) < 2:
                return in_flight
        pieces: dict[int, deque[MessageSpan]] = {}
        for span in in_flight:
            past_fields = (span.delivery_count, span.failures, span.history)
            for start, stop, key in self._runs(span.start, span.stop):
                for low, high, _ in levels.runs(start, stop):
                    pieces.setdefault(key, deque()).append(MessageSpan(low, high, *past_fields))

        def rank(key: int) -> tuple[int, int, int]:
            start = pieces[key][0].start
            return -levels.get(start), start, key

        ranked = list(map(rank, pieces))
        heapify(ranked)
        found: list[MessageSpan] = []
        while ranked:
            _, _, key = ranked[0]
            found.append(pieces[key].popleft())
            if pieces[key]:
                heapreplace(ranked, rank(key))
            else:
                heappop(ranked)
        return found

    def successors(self, in_flight: list[MessageSpan], requeued: list[MessageSpan]) -> list[tuple[int, int]]:
        return self._successors.of(in_flight, requeued)

    def oldest(self) -> int | None:
        scanned = self._oldest_scanned()
        if scanned is not None:
            return scanned
        return next((start for start, _ in self._waiting_in(self.first, self.last)), None)

    def _oldest_scanned(self) -> int | None:
        for start, _ in self._fifos.due:
            return start
        return self._staged_start if self._staged_start < self._staged_stop else None

    @property
    def unindexed(self) -> int | None:
        """The offset from which `first_of_key` does not see the messages; None if it sees all."""
        if self._staged_start < self._staged_stop:
            return self._staged_start
        return self.first if self.first < self.last else None

    def first_of_key(self, key: int) -> int | None:
        """The key's first message that is ready or not yet due."""
        return self._fifos.first(key)

    def has_outstanding(self, key: int) -> bool:
        return self._outstanding.has(key)

    def blocked(self, outstanding: Callable[[int, int], Iterable[tuple[int, int]]]) -> BlockedMessages | None:
        """The first ready message and what it waits for. Call it only if nothing is deliverable.

        `outstanding(key, offset)` has at least the outstanding ranges of the key that precede the offset.
        """
        offset = self._oldest_scanned()
        if offset is None:
            # The window may be full of postponed messages.
            lowest = self._fifos.lowest()
            return None if lowest is None else BlockedMessages(self.first, lowest, self.messages)
        key = self._key_of.get(offset)
        runs = chain.from_iterable(starmap(self._runs, outstanding(key, offset)))
        before = [start for start, _, its_key in runs if its_key == key]
        # With nothing outstanding, it waits for a message that is not yet due.
        by = min(before) if before else self._fifos.first(key)
        assert by is not None, "a blocked message waits for another"
        return BlockedMessages(offset, by, self.messages)

    def with_past(self, start: int = 0, stop: int = OFFSETS_END) -> Iterable[MessageSpan]:
        """Return the spans with messages in [start, stop) that have a delivery history, in any order."""
        start = max(start, self._key_of.first)
        stop = min(stop, self.first)
        return self._fifos.with_past(start, stop) if start < stop else ()

    def tried(self, start: int = 0, stop: int = OFFSETS_END) -> Iterable[MessageSpan]:
        return (span for span in self.with_past(start, stop) if span.delivery_count)

    def spans(self) -> Iterable[MessageSpan]:
        """All its messages, due or not, in any order."""
        ranges = [(self._staged_start, self._staged_stop), *self._waiting_in(self.first, self.last)]
        new = [MessageSpan(start, stop, 0, 0, ()) for start, stop in ranges if start < stop]
        return chain(self._fifos.spans(), new)

    # --- Snapshots ----------------------------------------------------------------------------

    def begin_at(self, offset: int, outstanding: Iterable[MessageSpan]) -> Steps:
        """Set up a new, empty queue as if it had scanned all messages below `offset`."""
        self.first = offset
        self.last = offset
        return self._restore_outstanding(outstanding)

    def encoded(self) -> list[Any]:
        runs = self._runs(self._staged_start, self._staged_stop)
        staged = [MessageSpan(start, stop, 0, 0, ()) for start, stop, _ in runs]
        return [
            self.first,
            self.last,
            self.messages,
            self._scheduler.higher,
            self._scheduler.turn,
            self._fifos.encoded(staged),
        ]

    def restore(self, encoded: list[Any], outstanding: Iterable[MessageSpan]) -> Steps:
        return self._restore(encoded, outstanding, self._offer_at)

    def _restore(
        self, encoded: list[Any], outstanding: Iterable[MessageSpan], begun: Callable[[int, int], None]
    ) -> Steps:
        """Load the queue, and call `begun(key, start)` for each FIFO."""
        self.first, self.last, self.messages, higher, turn, spans = encoded
        self._scheduler = PriorityScheduler(higher, turn)
        yield from self._restore_outstanding(outstanding)
        yield from self._fifos.restore(spans, begun)

    def _restore_outstanding(self, spans: Iterable[MessageSpan]) -> Steps:
        for offsets in batches(chain.from_iterable(starmap(range, map(BOUNDS, spans)))):
            self._note_outstanding(list(map(self._key_of.get, offsets)), offsets)
            for offset in offsets if max(offsets) >= self.first else ():
                if self.first <= offset < self.last:
                    self._unscanned_outstanding = self._unscanned_outstanding or RangeSet()
                    self._unscanned_outstanding.add(offset, offset + 1)
            yield
