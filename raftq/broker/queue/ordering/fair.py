"""The ready queue of a fair queue, which serves its keys round-robin, or of a queue with limits per key.

It implements `ready_queue.ReadyQueue`. A snapshot has the ready messages, each key's round-robin turn and the
token buckets. Each key's list of offsets is rebuilt from those and from the partition's column of keys, so a key
behind any backlog is found at once. A message is outstanding while it is in flight or waits for a retry.

Rules:
1. A key is eligible if it has a ready message and is within its limits. With order per key, that message must
   be its first, and none may be outstanding except in the delivery that is being built.
2. A fair queue serves the eligible key with the fewest messages in flight, and then the lowest turn.
   Any other serves the lowest offset.
3. A key that was served gets the highest turn. A new key goes just before the last one served, so it
   passes that key's backlog, and yet a stream of new keys starves nobody. A key that collects
   `_BACKLOG` messages before it is served counts as served then.
   Among thousands of keys, those served at about the same time share a turn, and so go by offset next.
   Otherwise each message of a receive would come from another stored batch.
4. Messages without a key belong to key 0. So do those from before the partition began to record keys. The
   latter are in no list, because they are the lowest of the ready messages.
5. A backlog that arrives at once is added to the lists over several ticks (`index_some`), and only the listed
   part is delivered.
6. No decision depends on the heap's stale entries, or on when `_refresh` runs.
"""

from array import array
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from heapq import heapify, heappop, heappush, merge, nlargest
from itertools import chain, islice, starmap
from typing import Any, Final, NamedTuple

from raftq.broker.queue.delivery_limits import DeliveryLimits, KeyLimits
from raftq.broker.queue.ordering.fair_state import NOT_OFFERED, KeyBacklog, KeyRates, ReadySpans
from raftq.broker.queue.ordering.per_key import BlockedMessages, KeySuccessors
from raftq.broker.queue.ordering.ready_queue import OFFSETS_END
from raftq.broker.queue.ordering.traits import MessageColumn
from raftq.broker.queue.structures.chunks import BATCH_ROWS, Steps, array_chunks, batches, read_numbers
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.broker.queue.structures.spans import BOUNDS, ROWS_PER_SPAN, MessageSpan, SpanFields

MAX_IN_FLIGHT_PER_KEY: Final = "max_in_flight_per_key"
DELIVERY_RATE_PER_KEY: Final = "delivery_rate_per_key"

_BACKLOG: Final = 64
"""A new key with this many messages counts as served (rule 3)."""
_MANY_KEYS: Final = 1_024
"""From this many keys on, they share turns (rule 3)."""
_FIELD_BITS: Final = 64
"""A heap entry is one integer with three fields: the key's messages in flight, its turn and its first offset.

For example, 2 in flight, turn 7 and offset 40 are `2 << 128 | 7 << 64 | 40`. That sorts as the tuple (2, 7, 40)
would, at less cost. In a queue that is not fair, the first two fields are 0.
"""
_IN_FLIGHT_SHIFT: Final = 2 * _FIELD_BITS
_OFFSET_MASK: Final = OFFSETS_END - 1
_INDEXED_PER_WORK: Final = 8
"""Listing this many messages costs as much as requeuing one span (a run of adjacent messages)."""
_STALE_MIN: Final = 1_024
"""This many heap entries may be out of date before they are cleaned up."""


class KeyStats(NamedTuple):
    """The statistics of one key in one subscription of one partition."""

    key_hash: int
    """0 for the messages without a key, and the backlog from before keys were recorded."""
    waiting: int
    in_flight: int
    first_offset: int


