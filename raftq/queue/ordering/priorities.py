"""Priorities: higher levels first, and a share for the lower ones, so that nothing starves."""

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from itertools import chain
from typing import Any, Final

from raftq.queue.ordering.ready_queue import FifoQueue
from raftq.queue.ordering.traits import Column
from raftq.queue.spans import START, Span, SpanFields

TURN_OF_LOWER: Final = 10
"""While lower levels have messages, every tenth one that is handed out is theirs, in turns."""


class PriorityScheduler:
    """Which level is next. Integers only: replicas must agree."""

    __slots__ = ("higher", "turn")

    def __init__(self, higher: int = 0, turn: int = 0) -> None:
        self.higher = higher
        """Messages of the highest level since a lower one had its turn."""
        self.turn = turn
        """The lower level that had the last turn."""

    def choose(self, ready: Sequence[int]) -> tuple[int, int] | None:
        """The next level and its most messages. `ready` lists the non-empty levels, ascending."""
        if not ready:
            return None
        if len(ready) == 1:
            return ready[0], 1 << 62
        if self.higher < TURN_OF_LOWER - 1:
            return ready[-1], TURN_OF_LOWER - 1 - self.higher
        # The next level below the one that had the last turn, wrapping around.
        below = bisect_left(ready, self.turn, 0, len(ready) - 1)
        return ready[below - 1 if below else -2], 1

    def took(self, level: int, messages: int, ready: Sequence[int]) -> None:
        """Record a delivery from the chosen level; `ready` is what `choose` saw."""
        if level < ready[-1]:
            self.higher = 0
            self.turn = level
        elif level > ready[0]:
            self.higher += messages


class PriorityLevel(FifoQueue):
    """The messages of one level. Its new ones are those of the new range that the column says are of it: a
    million costs no more than one, however levels alternate.

    Invariant: `first` is the first new message, or `last`. So nothing is searched twice.
    """

    __slots__ = ("_level", "_level_of")

    def __init__(self, level: int, level_of: Column) -> None:
        super().__init__()
        self._level = level
        self._level_of = level_of

    def new(self, start: int, stop: int) -> list[Span]:
        return [
            Span(low, high, 0, 0, ())
            for low, high in self._level_of.where(self._level, start, stop)
        ]

    def count_new(self, start: int, stop: int) -> int:
        """How many messages `new` would give of that part of the new range."""
        return self._level_of.count(self._level, max(start, self.first), min(stop, self.last))

    def _advance(self) -> None:
        found = next(self._level_of.where(self._level, self.first, self.last), None)
        self.first = self.last if found is None else found[0]

    def publish(self, start: int, stop: int) -> None:
        """New messages of all levels."""
        super().publish(start, stop)
        self.messages -= stop - start - self.count_new(start, stop)
        self._advance()

    def head(self) -> Span | None:
        if self.waiting:
            return self.waiting.first()
        found = next(self._level_of.where(self._level, self.first, self.last), None)
        return None if found is None else Span(*found, 0, 0, ())

    def take_head(self, stop: int) -> None:
        super().take_head(stop)
        self._advance()

    def _take_new(self, count: int, taken: list[SpanFields]) -> None:
        self.first = self._level_of.take(self._level, self.first, self.last, count, taken)

    def withdraw(self, start: int, stop: int) -> list[Span]:
        found = super().withdraw(start, stop)
        self._advance()
        return found

    def skip(self, stop: int) -> None:
        """Its new messages before `stop` are gone."""
        if self.first < stop:
            self.messages -= self.count_new(self.first, stop)
            self.first = stop
            self._advance()

    def restore(self, encoded: list[Any], out: list[Span]) -> None:
        super().restore(encoded, out)
        self.messages -= self.last - self.first - self.count_new(self.first, self.last)


