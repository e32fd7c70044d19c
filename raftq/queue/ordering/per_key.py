"""Strict order for each key: a message is handed out when all before it, of its key, have ended.

Theory of operation. New messages are looked at from the lowest offset on, as far as somebody wants
some, and put into the *lane* of their key. A lane whose messages are out (handed out, or waiting after
a failure) is closed to all but the delivery that has them: one delivery may carry a run of messages of
a key, in order. When nothing of it is out any more, the lane is open again. Messages without a key are
in one lane.

Rules:

1. What comes back stands before all that is behind it: who gives back a message also gives back what
   its delivery holds of the same key behind it (`followers`).
2. A postponed message makes what is behind it in its lane wait.
3. At most `WINDOW` messages stand in lanes: if so many are blocked, nothing behind them is looked at.
   That bounds memory and the cost of a receive.
4. Heaps of heads are derived. An entry counts only if its lane is open and begins there.
5. Messages that were looked at last may be *staged*: they count as standing in their lanes, also in
   snapshots, but are kept as one range behind all lanes. Those whose keys are free are delivered
   straight from it.
"""

from bisect import insort
from collections import Counter
from collections.abc import Iterable, Iterator
from heapq import heapify, heappop, heappush, heapreplace
from typing import Any, Final, NamedTuple

from raftq.queue.ordering.priorities import PriorityScheduler
from raftq.queue.ordering.traits import Traits
from raftq.queue.ranges import RangeSet
from raftq.queue.spans import Span, SpanFields, cut, read_spans

WINDOW: Final = 65_536
_LOOK_AHEAD: Final = 1_024
"""New messages are put into their lanes so many at a time."""


class Blocked(NamedTuple):
    """Ready messages that wait for others of their keys, or for room in the window."""

    offset: int
    """The first of them."""
    by: int
    """What that one waits for: handed out, or waiting for its own time."""
    messages: int