class FairQueue:
    """A subscription's ready messages, listed by key."""

    __slots__ = (
        "_changed",
        "_chosen",
        "_clock",
        "_column",
        "_eligible",
        "_heap",
        "_is_only_fair",
        "_is_ordered",
        "_key_of",
        "_keys",
        "_limits",
        "_successors",
        "_taking",
        "_unkeyed",
        "postponed",
        "rates",
        "ready",
        "unindexed",
    )

    def __init__(self, column: MessageColumn, *, is_ordered: bool) -> None:
        self._column = column
        """Each message's key hash."""
        self._is_ordered = is_ordered
        """Whether each key's messages must also be handled in order."""
        self._key_of = column.get
        self._limits = DeliveryLimits()
        self._is_only_fair = False
        """Whether there is neither an order nor a limit per key, so that every key with a ready message is eligible."""
        self.ready = ReadySpans()  # `new` were never delivered; `waiting` have a history.
        self.postponed = RangeSet()
        """With order per key, the messages that are not yet due. They are listed too."""
        self.unindexed: int | None = None
        """The messages from this offset on are not listed yet."""
        self.rates: KeyRates | None = None
        """The keys' token buckets; None without `delivery_rate_per_key`."""
        self._keys: dict[int, KeyBacklog] = {}
        """The keys that have waiting or outstanding messages, by hash."""
        self._unkeyed = 0
        """The number of ready messages from before keys were recorded (rule 4)."""
        self._clock = 0
        """Twice the number of messages served. The turn of a new key is even, and that of a served one odd."""
        self._heap: list[int] = []
        """Entries that sort as rule 2 says, and end with the key's first offset."""
        self._eligible = 0
        """The number of eligible keys."""
        self._changed: dict[KeyBacklog, None] = {}
        """The keys whose entries may be out of date."""
        self._taking: dict[KeyBacklog, None] = {}
        """With order per key, the keys of the delivery that is being built."""
        self._chosen: KeyBacklog | None = None
        """The key of the message that `head` returned last."""
        self._successors = KeySuccessors(column)

    # --- Limits -------------------------------------------------------------------------------

    def configure(self, limits: DeliveryLimits) -> None:
        """Apply new limits. A new rate per key keeps the number of spent tokens."""
        old = self._limits
        self._limits = limits
        self._is_only_fair = not self._is_ordered and limits.key == KeyLimits()
        keyless = limits.keyless.rate
        key = limits.key.rate
        if keyless is None or key is None:
            self.rates = None
        elif self.rates is None:
            self.rates = KeyRates(keyless, key)
        elif self.rates.rates != (keyless, key):
            self.rates.change(keyless, key)
        if (old.is_fair, old.key, old.keyless) != (limits.is_fair, limits.key, limits.keyless):
            self._changed = dict.fromkeys(self._keys.values())

    def advance(self, log_time: int) -> None:
        """Refill the keys' buckets."""
        if self.rates is None:
            return
        for key in self.rates.advance(log_time):
            if key in self._keys:
                self._changed[self._keys[key]] = None

    def _room(self, backlog: KeyBacklog) -> int:
        """Return how many more of the key's messages its limits allow to be delivered now."""
        limits = self._limits.key if backlog.key else self._limits.keyless
        allowed = limits.in_flight - backlog.outstanding + backlog.retrying
        return allowed if self.rates is None else min(allowed, self.rates.tokens(backlog.key))

    def has_room(self, offset: int) -> bool:
        """Whether this message's key may have one more in flight, whatever its rate."""
        key = self._key_of(offset)
        backlog = self._keys.get(key)
        limits = self._limits.key if key else self._limits.keyless
        return backlog is None or backlog.outstanding - backlog.retrying < limits.in_flight

    # --- Picking messages ---------------------------------------------------------------------

    @property
    def messages(self) -> int:
        return self.ready.messages

    @property
    def deliverable(self) -> int:
        self._refresh()
        return self.messages if self._is_only_fair and self._eligible else self._eligible

    @property
    def stored_bytes(self) -> int:
        pairs = len(self._keys) + len(self.rates or ()) + len(self.ready.new) + len(self.postponed)
        return self.ready.waiting.stored_bytes + 16 * pairs

    @property
    def encoding_cost(self) -> int:
        rows = len(self._keys) + len(self.ready.waiting) + len(self.rates or ())
        return 2 + rows // ROWS_PER_SPAN

    def next_in_flight(self) -> int:
        """The messages in flight of the key that is served next."""
        backlog = self._top()
        return backlog.outstanding - backlog.retrying if backlog else 0

    def _first(self, backlog: KeyBacklog) -> int | None:
        """Return the key's first waiting offset; None if it has none."""
        if self._unkeyed and not backlog.key:
            return self.ready.first()
        # The offsets before `at` have been removed.
        return backlog.offsets[backlog.at] if backlog.at < len(backlog.offsets) else None

    def _waiting(self, backlog: KeyBacklog) -> int:
        """Count the key's waiting messages, as far as they are listed."""
        return len(backlog.offsets) - backlog.at + (0 if backlog.key else self._unkeyed)

    def _offer(self, backlog: KeyBacklog) -> None:
        """Update the key's heap entry, or withdraw the entry if the key is not eligible."""
        if backlog.key and self._is_only_fair:  # The usual case, without calls.
            offsets = backlog.offsets
            at = backlog.at
            offset = offsets[at] if at < len(offsets) else None
        else:
            offset = self._first(backlog)
            if offset is not None and (self._room(backlog) <= 0 or self._is_behind(backlog, offset)):
                offset = None
        if offset is None:
            if backlog.entry != NOT_OFFERED:
                self._eligible -= 1
            backlog.entry = NOT_OFFERED
            return
        entry = offset
        if self._limits.is_fair:
            in_flight = backlog.outstanding - backlog.retrying
            entry |= (in_flight << _FIELD_BITS | backlog.turn) << _FIELD_BITS
        if entry != backlog.entry:
            if backlog.entry == NOT_OFFERED:
                self._eligible += 1
            backlog.entry = entry
            heappush(self._heap, entry)

    def _is_behind(self, backlog: KeyBacklog, first: int) -> bool:
        """Whether order per key blocks the key's first message."""
        return self._is_ordered and bool(
            (backlog.outstanding and backlog not in self._taking)
            or (self.postponed and self.postponed.first_missing(first) > first)
        )

    def _refresh(self) -> None:
        """Bring the entries of the changed keys up to date, and rebuild the heap if most of it is stale."""
        if self._changed:
            for backlog in self._changed:
                self._offer(backlog)
            self._changed = {}
        if len(self._heap) > 2 * len(self._keys) + _STALE_MIN:
            self._heap = [each.entry for each in self._keys.values() if each.entry != NOT_OFFERED]
            heapify(self._heap)

    def _top(self) -> KeyBacklog | None:
        """The key to serve next. Its entry is then the first of the heap."""
        if self._changed:
            self._refresh()
        heap = self._heap
        while heap:
            backlog = self._keys.get(self._key_of(heap[0] & _OFFSET_MASK))
            if backlog is not None and backlog.entry == heap[0]:
                return backlog
            heappop(heap)
        return None

    def head(self) -> MessageSpan | None:
        """Return the next message. It is only one, since the one after it may be another key's."""
        self._chosen = self._top()
        return self.ready.one(self._chosen.entry & _OFFSET_MASK) if self._chosen else None

    def take_head(self, stop: int) -> None:
        assert self._chosen is not None, "there is a head"
        assert self._chosen.entry & _OFFSET_MASK == stop - 1, "the head is one message"
        self.take(1, [])

    def take(self, count: int, taken: list[SpanFields]) -> int:
        offsets: list[int] = []
        if self._is_only_fair and self._limits.is_fair and not self._unkeyed:
            offsets = self._take_round(count)
        left = count - len(offsets)
        while left and (backlog := self._top()) is not None:
            heappop(self._heap)
            served = 1
            # The only eligible key is served in one step.
            if self._eligible == 1 and not self.postponed:
                served = min(left, self._room(backlog), self._waiting(backlog))
            if self._unkeyed and not backlog.key:
                served = min(served, self._unkeyed)
                self._take_unkeyed(served, taken)
            elif served == 1:
                offsets.append(backlog.offsets[backlog.at])
                backlog.skip(1)
            else:
                offsets += backlog.offsets[backlog.at : backlog.at + served]
                backlog.skip(served)
            left -= served
            backlog.outstanding += served
            self._clock += 2 * served
            shared_turn = (self._clock & self._turn_mask()) | 1
            may_share = served == 1 and backlog.turn < shared_turn
            backlog.turn = shared_turn if may_share else self._clock + 1
            if self.rates is not None:
                self.rates.spend(backlog.key, served)
            if self._is_ordered:
                self._taking[backlog] = None
            self._offer(backlog)
        self.ready.take_all(sorted(offsets), taken)
        return count - left

    def _turn_mask(self) -> int:
        """Return the mask that rounds the clock down to a turn. Up to half of the keys share a turn, each only once.

        For example, with 3,000 keys the mask clears the low 11 bits, so the clock 5,000 gives the odd turn
        4,096 + 1. The clock advances by 2 for each message, so 1,024 keys get that turn. -1 clears nothing.
        """
        keys = len(self._keys)
        return -1 if keys < _MANY_KEYS else -1 << (keys.bit_length() - 1)

    def _take_round(self, count: int) -> list[int]:
        """Serve one message of each key that has the fewest in flight, up to `count`, and return their offsets."""
        if self._top() is None:
            return []
        heap = self._heap
        known = self._keys
        key_of = self._key_of
        changed = self._changed
        fewest_in_flight = heap[0] >> _IN_FLIGHT_SHIFT
        round_end = (fewest_in_flight + 1) << _IN_FLIGHT_SHIFT
        clock = self._clock
        mask = self._turn_mask()
        offsets: list[int] = []
        while count and heap and heap[0] < round_end:
            entry = heappop(heap)
            offset = entry & _OFFSET_MASK
            backlog = known.get(key_of(offset))
            if backlog is not None and backlog.entry == entry:
                offsets.append(offset)
                backlog.skip(1)
                backlog.outstanding += 1
                clock += 2
                count -= 1
                shared_turn = (clock & mask) | 1
                backlog.turn = shared_turn if backlog.turn < shared_turn else clock + 1
                backlog.entry = NOT_OFFERED
                changed[backlog] = None
        self._clock = clock
        self._eligible -= len(offsets)
        return offsets

    def _take_unkeyed(self, count: int, taken: list[SpanFields]) -> None:
        """Move the first `count` messages from before the key column to `taken`."""
        self._unkeyed -= count
        for start, stop in _first_of(self.ready.ranges(0), count):
            self.ready.take(start, stop, taken)

    def finish_delivery(self) -> None:
        self._changed |= self._taking
        self._taking = {}
        self._chosen = None
        self._successors.forget()

    # --- Adding and removing messages ---------------------------------------------------------

    def _backlog(self, key: int) -> KeyBacklog:
        """Return the key's record, creating it if needed, and mark it as changed."""
        backlog = self._keys.get(key)
        if backlog is None:
            backlog = KeyBacklog(key, self._clock)
            self._keys[key] = backlog
        self._changed[backlog] = None
        return backlog

    def _counts(self, start: int, stop: int) -> Iterable[tuple[int, int]]:
        """Each key in [start, stop) with its number of messages, in the order of their first."""
        if stop - start == 1:
            return ((self._key_of(start), 1),)
        keyed = min(max(start, self._column.first), stop)
        counts = Counter({0: keyed - start} if start < keyed else {})
        counts.update(self._column.values(keyed, stop) if keyed < stop else ())
        return counts.items()

    def _indexed(self, start: int, stop: int) -> tuple[int, int, int]:
        """Return a range's start, the end of its part without recorded keys, and the end of its listed part."""
        if self.unindexed is not None:
            stop = max(min(stop, self.unindexed), start)
        return start, min(max(start, self._column.first), stop), stop

    def _list(self, start: int, stop: int) -> None:
        """Add messages to their keys' lists."""
        start, keyed, stop = self._indexed(start, stop)
        if start < keyed:
            self._unkeyed += keyed - start
            self._note_backlog(self._backlog(0))
        if keyed == stop:
            return
        keys = self._column.values(keyed, stop)
        first_key = keys[0]
        if keys.count(first_key) == len(keys):
            backlog = self._backlog(first_key)
            if not backlog.offsets or backlog.offsets[-1] < keyed:
                backlog.offsets.extend(range(keyed, stop))
                self._note_backlog(backlog)
                return
        known = self._keys
        changed = self._changed
        for offset, key in enumerate(keys, keyed):
            backlog = known.get(key) or self._backlog(key)
            offsets = backlog.offsets
            if backlog.at < len(offsets) and offsets[-1] < offset:
                offsets.append(offset)  # Its entry stays the same.
            else:
                backlog.insert(offset)
                changed[backlog] = None
            if len(offsets) >= _BACKLOG or not key:
                self._note_backlog(backlog)

    def _note_backlog(self, backlog: KeyBacklog) -> None:
        """Count a new key as served once it has collected `_BACKLOG` messages (rule 3)."""
        was_served = backlog.turn & 1
        if not was_served and self._waiting(backlog) >= _BACKLOG:
            backlog.turn = self._clock + 1
            self._changed[backlog] = None

    def _unlist(self, start: int, stop: int) -> None:
        """Remove messages from their keys' lists."""
        start, keyed, stop = self._indexed(start, stop)
        if start < keyed:
            self._unkeyed -= keyed - start
            self._forget_if_idle(self._backlog(0))
        if keyed >= stop:
            return
        for key, _ in self._counts(keyed, stop):
            backlog = self._backlog(key)
            backlog.remove(keyed, stop)
            self._forget_if_idle(backlog)

    def _forget_if_idle(self, backlog: KeyBacklog) -> None:
        """Drop the record of a changed key that has neither waiting nor outstanding messages."""
        if not (backlog.outstanding or self._waiting(backlog)):
            if backlog.entry != NOT_OFFERED:
                self._eligible -= 1
            del self._keys[backlog.key]
            del self._changed[backlog]

    def index_some(self, work: int) -> int:
        """List more of a backlog; returns the work done."""
        assert self.unindexed is not None, "there is a backlog to list"
        most = work * _INDEXED_PER_WORK
        first = self.unindexed
        ranges = _first_of(islice(self._ranges(first, _OFFSET_MASK), work), most)
        self.unindexed = max((stop for _, stop in ranges), default=None)
        for part in ranges:
            self._list(*part)
        return 1 + len(ranges) + sum([stop - start for start, stop in ranges]) // _INDEXED_PER_WORK

    def _ranges(self, start: int, stop: int) -> Iterator[tuple[int, int]]:
        """Return the ready and the postponed messages in [start, stop), ascending."""
        return merge(self.ready.ranges(start, stop), self.postponed.covered(start, stop))

    def publish(self, start: int, stop: int) -> None:
        self.ready.new.add(start, stop)
        self._list(start, stop)
        if len(self._changed) > _STALE_MIN:  # Or the next receive would do it all.
            self._refresh()

    def postpone(self, start: int, stop: int) -> None:
        if self._is_ordered:
            self.postponed.add(start, stop)
            self._list(start, stop)

    def wake(self, ranges: list[tuple[int, int]]) -> None:
        for start, stop in sorted(ranges):
            if not self._is_ordered:
                self.publish(start, stop)
                continue
            self.postponed.remove(start, stop)
            self.ready.new.add(start, stop)
            for key, _ in self._counts(start, stop):
                if key in self._keys:
                    self._changed[self._keys[key]] = None

    def revive(self, span: MessageSpan) -> None:
        self.ready.add(span)
        self._list(span.start, span.stop)

    def requeue(self, span: MessageSpan) -> None:
        self.revive(span)
        self.end(span.start, span.stop)

    def end(self, start: int, stop: int) -> None:
        self._end(self._counts(start, stop))

    def end_all(self, starts: list[int], stops: list[int]) -> None:
        """Record that the outstanding messages of many ranges are finished."""
        offsets = chain.from_iterable(map(range, starts, stops))
        self._end(Counter(map(self._key_of, offsets)).items())

    def _end(self, counts: Iterable[tuple[int, int]]) -> None:
        """Record that so many outstanding messages of each key are finished."""
        known = self._keys
        changed = self._changed
        for key, count in counts:
            backlog = known[key]
            backlog.outstanding -= count
            changed[backlog] = None
            if backlog.at == len(backlog.offsets):
                self._forget_if_idle(backlog)

    def count_outstanding(self, start: int, stop: int) -> None:
        """Record messages that are in flight or waiting for a retry without having been taken here."""
        for key, count in self._counts(start, stop):
            self._backlog(key).outstanding += count

    def count_retrying(self, start: int, stop: int, step: int) -> None:
        """Record that outstanding messages begin (1) or end (-1) waiting for a retry."""
        for key, count in self._counts(start, stop):
            self._backlog(key).retrying += step * count

    def adopt_unkeyed(self, *, outstanding: int, retrying: int) -> None:
        """Start a queue that has just become fair: its `ready` and outstanding messages all belong to key 0."""
        self._unkeyed = self.ready.messages
        backlog = self._backlog(0)
        backlog.outstanding = outstanding
        backlog.retrying = retrying
        self._note_backlog(backlog)
        self._forget_if_idle(backlog)

    def withdraw(self, start: int, stop: int) -> list[MessageSpan]:
        found = self.ready.withdraw(start, stop)
        postponed = self.postponed.take(start, stop)
        for low, high in [*map(BOUNDS, found), *postponed]:
            self._unlist(low, high)
        return found

    # --- Deliveries and queries ---------------------------------------------------------------

    def in_delivery_order(self, in_flight: list[MessageSpan]) -> list[MessageSpan]:
        """Interleave a fair queue's delivery: the first message of each key, then the second of each, and so on."""
        if not self._limits.is_fair:
            return in_flight
        offsets = chain.from_iterable(starmap(range, map(BOUNDS, in_flight)))
        keys = list(map(self._key_of, offsets))
        if len(set(keys)) in {1, len(keys)}:
            return in_flight
        seen: dict[int, int] = {}
        ranked: list[tuple[int, int, MessageSpan]] = []
        for span in in_flight:
            for offset in range(span.start, span.stop):
                key = keys[len(ranked)]
                rank = seen.get(key, 0) + 1
                seen[key] = rank
                ranked.append((rank, offset, span))
        found: list[MessageSpan] = []
        for _, offset, span in sorted(ranked):
            start, _, count, failures, history = span
            if found and found[-1].stop == offset and start < offset:
                found[-1] = MessageSpan(found[-1].start, offset + 1, count, failures, history)
            else:
                found.append(MessageSpan(offset, offset + 1, count, failures, history))
        return found

    def successors(self, in_flight: list[MessageSpan], requeued: list[MessageSpan]) -> list[tuple[int, int]]:
        return self._successors.of(in_flight, requeued) if self._is_ordered else []

    def oldest(self) -> int | None:
        return self.ready.first()

    def tried(self, start: int = 0, stop: int = OFFSETS_END) -> Iterable[MessageSpan]:
        return self.ready.waiting.tried(start, stop)

    def reached(self) -> str:
        """Return the name of the per-key limit that blocks the oldest ready message, or ""."""
        offset = self.oldest()
        if offset is None:
            return ""
        backlog = self._keys.get(self._key_of(offset))
        if backlog is None or self._room(backlog) > 0:
            return ""
        return DELIVERY_RATE_PER_KEY if self.has_room(offset) else MAX_IN_FLIGHT_PER_KEY

    def first_of_key(self, key: int) -> int | None:
        """The key's first listed message."""
        backlog = self._keys.get(key)
        return None if backlog is None else self._first(backlog)

    def has_outstanding(self, key: int) -> bool:
        backlog = self._keys.get(key)
        return backlog is not None and backlog.outstanding > 0

    def blocked(self, outstanding: Callable[[int, int], Iterable[tuple[int, int]]]) -> BlockedMessages | None:
        """Return the first ready message and the one that it waits for, as `PerKeyQueue.blocked` does."""
        offset = self.oldest()
        if offset is None:
            return None
        key = self._key_of(offset)
        backlog = self._keys.get(key)
        if backlog is None:
            return None
        first = self._first(backlog)
        if first is None or not self._is_behind(backlog, first):
            return None
        parts = outstanding(key, offset) if backlog.outstanding else ()
        runs = chain.from_iterable(starmap(self._column.runs, parts))
        before = [start for start, _, run_key in runs if run_key == key]
        return BlockedMessages(offset, min(before, default=first), self.messages)

    def largest(self, count: int) -> list[KeyStats]:
        """The keys with the most waiting messages."""
        found = []
        for each in nlargest(count, self._keys.values(), key=self._waiting):
            first = self._first(each)
            if first is not None:
                in_flight = each.outstanding - each.retrying
                found.append(KeyStats(each.key, self._waiting(each), in_flight, first))
        return found

    # --- Snapshots ----------------------------------------------------------------------------

    def encoded(self) -> list[Any]:
        turns = [each.turn for each in self._keys.values()]
        return [
            self.ready.encoded(),
            self.postponed.chunks(),
            self.unindexed,
            self._clock,
            array_chunks(array("Q", self._keys), 0),
            array_chunks(array("Q", turns), 0),
            None if self.rates is None else self.rates.encoded(),
        ]

    def restore(self, encoded: list[Any], outstanding: Iterable[MessageSpan]) -> Steps:
        """Load the result of `encoded`. Call `configure` first, and `count_retries` afterwards."""
        ready, postponed, self.unindexed, self._clock, keys, turns, rates = encoded
        yield from self.ready.restore(ready)
        yield from self.postponed.restore(*postponed)
        if self.rates is not None:
            yield from self.rates.restore(rates)
        for hashes in batches(read_numbers(keys)):
            self._keys |= {key: KeyBacklog(key, 0) for key in hashes}
            yield
        end = _OFFSET_MASK if self.unindexed is None else self.unindexed
        for parts in batches(self._ranges(0, end)):
            for start, keyed, stop in (self._indexed(*part) for part in parts):
                self._list(start, keyed)
                for low in range(keyed, stop, BATCH_ROWS):
                    self._list(low, min(low + BATCH_ROWS, stop))
                    if stop - keyed > _BACKLOG:
                        yield
            yield
        yield from self.count_all(outstanding)
        self._changed = {}
        for stored in batches(zip(self._keys.values(), read_numbers(turns), strict=True)):
            for backlog, turn in stored:
                backlog.turn = turn
                self._offer(backlog)
            yield

    def count_all(self, outstanding: Iterable[MessageSpan]) -> Steps:
        """Count the subscription's outstanding messages, in a queue that has none yet."""
        for spans in batches(outstanding):
            for span in spans:
                self.count_outstanding(span.start, span.stop)
            yield

    def count_retries(self, retries: Iterable[tuple[int, int]]) -> Steps:
        """Count the outstanding messages that wait for a retry. Call `count_all` first."""
        for parts in batches(retries):
            for start, stop in parts:
                self.count_retrying(start, stop, 1)
            yield


def _first_of(ranges: Iterable[tuple[int, int]], count: int) -> list[tuple[int, int]]:
    """The ranges of the first `count` members."""
    found = []
    for start, stop in ranges:
        found.append((start, min(stop, start + count)))
        count -= stop - start
        if count <= 0:
            break
    return found
