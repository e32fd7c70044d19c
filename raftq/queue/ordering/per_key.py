"""The ready queue for ordering="key": no message overtakes an unfinished one with the same key.

New messages are scanned on demand, in offset order, into one FIFO per key. Messages without a key share a FIFO.
A FIFO is *blocked* while any message of its key is outstanding: in flight, or waiting for a retry. One delivery
may take several messages of a key, in order.

Rules:
1. A requeued message precedes all later ones of its key, so requeuing it also requeues those that its delivery
   holds (`successors`).
2. A message that is not yet due blocks the later ones in its FIFO.
3. Scanning stops while the FIFOs hold `WINDOW` messages. That bounds memory and the cost of a receive.
4. The heaps of FIFO heads are derived. An entry is valid only if its FIFO is unblocked and starts at that offset.
5. The most recently scanned messages may be *staged*: they count as being in their FIFOs, also in snapshots, but
   are kept as one range after all FIFOs. Those with unblocked keys are delivered straight from it.
6. Failed messages can far exceed the window. Beyond `LOOSE_MESSAGES` they are *stored* (`stored_fifos`), and
   loaded again just before their delivery. Beyond `LOOSE_KEYS`, outstanding messages are kept in an index.
"""

from bisect import bisect_right, insort
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from heapq import heapify, heappop, heappush, heapreplace
from itertools import chain, islice, starmap
from typing import Any, Final, NamedTuple

from raftq.queue.ordering.priorities import PriorityScheduler
from raftq.queue.ordering.ready_queue import OFFSETS_END
from raftq.queue.ordering.stored_fifos import StoredFifos
from raftq.queue.ordering.successors import Successors
from raftq.queue.ordering.traits import Traits
from raftq.queue.structures.chunks import Steps, batches
from raftq.queue.structures.ranges import RangeSet
from raftq.queue.structures.spans import BOUNDS, START, Span, SpanFields, cut

WINDOW: Final = 65_536
ENCODED_FIELDS: Final = 6
"""The length of `PerKeyQueue.encoded`."""
_LOOK_AHEAD: Final = 1_024
"""The number of new messages scanned at a time."""
LOOSE_MESSAGES = 2_048
"""The requeued or redriven messages that are kept as objects."""
LOOSE_KEYS = 20_480
"""The keys whose outstanding messages are counted in a dict."""
_LOOSE_MAX: Final = 2 * WINDOW
"""More than a scan can put into the FIFOs."""
_LOADED_TOGETHER: Final = 64
_PASSED_FIRST: Final = 32
"""The staged messages that are examined first, since an unblocked key is often near."""
_SEARCHED_PER_PROBE: Final = 8
"""Looking up one offset costs as much as reading the heads of this many FIFOs."""


class BlockedMessages(NamedTuple):
    """Ready messages that wait for others of their keys, or for room in the window."""

    offset: int
    """The first blocked message."""
    by: int
    """The offset that it waits for, which is outstanding or not yet due."""
    messages: int