class PerKeyQueue:
    """The lanes of one subscription, and what has not been put into them yet."""

    __slots__ = (
        "_chosen",
        "_finished",
        "_heads",
        "_key_of",
        "_lanes",
        "_out",
        "_ready",
        "_scheduled",
        "_shares",
        "_staged",
        "_staged_stop",
        "_taking",
        "_traits",
        "first",
        "in_lanes",
        "last",
        "messages",
    )

    def __init__(
        self, traits: Traits, *, scheduled: RangeSet, finished: RangeSet, levels: int
    ) -> None:
        self._traits = traits
        self._scheduled = scheduled
        self._finished = finished
        assert traits.keys is not None, "lanes go by keys"
        self._key_of = traits.keys
        self._lanes: dict[int, list[Span]] = {}
        """By key: ascending and never empty."""
        self._out: Counter[int] = Counter()
        """By key: messages that are delivered, or wait after a failure. These lanes are closed."""
        self._staged = self._staged_stop = 0
        self._heads: list[list[tuple[int, int]]] = [[] for _ in range(levels)]
        """By level: (first offset, key) of lanes."""
        self._shares = PriorityScheduler()
        self._taking: list[int] = []
        """The key of each message in the delivery that is being built."""
        self._chosen = (0, 0)
        self._ready: list[int] = []
        self.first = 0
        self.last = 0
        """[first, last) has not been looked at."""
        self.in_lanes = 0
        self.messages = 0

    # --- Who is next --------------------------------------------------------------------------

    @property
    def encoding_cost(self) -> int:
        return self.in_lanes

    @property
    def can_give(self) -> int:
        """One of each open lane, and what has not been looked at."""
        staged = self._staged_stop - self._staged
        if staged and self._is_blocked(self._key_of[self._staged]):
            keys = dict.fromkeys(self._key_of.values(self._staged, self._staged_stop))
            staged = sum([not self._is_blocked(key) for key in keys])
        lanes = sum([len(heads) for heads in self._heads if self._top(heads)])
        return lanes + staged + (self.last - self.first if self.in_lanes < WINDOW else 0)

    def head(self) -> Span | None:
        while True:
            self._ready = [level for level, heads in enumerate(self._heads) if self._top(heads)]
            chosen = self._shares.choose(self._ready)
            if chosen is not None:
                level, most = chosen
                self._chosen = (level, self._heads[level][0][1])
                span = self._lanes[self._chosen[1]][0]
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
        self._shares.took(level, self._take_from_lane(level, key, stop), self._ready)

    def _take_from_lane(self, level: int, key: int, stop: int) -> int:
        lane = self._lanes[key]
        heappop(self._heads[level])
        head = lane[0]
        if stop == head.stop:
            del lane[0]
        else:
            lane[0] = head._replace(start=stop)
        count = stop - head.start
        self._taking += [key] * count
        self.in_lanes -= count
        self.messages -= count
        self._offer(key, lane)
        return count

    def take(self, count: int, taken: list[SpanFields]) -> int:
        if self._traits.levels is not None:
            return 0  # A span that is cut short may continue at another priority.
        left, heads = count, self._heads[0]
        while left:
            if top := self._top(heads):
                span = self._lanes[top[1]][0]
                stop = self._ready_until(span, left)
                taken.append(span if stop == span.stop else span._replace(stop=stop))
                left -= self._take_from_lane(0, top[1], stop)
            elif self._staged < self._staged_stop:
                left -= self._take_staged(left, taken)
            elif not self._look_ahead():
                break
        return count - left

    def _take_staged(self, count: int, taken: list[SpanFields]) -> int:
        """Take the free ones among the next `count` staged messages. No lane has anything to give."""
        start, stop = self._staged, min(self._staged + count, self._staged_stop)
        keys, before = self._key_of.values(start, stop), len(self._taking)
        if self._out.keys().isdisjoint(keys) and self._lanes.keys().isdisjoint(keys):
            taken.append((start, stop, 0, 0, ()))
            self._taking += keys
        else:
            if self._is_blocked(keys[-1]):
                stop = self._key_of.run_end(stop - 1, self._staged_stop)
            for low, high, key in self._key_of.runs(start, stop):
                if self._is_blocked(key):
                    self._lanes.setdefault(key, []).append(Span(low, high, 0, 0, ()))
                else:
                    taken.append((low, high, 0, 0, ()))
                    self._taking += [key] * (high - low)
        self._staged = stop
        count = len(self._taking) - before
        self.in_lanes -= count
        self.messages -= count
        return count

    def end_taking(self) -> None:
        self._out.update(self._taking)
        self._taking.clear()

    def _is_blocked(self, key: int) -> bool:
        """Whether a staged message of this key has to wait for others."""
        return key in self._out or key in self._lanes

    def _top(self, heads: list[tuple[int, int]]) -> tuple[int, int] | None:
        """The first entry that counts; those before it are dropped."""
        while heads:
            offset, key = heads[0]
            lane = self._lanes.get(key)
            if lane and key not in self._out and lane[0].start == offset:
                return heads[0]
            heappop(heads)
        return None

    def _offer(self, key: int, lane: list[Span]) -> None:
        """The lane may have a new head, or be open again."""
        if not lane:
            del self._lanes[key]
        elif key not in self._out:
            offset = lane[0].start
            if self._scheduled.first_missing(offset) == offset:
                levels = self._traits.levels
                heappush(self._heads[levels[offset] if levels else 0], (offset, key))

    def _look_ahead(self) -> bool:
        """Puts some new messages into their lanes; gives whether there were any, and room for them."""
        if self.first >= self.last or self.in_lanes >= WINDOW:
            return False
        start, stop = self.first, min(self.last, self.first + _LOOK_AHEAD)
        has_gaps = self._finished.overlaps(start, stop) or self._scheduled.overlaps(start, stop)
        if has_gaps or self._traits.levels is not None:
            for low, high in self._finished.missing(start, stop):
                self._stand_new(low, high)
        else:
            self._staged, self._staged_stop = start, stop
            self.in_lanes += stop - start
        self.first = stop
        return True

    def _unstage(self, stop: int) -> None:
        """Move the staged messages below `stop`, where a run of one key ends, into their lanes."""
        start, self._staged = self._staged, stop
        self.in_lanes -= stop - start
        self._stand_new(start, stop)

    def _unstage_if_reached(self, stop: int) -> None:
        """Prepare for a change to messages below `stop`."""
        if self._staged < min(stop, self._staged_stop):
            self._unstage(self._staged_stop)

    def _keys(self, start: int, stop: int) -> list[tuple[int, int, int]]:
        return list(self._key_of.runs(start, stop)) if start < stop else []

    def _stand_new(self, start: int, stop: int) -> None:
        for low, high, key in self._keys(start, stop):
            self._stand(key, Span(low, high, 0, 0, ()))

    def _stand(self, key: int, span: Span) -> None:
        lane = self._lanes.setdefault(key, [])
        insort(lane, span)
        self.in_lanes += span.stop - span.start
        if lane[0] is span:
            self._offer(key, lane)

    # --- Messages come and go -----------------------------------------------------------------

    def publish(self, start: int, stop: int) -> None:
        self.postpone(start, stop)
        self.messages += stop - start

    def postpone(self, start: int, stop: int) -> None:
        if start < self.last:
            self._unstage_if_reached(stop)
            self._stand_new(start, min(stop, self.first))
            return
        if self.first == self.last:
            self.first = start
        self.last = stop

    def wake(self, ranges: list[tuple[int, int]]) -> None:
        for start, stop in ranges:
            self.messages += stop - start
            for low, high, key in self._keys(start, min(stop, self.first)):
                lane = self._lanes.get(key)
                if lane and low <= lane[0].start < high:
                    self._offer(key, lane)

    def revive(self, span: Span) -> None:
        self._unstage_if_reached(span.stop)
        self.messages += span.stop - span.start
        # What has not been looked at yet is found there: nobody has had it.
        for start, stop, key in self._keys(span.start, min(span.stop, self.first)):
            self._stand(key, span._replace(start=start, stop=stop))

    def come_back(self, span: Span) -> None:
        self.revive(span)
        self.end(span.start, span.stop)

    def end(self, start: int, stop: int) -> None:
        out, lanes = self._out, self._lanes
        pop = out.pop
        for key in self._key_of.values(start, stop):
            count = pop(key)
            if count > 1:
                out[key] = count - 1
            elif key in lanes:
                self._offer(key, lanes[key])

    def withdraw(self, start: int, stop: int) -> list[Span]:
        found: list[Span] = []
        self._unstage_if_reached(stop)
        # Nothing that is here lies below what the partition remembers.
        remembered = self._keys(max(start, self._key_of.first), min(stop, self.first))
        for key in dict.fromkeys(key for *_, key in remembered):
            lane = self._lanes.get(key)
            gone = cut(lane, start, stop) if lane else []
            if lane is not None and gone:
                found += gone
                self._offer(key, lane)
        self.in_lanes -= sum([span.stop - span.start for span in found])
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

    def arranged(self, held: list[Span]) -> list[Span]:
        """What is urgent first, but never before what its key has before it."""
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

    def followers(self, held: list[Span], given: list[Span]) -> list[tuple[int, int]]:
        first: dict[int, int] = {}
        for span in given:
            for start, _, key in self._keys(span.start, span.stop):
                first[key] = min(start, first.get(key, start))
        return [
            (start, stop)
            for span in held
            for start, stop, key in self._keys(span.start, span.stop)
            if first.get(key, stop) < start
        ]

    def oldest(self) -> int | None:
        ready = [start for start, _, _ in self._ready_in_lanes()]
        new = next(self._finished.missing(self.first, self.last), None)
        return min(ready + ([] if new is None else [new[0]]), default=None)

    def _ready_in_lanes(self) -> Iterator[tuple[int, int, int]]:
        """(start, stop, key)"""
        for key, lane in self._lanes.items():
            for span in lane:
                for start, stop in self._scheduled.missing(span.start, span.stop):
                    yield start, stop, key
        yield from self._keys(self._staged, self._staged_stop)

    def blocked(self, out: Iterable[Span]) -> Blocked | None:
        """The first of the ready messages in lanes, and what it waits for, if nothing can be given."""
        first = min(self._ready_in_lanes(), default=None)
        if first is None:
            # The window may be full of postponed messages.
            heads = [lane[0].start for lane in self._lanes.values()]
            return Blocked(self.first, min(heads), self.messages) if heads else None
        offset, _, key = first
        before = [
            start for span in out for start, _, of in self._keys(span.start, span.stop) if of == key
        ]
        # Nothing is out: then it stands behind a postponed one.
        by = min(before) if before else self._lanes[key][0].start
        return Blocked(offset, by, self.messages)

    # --- Snapshots ----------------------------------------------------------------------------

    def tried(self) -> Iterable[Span]:
        return (s for lane in self._lanes.values() for s in lane if s.delivery_count)

    def encoded(self) -> list[Any]:
        spans = sorted(span for lane in self._lanes.values() for span in lane)
        staged = self._keys(self._staged, self._staged_stop)
        spans += [Span(start, stop, 0, 0, ()) for start, stop, _ in staged]
        return [self.first, self.last, self.messages, self._shares.higher, self._shares.turn, spans]

    def restore(self, encoded: list[Any], out: list[Span]) -> None:
        self.first, self.last, messages, higher, turn, spans = encoded
        self._shares = PriorityScheduler(higher, turn)
        for span in out:
            self._out.update(self._key_of.values(span.start, span.stop))
        for span in read_spans(spans):
            self.revive(span)
        self.messages = messages