class PriorityQueue:
    """One line for each level. Within a level the order is that of arrival."""

    __slots__ = ("_chosen", "_level_of", "_lines", "_ready", "_shares")

    def __init__(self, level_of: Column, levels: int) -> None:
        self._level_of = level_of
        self._lines = [PriorityLevel(level, level_of) for level in range(levels)]
        self._shares = PriorityScheduler()
        self._ready: list[int] = []
        self._chosen = 0

    @property
    def messages(self) -> int:
        return sum([line.messages for line in self._lines])

    @property
    def encoding_cost(self) -> int:
        return sum([line.encoding_cost for line in self._lines])

    @property
    def can_give(self) -> int:
        return self.messages

    def publish(self, start: int, stop: int) -> None:
        for line in self._lines:
            line.publish(start, stop)

    def postpone(self, start: int, stop: int) -> None:
        """Nothing of it is here until it is woken."""

    def wake(self, ranges: list[tuple[int, int]]) -> None:
        for start, stop in ranges:
            self.revive(Span(start, stop, 0, 0, ()))

    def revive(self, span: Span) -> None:
        for start, stop, level in self._level_of.runs(span.start, span.stop):
            self._lines[level].revive(span._replace(start=start, stop=stop))

    come_back = revive

    def end(self, start: int, stop: int) -> None:
        """Nobody waits for it."""

    def head(self) -> Span | None:
        self._ready = self._ready_levels()
        chosen = self._shares.choose(self._ready)
        if chosen is None:
            return None
        self._chosen, most = chosen
        head = self._lines[self._chosen].head()
        assert head is not None, "a level with messages has a head"
        return head if head.stop - head.start <= most else head._replace(stop=head.start + most)

    def take_head(self, stop: int) -> None:
        line = self._lines[self._chosen]
        before = line.messages
        line.take_head(stop)
        self._shares.took(self._chosen, before - line.messages, self._ready)

    def _ready_levels(self) -> list[int]:
        return [level for level, line in enumerate(self._lines) if line.messages]

    def take(self, count: int, taken: list[SpanFields]) -> int:
        left, shares, ready = count, self._shares, self._ready_levels()
        while left and (chosen := shares.choose(ready)):
            level, most = chosen
            line = self._lines[level]
            took = line.take(min(most, left), taken)
            shares.took(level, took, ready)
            left -= took
            if not line.messages:
                ready.remove(level)
        return count - left

    def end_taking(self) -> None:
        """Deliveries do not matter here."""

    def withdraw(self, start: int, stop: int) -> list[Span]:
        lines, found = self._lines, []
        firsts = [line.first for line in lines if line.first < line.last]
        if firsts and start <= min(firsts):
            begin, end = max(firsts), min(stop, lines[0].last)
            if begin < end and sum([line.count_new(begin, end) for line in lines]) == end - begin:
                # Nothing from `begin` on was handed out, of any level: that is one span, not a million.
                found.append(Span(begin, end, 0, 0, ()))
                for line in lines:
                    found += line.new(line.first, begin)
                    line.skip(end)
        found += [span for line in lines for span in line.withdraw(start, stop)]
        found.sort(key=START)
        return found

    def arranged(self, held: list[Span]) -> list[Span]:
        return list(chain.from_iterable(reversed(self._level_of.grouped(held, len(self._lines)))))

    def followers(self, held: list[Span], given: list[Span]) -> list[tuple[int, int]]:
        """Nothing waits for anything."""
        del held, given
        return []

    def oldest(self) -> int | None:
        found = [line.oldest() for line in self._lines]
        return min((offset for offset in found if offset is not None), default=None)

    def tried(self) -> Iterable[Span]:
        return (span for line in self._lines for span in line.tried())

    def encoded(self) -> list[Any]:
        shares = (self._shares.higher, self._shares.turn)
        return [shares, *(line.encoded() for line in self._lines)]

    def restore(self, encoded: list[Any], out: list[Span]) -> None:
        shares, *lines = encoded
        self._shares = PriorityScheduler(*shares)
        for line, values in zip(self._lines, lines, strict=True):
            line.restore(values, out)