class PerKeyQueue:
    """A subscription's per-key FIFOs, and the range not yet scanned into them."""

    __slots__ = (
        "_chosen",
        "_fifos",
        "_finished",
        "_heads",
        "_key_of",
        "_loose_tried",
        "_more_outstanding",
        "_outstanding",
        "_ready",
        "_ready_from",
        "_scheduled",
        "_scheduler",
        "_staged",
        "_staged_stop",
        "_stored",
        "_stored_starts",
        "_successors",
        "_taking",
        "_taking_ranges",
        "_traits",
        "first",
        "in_fifos",
        "last",
        "messages",
    )

    def __init__(
        self, traits: Traits, *, scheduled: RangeSet, finished: RangeSet, levels: int
    ) -> None:
        self._traits = traits
        self._scheduled = scheduled
        self._finished = finished
        assert traits.keys is not None, "per-key ordering needs the key column"
        self._key_of = traits.keys
        self._fifos: dict[int, list[Span]] = {}
        """By key: ascending and never empty. Stored spans are not included."""
        self._loose_tried = 0
        """The messages in `_fifos` that have been delivered before."""
        self._stored = StoredFifos(traits.keys, traits.levels, levels)
        self._stored_starts = self._stored.starts
        self._outstanding: Counter[int] = Counter()
        """By key, the number of outstanding messages. These FIFOs are blocked."""
        self._more_outstanding = traits.keys.new_index()
        """The outstanding messages that `_outstanding` does not count."""
        self._staged = self._staged_stop = 0
        self._heads: list[list[tuple[int, int]]] = [[] for _ in range(levels)]
        """By priority level, a heap of (first offset, key) of FIFOs."""
        self._scheduler = PriorityScheduler()
        self._taking: list[int] = []
        """The key of each message in the delivery that is being built."""
        self._taking_ranges: list[tuple[int, int]] = []
        self._successors = Successors(traits.keys)
        self._chosen = (0, 0)
        self._ready: list[int] = []
        self._ready_from = 0
        """No message in `_fifos` below this offset is due; derived."""
        self.first = 0
        self.last = 0
        """[first, last) has not been scanned."""
        self.in_fifos = 0
        self.messages = 0

    # --- Picking messages ---------------------------------------------------------------------

    @property
    def stored_bytes(self) -> int:
        return self._stored.rows.stored_bytes + 16 * self._loose

    @property
    def encoding_cost(self) -> int:
        return self.in_fifos

    @property
    def deliverable(self) -> int:
        """One for each unblocked key, plus the unscanned messages."""
        staged = self._staged_stop - self._staged
        if staged and self._is_blocked(self._key_of[self._staged]):
            keys = dict.fromkeys(self._key_of.values(self._staged, self._staged_stop))
            staged = sum([not self._is_blocked(key) for key in keys])
        heads, stored = self._heads, self._stored.heads
        fifos = sum([len(heads[at]) + stored[at].size for at in range(len(heads)) if self._top(at)])
        return fifos + staged + (self.last - self.first if self.in_fifos < WINDOW else 0)

    def head(self) -> Span | None:
        while True:
            self._ready = [level for level in range(len(self._heads)) if self._top(level)]
            chosen = self._scheduler.choose(self._ready)
            if chosen is not None:
                level, most = chosen
                self._chosen = (level, self._heads[level][0][1])
                span = self._fifos[self._chosen[1]][0]
                stop = self._ready_until(span, most)
                return span if stop == span.stop else span._replace(stop=stop)
            if self._staged < self._staged_stop:
                self._unstage(self._key_of.run_end(self._staged, self._staged_stop))
            elif not self._look_ahead():
                return None

    def _ready_until(self, head: Span, most: int) -> int:
        stop = min(head.stop, head.start + most)
        if stop - head.start > 1:
            for postponed, _ in self._scheduled.covered(head.start, stop):
                return postponed
        return stop

    def take_head(self, stop: int) -> None:
        level, key = self._chosen
        self._scheduler.took(level, self._take_from_fifo(level, key, stop), self._ready)

    def _take_from_fifo(self, level: int, key: int, stop: int) -> int:
        heappop(self._heads[level])
        start = self._cut_head(key, stop)
        self._taking += [key] * (stop - start)
        self._taking_ranges.append((start, stop))
        return stop - start

    def _cut_head(self, key: int, stop: int) -> int:
        """Remove the FIFO's head, which is not stored, up to `stop`. Returns its first offset."""
        fifo = self._fifos[key]
        start, end, delivery_count, _, _ = head = fifo[0]
        if stop < end:
            fifo[0] = head._replace(start=stop)
        elif len(fifo) > 1:
            del fifo[0]
        else:
            del self._fifos[key]
        if delivery_count:
            self._loose_tried -= stop - start
        self.in_fifos -= stop - start
        self.messages -= stop - start
        self._offer(key)
        return start

    def take(self, count: int, taken: list[SpanFields]) -> int:
        if self._traits.levels is not None:
            return 0  # A span that is cut short may continue at another priority.
        left = count
        while left:
            if top := self._top(0):
                span = self._fifos[top[1]][0]
                stop = self._ready_until(span, left)
                taken.append(span if stop == span.stop else span._replace(stop=stop))
                left -= self._take_from_fifo(0, top[1], stop)
            elif self._staged < self._staged_stop:
                left -= self._take_staged(left, taken)
            elif not self._look_ahead():
                break
        return count - left

    def _take_staged(self, count: int, taken: list[SpanFields]) -> int:
        """Take the unblocked ones among the next `count` staged messages. No FIFO has a deliverable head."""
        start, stop = self._staged, min(self._staged + count, self._staged_stop)
        keys, before = self._key_of.values(start, stop), len(self._taking)
        blocked = self._blocked_among(keys)
        if not blocked:
            taken.append((start, stop, 0, 0, ()))
            self._taking += keys
            self._taking_ranges.append((start, stop))
        elif blocked.issuperset(keys):
            self._pass_blocked()
            return 0
        else:
            if keys[-1] in blocked:
                stop = self._key_of.run_end(stop - 1, self._staged_stop)
            for low, high, key in self._key_of.runs(start, stop):
                if key in blocked:
                    self._fifos.setdefault(key, []).append(Span(low, high, 0, 0, ()))
                else:
                    taken.append((low, high, 0, 0, ()))
                    self._taking += [key] * (high - low)
                    self._taking_ranges.append((low, high))
        self._staged = stop
        count = len(self._taking) - before
        self.in_fifos -= count
        self.messages -= count
        return count

    def _pass_blocked(self) -> None:
        """Move the staged messages before the first unblocked one into their FIFOs."""
        size = _PASSED_FIRST
        while self._staged < self._staged_stop:
            stop = self._key_of.run_end(
                min(self._staged + size, self._staged_stop) - 1, self._staged_stop
            )
            keys = self._key_of.values(self._staged, stop)
            blocked = self._blocked_among(keys)
            if not blocked.issuperset(keys):
                self._unstage(self._staged + [key in blocked for key in keys].index(False))
                return
            self._unstage(stop)
            size *= 32

    def finish_delivery(self) -> None:
        self._note_outstanding(
            self._taking, chain.from_iterable(starmap(range, self._taking_ranges))
        )
        if self._stored_starts.size:
            for key in dict.fromkeys(self._taking):
                self._stored.block(key)
        self._taking.clear()
        self._taking_ranges.clear()
        self._successors.forget()

    def _note_outstanding(self, keys: list[int], offsets: Iterable[int]) -> None:
        if len(self._outstanding) < LOOSE_KEYS:
            self._outstanding.update(keys)
        else:
            for key, offset in zip(keys, offsets, strict=True):
                self._more_outstanding.add(key, offset)

    def _is_outstanding(self, key: int) -> bool:
        return key in self._outstanding or self._more_outstanding.first(key) is not None

    def _is_blocked(self, key: int) -> bool:
        """Whether a staged message of this key has to wait for others."""
        return (
            key in self._fifos
            or self._is_outstanding(key)
            or self._stored_starts.first(key) is not None
        )

    def _blocked_among(self, keys: list[int]) -> set[int]:
        if self._stored_starts.size or self._more_outstanding.size:
            return set(filter(self._is_blocked, dict.fromkeys(keys)))
        outstanding, fifos = self._outstanding.keys(), self._fifos.keys()
        if outstanding.isdisjoint(keys) and fifos.isdisjoint(keys):
            return set()
        return (outstanding & keys) | (fifos & keys)

    def _first_of(self, key: int) -> int | None:
        """The first offset in the key's FIFO."""
        fifo = self._fifos.get(key)
        stored = self._stored_starts.first(key) if self._stored_starts.size else None
        return fifo[0].start if fifo and (stored is None or fifo[0].start < stored) else stored

    def _top(self, level: int) -> tuple[int, int] | None:
        """The first valid entry of the level's heap, which is then not stored. Invalid ones before it are dropped."""
        heads, is_large = (
            self._heads[level],
            self._stored_starts.size or self._more_outstanding.size,
        )
        while heads:
            offset, key = heads[0]
            fifo = self._fifos.get(key)
            if (
                fifo
                and key not in self._outstanding
                and fifo[0].start == offset
                and (
                    not is_large
                    or (self._first_of(key) == offset and not self._is_outstanding(key))
                )
            ):
                break
            heappop(heads)
        if is_large:
            stored = self._stored.heads[level].first(0)
            if stored is not None and (not heads or stored < heads[0][0]):
                self._load(stored)
        return heads[0] if heads else None

    def _load(self, start: int) -> None:
        """Turn the stored span at `start` into an object, and those after it while there is room."""
        has_room = self._loose_tried < 2 * LOOSE_MESSAGES and self._loose < _LOOSE_MAX
        most = _LOADED_TOGETHER if has_room else 1
        for key, span, is_head in self._stored.take(start, most, self._is_outstanding):
            self._add_loose(key, span)
            if is_head:
                levels = self._traits.levels
                heappush(self._heads[levels[span.start] if levels else 0], (span.start, key))

    @property
    def _loose(self) -> int:
        """The messages in the FIFOs that are not stored."""
        return self.in_fifos - self._stored.rows.messages

    def _offer(self, key: int) -> None:
        """Update the heads after a FIFO got a new head or was unblocked."""
        if key in self._outstanding:
            return
        fifo = self._fifos.get(key)
        offset = loose = fifo[0].start if fifo else None
        if self._stored_starts.size:
            offset = self._first_of(key)
        if offset is None or self._scheduled.first_missing(offset) != offset:
            return
        if self._more_outstanding.size and self._is_outstanding(key):
            return
        if offset == loose:
            levels = self._traits.levels
            heappush(self._heads[levels[offset] if levels else 0], (offset, key))
        else:
            self._stored.heads_at(offset).add(0, offset)

    def _look_ahead(self) -> bool:
        """Scan more new messages; False if there are none or the window is full."""
        if self.first >= self.last or self.in_fifos >= WINDOW:
            return False
        start = self._key_of.skip_folded(self.first, self.last, _LOOK_AHEAD)
        stop = min(self.last, start + _LOOK_AHEAD)
        has_gaps = self._finished.overlaps(start, stop) or self._scheduled.overlaps(start, stop)
        if has_gaps or self._traits.levels is not None:
            for low, high in self._finished.missing(start, stop):
                self._enqueue_new(low, high)
        else:
            self._staged, self._staged_stop = start, stop
            self.in_fifos += stop - start
        self.first = stop
        return True

    def _unstage(self, stop: int) -> None:
        """Move the staged messages below `stop`, where a run of one key ends, into their FIFOs."""
        start, self._staged = self._staged, stop
        self.in_fifos -= stop - start
        self._enqueue_new(start, stop)

    def _unstage_if_reached(self, stop: int) -> None:
        """Prepare for a change to messages below `stop`."""
        if self._staged < min(stop, self._staged_stop):
            self._unstage(self._staged_stop)

    def _keys(self, start: int, stop: int) -> list[tuple[int, int, int]]:
        return list(self._key_of.runs(start, stop)) if start < stop else []

    def _enqueue_new(self, start: int, stop: int) -> None:
        """Add scanned messages, which follow all others of their keys."""
        fifos = self._fifos
        for key, span in self._key_of.new_spans(start, stop):
            if key in fifos:
                fifos[key].append(span)
            else:
                fifos[key] = [span]
                if not self._stored_starts.size or self._stored_starts.first(key) is None:
                    self._offer(key)
        self.in_fifos += max(stop - start, 0)

    def _add_loose(self, key: int, span: Span) -> None:
        insort(self._fifos.setdefault(key, []), span)
        self._ready_from = min(self._ready_from, span.start)
        if span.delivery_count:
            self._loose_tried += span.stop - span.start

    def _insert(self, key: int, span: Span, most_new: int) -> None:
        """Add a span, as an object if there is room. One that was never delivered has room below `most_new`."""
        if self._loose_tried < LOOSE_MESSAGES if span.delivery_count else self._loose < most_new:
            self._add_loose(key, span)
        else:
            self._stored.add(key, span)

    def _enqueue(self, span: Span) -> None:
        """Add messages anywhere in their FIFOs. The scan will find the unscanned part, which was never delivered."""
        past = span[2:]
        for start, stop, key in self._keys(span.start, min(span.stop, self.first)):
            first = self._first_of(key)
            if first is not None and start < first and self._stored_starts.size:
                self._stored.block(key)
            self._insert(key, tuple.__new__(Span, (start, stop, *past)), LOOSE_MESSAGES)
            self.in_fifos += stop - start
            if first is None or start < first:
                self._offer(key)
        self._stored.flush()

    # --- Adding and removing messages ---------------------------------------------------------

    def publish(self, start: int, stop: int) -> None:
        self.postpone(start, stop)
        self.messages += stop - start

    def postpone(self, start: int, stop: int) -> None:
        if start < self.last:
            self._unstage_if_reached(stop)
            self._enqueue(Span(start, stop, 0, 0, ()))
            return
        if self.first == self.last:
            self.first = start
        self.last = stop

    def wake(self, ranges: list[tuple[int, int]]) -> None:
        for start, stop in ranges:
            self.messages += stop - start
            self._ready_from = min(self._ready_from, start)
            for low, high, key in self._keys(start, min(stop, self.first)):
                first = self._first_of(key)
                if first is not None and low <= first < high:
                    self._offer(key)

    def revive(self, span: Span) -> None:
        self._unstage_if_reached(span.stop)
        self.messages += span.stop - span.start
        self._enqueue(span)

    def requeue(self, span: Span) -> None:
        self.revive(span)
        self.end(span.start, span.stop)

    def end(self, start: int, stop: int) -> None:
        if self._stored_starts.size or self._more_outstanding.size:
            self._end_large(start, stop)
            return
        outstanding, fifos = self._outstanding, self._fifos
        pop = outstanding.pop
        for key in self._key_of.values(start, stop):
            count = pop(key)
            if count > 1:
                outstanding[key] = count - 1
            elif key in fifos:
                self._offer(key)

    def _end_large(self, start: int, stop: int) -> None:
        outstanding, more = self._outstanding, self._more_outstanding
        keys = self._key_of.values(start, stop)
        for offset, key in enumerate(keys, start):
            if (
                not (more.size and more.discard(key, offset))
                and (count := outstanding.pop(key)) > 1
            ):
                outstanding[key] = count - 1
        for key in dict.fromkeys(keys):
            self._offer(key)

    def withdraw(self, start: int, stop: int) -> list[Span]:
        self._unstage_if_reached(stop)
        found = self._stored.cut(start, stop) if self._stored_starts.size else []
        changed = {self._key_of[span.start] for span in found}
        # No queued message is below the first offset of the key column.
        remembered = self._keys(max(start, self._key_of.first), min(stop, self.first))
        for key in dict.fromkeys(key for *_, key in remembered):
            fifo = self._fifos.get(key)
            if gone := cut(fifo, start, stop) if fifo else []:
                found += gone
                self._loose_tried -= sum([s.stop - s.start for s in gone if s.delivery_count])
                if not fifo:
                    del self._fifos[key]
            if gone or key in changed:
                self._offer(key)
        self.in_fifos -= sum([span.stop - span.start for span in found])
        for low, high in self._finished.missing(max(start, self.first), min(stop, self.last)):
            found.append(Span(low, high, 0, 0, ()))
        ready = [
            span._replace(start=low, stop=high)
            for span in found
            for low, high in self._scheduled.missing(span.start, span.stop)
        ]
        self.messages -= sum([span.stop - span.start for span in ready])
        return sorted(ready)

    # --- Deliveries ---------------------------------------------------------------------------

    def in_delivery_order(self, held: list[Span]) -> list[Span]:
        """Higher priorities first, but in offset order within each key."""
        levels = self._traits.levels
        if levels is None:
            return held
        pieces: dict[int, list[Span]] = {}
        for span in held:
            for start, stop, key in self._keys(span.start, span.stop):
                for low, high, _ in levels.runs(start, stop):
                    pieces.setdefault(key, []).append(span._replace(start=low, stop=high))
        heads = [(-levels[each[0].start], each[0].start, key) for key, each in pieces.items()]
        heapify(heads)
        found: list[Span] = []
        while heads:
            _, _, key = heads[0]
            found.append(pieces[key].pop(0))
            if pieces[key]:
                start = pieces[key][0].start
                heapreplace(heads, (-levels[start], start, key))
            else:
                heappop(heads)
        return found

    def successors(self, held: list[Span], given: list[Span]) -> list[tuple[int, int]]:
        return self._successors.of(held, given)

    def oldest(self) -> int | None:
        ready = [first[0]] if (first := self._first_ready()) else []
        new = next(self._finished.missing(self.first, self.last), None)
        return min(ready + ([] if new is None else [new[0]]), default=None)

    def _first_ready(self) -> tuple[int, int] | None:
        """The offset and key of the first ready message in the FIFOs."""
        is_staged = self._staged < self._staged_stop
        end = self._staged if is_staged else self.first
        self._ready_from = loose = self._first_loose(end)
        found = [loose] if is_staged or loose < end else []
        stored = self._stored.first_due(self._scheduled) if self._stored_starts.size else None
        offset = min(found if stored is None else [*found, stored], default=None)
        return None if offset is None else (offset, self._key_of[offset])

    def _first_loose(self, end: int) -> int:
        """The first due message in `_fifos`, or `end`.

        It is usually near the last one found. Only if it is not are all FIFOs searched.
        """
        scheduled, fifos = self._scheduled, self._fifos
        at = max(self._ready_from, self._key_of.first)
        for _ in range((self._loose if scheduled else len(fifos)) // _SEARCHED_PER_PROBE):
            at = scheduled.first_missing(self._finished.first_missing(at))
            if at >= end:
                return end
            fifo = fifos.get(self._key_of[at], ())
            if (spans := bisect_right(fifo, at, key=START)) and at < fifo[spans - 1].stop:
                return at
            at += 1
        if not scheduled:
            return min([end, *[fifo[0].start for fifo in fifos.values()]])
        for fifo in fifos.values():
            for span in fifo:
                if (due := scheduled.first_missing(span.start)) < span.stop:
                    end = min(end, due)
                    break
        return end

    def blocked(
        self, outstanding: Callable[[int, int], Iterable[tuple[int, int]]]
    ) -> BlockedMessages | None:
        """The first ready message and what it waits for. Call it only if nothing is deliverable.

        `outstanding(key, offset)` has at least the outstanding ranges of the key that precede the offset.
        """
        first = self._first_ready()
        if first is None:
            # The window may be full of postponed messages.
            heads = [fifo[0].start for fifo in self._fifos.values()]
            heads += [span.start for span in islice(self._stored.overlapping(0, OFFSETS_END), 1)]
            return BlockedMessages(self.first, min(heads), self.messages) if heads else None
        offset, key = first
        before = [
            start
            for part in outstanding(key, offset)
            for start, _, of in self._keys(*part)
            if of == key
        ]
        # With nothing outstanding, it waits for a message that is not yet due.
        by = min(before) if before else self._first_of(key)
        assert by is not None, "a blocked message waits for another"
        return BlockedMessages(offset, by, self.messages)

    # --- Snapshots ----------------------------------------------------------------------------

    def tried(self, start: int = 0, stop: int = OFFSETS_END) -> Iterable[Span]:
        fifos: Iterable[list[Span]] = self._fifos.values()
        low, high = max(start, self._key_of.first), min(stop, self.first)
        if high - low < len(self._fifos):
            keys = dict.fromkeys(self._key_of.values(low, high) if low < high else ())
            fifos = [self._fifos[key] for key in keys if key in self._fifos]
        spans = chain(chain.from_iterable(fifos), self._stored.overlapping(start, stop))
        return (s for s in spans if s.delivery_count and s.start < stop and start < s.stop)

    def spans(self) -> Iterable[Span]:
        """All its messages, due or not, in any order."""
        new = [(self._staged, self._staged_stop), *self._finished.missing(self.first, self.last)]
        return chain(
            chain.from_iterable(self._fifos.values()),
            self._stored.overlapping(0, OFFSETS_END),
            [Span(start, stop, 0, 0, ()) for start, stop in new if start < stop],
        )

    def begin_at(self, offset: int, outstanding: Iterable[Span]) -> Steps:
        """Make a new queue one that has scanned all messages below `offset`, and has none of them."""
        return self.restore([offset, offset, *self.encoded()[2:5], []], outstanding)

    def encoded(self) -> list[Any]:
        spans = list(chain.from_iterable(self._fifos.values()))
        staged = self._keys(self._staged, self._staged_stop)
        spans += [Span(start, stop, 0, 0, ()) for start, stop, _ in staged]
        return [
            self.first,
            self.last,
            self.messages,
            self._scheduler.higher,
            self._scheduler.turn,
            self._stored.encoded(spans),
        ]

    def restore(self, encoded: list[Any], outstanding: Iterable[Span]) -> Steps:
        return self._restore(encoded, outstanding, self._offer_if_first)

    def _offer_if_first(self, key: int, start: int) -> None:
        if self._first_of(key) == start:
            self._offer(key)

    def _restore(
        self, encoded: list[Any], outstanding: Iterable[Span], added: Callable[[int, int], None]
    ) -> Steps:
        """Calls `added(key, start)` for each span, in offset order."""
        self.first, self.last, self.messages, higher, turn, spans = encoded
        self._scheduler = PriorityScheduler(higher, turn)
        for offsets in batches(chain.from_iterable(starmap(range, map(BOUNDS, outstanding)))):
            self._note_outstanding(list(map(self._key_of.__getitem__, offsets)), offsets)
            yield

        def restored(key: int, start: int, stop: int) -> None:
            self.in_fifos += stop - start
            added(key, start)

        yield from self._stored.restore(spans, partial(self._insert, most_new=_LOOSE_MAX), restored)
