"""The ready queue with priorities: higher levels first, with a share for lower ones so that none starves."""

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from itertools import chain, starmap
from operator import sub
from typing import Any, Final

from raftq.queue.ordering.ready_queue import OFFSETS_END, FifoQueue
from raftq.queue.ordering.traits import Column, Traits
from raftq.queue.structures.chunks import Steps
from raftq.queue.structures.message_bytes import MessageBytes
from raftq.queue.structures.spans import START, Span, SpanFields

LOWER_EVERY: Final = 10
"""While lower levels have messages, they get every tenth one delivered, in rotation."""
_ANY_NUMBER: Final = 1 << 62


class PriorityScheduler:
    """Picks the next priority level. It uses only integers, because replicas must agree."""

    __slots__ = ("higher", "turn")

    def __init__(self, higher: int = 0, turn: int = 0) -> None:
        self.higher = higher
        """Messages delivered from the highest level since a lower level was served."""
        self.turn = turn
        """The lower level that was served last."""

    def choose(self, ready: Sequence[int]) -> tuple[int, int] | None:
        """The next level, and the most messages to take from it. `ready` lists the non-empty levels, ascending."""
        if not ready:
            return None
        if len(ready) == 1:
            return ready[0], _ANY_NUMBER
        if self.higher < LOWER_EVERY - 1:
            return ready[-1], LOWER_EVERY - 1 - self.higher
        # The next level below the one served last, wrapping around.
        below = bisect_left(ready, self.turn, 0, len(ready) - 1)
        return ready[below - 1 if below else -2], 1

    def took(self, level: int, messages: int, ready: Sequence[int]) -> None:
        """Record a delivery from the chosen level; `ready` is what `choose` saw."""
        if level < ready[-1]:
            self.higher = 0
            self.turn = level
        elif level > ready[0]:
            self.higher += messages

    def share(self, count: int, available: Sequence[int]) -> list[int]:
        """Choose up to `count` messages from levels that have `available`; return the number per level."""
        left = list(available)
        ready = [level for level, messages in enumerate(left) if messages]
        while count and (chosen := self.choose(ready)):
            level, most = chosen
            messages = min(most, count, left[level])
            self.took(level, messages, ready)
            count -= messages
            left[level] -= messages
            if not left[level]:
                ready.remove(level)
            elif level < ready[-1]:
                count -= self._skip_rotations(count, ready, left)
        return list(map(sub, available, left))

    @staticmethod
    def _skip_rotations(count: int, ready: list[int], left: list[int]) -> int:
        """Deduct the whole rotations over the lower levels that empty no level, and return their messages.

        After a lower level was served, a rotation leaves the scheduler as it was.
        """
        *lower, highest = ready
        from_highest = (LOWER_EVERY - 1) * len(lower)
        rotations = min(
            count // (from_highest + len(lower)),
            (left[highest] - 1) // from_highest,
            *[left[level] - 1 for level in lower],
        )
        left[highest] -= rotations * from_highest
        for level in lower:
            left[level] -= rotations
        return rotations * (from_highest + len(lower))


class PriorityLevel(FifoQueue):
    """The FIFO of one priority level.

    Its new messages are found in the priority column on demand, so their memory is constant however
    priorities alternate. Invariant: `first` is its first new message, or `last`, so no offset is searched
    twice.

    From feature level 3, a waiting span that was never delivered may be *mixed*: it stands for this level's
    messages in its range. Its first and last message are of this level, so spans stay disjoint.
    """

    __slots__ = ("_level", "_level_of", "_others", "_traits")

    def __init__(self, level: int, traits: Traits) -> None:
        super().__init__()
        assert traits.levels is not None, "priorities need their column"
        self._level = level
        self._level_of: Column = traits.levels
        self._traits = traits
        self._others = 0
        """The messages of other levels within the mixed spans."""

    def new(self, start: int, stop: int) -> list[Span]:
        return [
            Span(low, high, 0, 0, ())
            for low, high in self._level_of.where(self._level, start, stop)
        ]

    def count_new(self, start: int, stop: int) -> int:
        """The number of this level's new messages in [start, stop)."""
        return self._level_of.count(self._level, max(start, self.first), min(stop, self.last))

    def _advance(self) -> None:
        """Move `first` to this level's next new message, which restores the invariant."""
        self.first = self._level_of.find(self._level, self.first, self.last)

    def next_new(self, count: int) -> list[int]:
        """The ranges of the next `count` new messages, as start, stop, start, stop and so on."""
        return self._level_of.edges(self._level, self.first, self.last, count)

    def took_new(self, count: int, stop: int) -> None:
        """Remove the messages of `next_new`, which end at `stop`."""
        self.messages -= count
        self.first = stop
        self._advance()

    def publish(self, start: int, stop: int) -> None:
        """Add this level's messages from a range that holds new messages of all levels."""
        super().publish(start, stop)
        self.messages -= stop - start - self.count_new(start, stop)
        self._advance()

    def publish_others(self, start: int, stop: int) -> None:
        """Pass over new messages of which none has this level, without searching them."""
        if self.first == self.last:
            self.first = self.last = stop
        elif start == self.last:
            self.last = stop
        else:
            self.publish(start, stop)

    def _trimmed(self, start: int, stop: int) -> tuple[int, int]:
        """The range from this level's first message in [start, stop) to its last."""
        start = self._level_of.find(self._level, start, stop)
        return start, self._level_of.end_of_last(self._level, start, stop)

    def _set_aside(self, stop: int) -> None:
        """Copy the new range below `stop` to `waiting`: from feature level 3, as one mixed span."""
        if not self._traits.is_stepped:
            super()._set_aside(stop)
            return
        if stop == self.last:
            own = self.messages - self.waiting.messages + self._others
        else:
            own = self.count_new(self.first, stop)
        if own:
            start, stop = self._trimmed(self.first, stop)
            self.waiting.add_fresh([(start, stop)])
            self._others += stop - start - own

    def wake(self, ranges: list[tuple[int, int]]) -> None:
        """Make this level's messages in the ranges ready, as mixed spans. It needs feature level 3."""
        ranges = [(low, high) for low, high in starmap(self._trimmed, ranges) if low < high]
        own = sum([self._level_of.count(self._level, *part) for part in ranges])
        self.waiting.add_fresh(ranges)
        self._others += sum([stop - start for start, stop in ranges]) - own
        self.messages += own

    def head(self) -> Span | None:
        if self.waiting:
            span = self.waiting.first()
            if self._others and not span.delivery_count:
                _, stop = next(self._level_of.where(self._level, span.start, span.stop))
                return span._replace(stop=stop)
            return span
        found = next(self._level_of.where(self._level, self.first, self.last), None)
        return None if found is None else Span(*found, 0, 0, ())

    def take_head(self, stop: int) -> None:
        super().take_head(stop)
        self._advance()

    def take(self, count: int, taken: list[SpanFields]) -> int:
        left = count
        while left and self._others:
            start, stop, delivery_count, _, _ = self.waiting.first()
            if delivery_count:
                left -= super().take(min(left, stop - start), taken)
                continue
            before = len(taken)
            stop = self._level_of.take(self._level, start, stop, left, taken)
            own = sum([high - low for low, high, _, _, _ in taken[before:]])
            self.waiting.take(stop - start, [])
            self._others -= stop - start - own
            self.messages -= own
            left -= own
        return count - left + super().take(left, taken)

    def withdraw_waiting(self, start: int, stop: int) -> list[Span]:
        if not self._others or start >= stop:
            return super().withdraw_waiting(start, stop)
        # What is left of a mixed span must begin and end with this level.
        first_span = self.waiting.at(start)
        if first_span is not None:
            start = self._level_of.end_of_last(self._level, first_span.start, start)
        last_span = self.waiting.at(stop - 1)
        if last_span is not None:
            stop = self._level_of.find(self._level, stop, last_span.stop)
        found: list[Span] = []
        for span in self.waiting.withdraw(start, stop):
            parts = [span] if span.delivery_count else self.new(span.start, span.stop)
            own = sum([part.stop - part.start for part in parts])
            self._others -= span.stop - span.start - own
            self.messages -= own
            found += parts
        return found

    def _take_new(self, count: int, taken: list[SpanFields]) -> None:
        self.first = self._level_of.take(self._level, self.first, self.last, count, taken)

    def withdraw(self, start: int, stop: int) -> list[Span]:
        found = super().withdraw(start, stop)
        self._advance()
        return found

    def skip(self, stop: int) -> None:
        """Remove this level's new messages below `stop`."""
        if self.first < stop:
            self.messages -= self.count_new(self.first, stop)
            self.first = stop
            self._advance()

    def encoded(self) -> list[Any]:
        fields = super().encoded()
        if self._others:
            fields.append(self._others)
        return fields

    def restore(self, encoded: list[Any], outstanding: Iterable[Span]) -> Steps:
        first, last, waiting, *others = encoded
        yield from super().restore([first, last, waiting], outstanding)
        self._others = sum(others)
        self.messages -= self._others + last - first - self.count_new(first, last)


class PriorityQueue:
    """One FIFO for each priority level."""

    __slots__ = ("_chosen", "_fifos", "_level_of", "_ready", "_scheduler", "_traits")

    def __init__(self, traits: Traits, levels: int) -> None:
        assert traits.levels is not None, "priorities need their column"
        self._traits = traits
        self._level_of: Column = traits.levels
        self._fifos = [PriorityLevel(level, traits) for level in range(levels)]
        self._scheduler = PriorityScheduler()
        self._ready: list[int] = []
        """The levels that had messages at the last `head`."""
        self._chosen = 0
        """The level of that head."""

    @property
    def messages(self) -> int:
        return sum([fifo.messages for fifo in self._fifos])

    @property
    def stored_bytes(self) -> int:
        return sum([fifo.stored_bytes for fifo in self._fifos])

    @property
    def encoding_cost(self) -> int:
        return sum([fifo.encoding_cost for fifo in self._fifos])

    @property
    def deliverable(self) -> int:
        return self.messages

    def publish(self, start: int, stop: int) -> None:
        first_level = self._level_of.get(start) if start < stop else 0
        is_mixed = self._level_of.count(first_level, start, stop) < stop - start
        for level, fifo in enumerate(self._fifos):
            if is_mixed or level == first_level:
                fifo.publish(start, stop)
            else:
                fifo.publish_others(start, stop)

    def publish_ranges(self, ranges: list[tuple[int, int]]) -> None:
        """Publish ascending ranges that do not touch, without visiting every level for each."""
        self.publish(*ranges[0])
        if len(ranges) == 1:
            return
        inner = [Span(start, stop, 0, 0, ()) for start, stop in ranges[1:-1]]
        by_level = self._level_of.grouped(inner, len(self._fifos))
        for fifo, spans in zip(self._fifos, by_level, strict=True):
            fifo.requeue_all(spans)
        self.publish(*ranges[-1])

    def postpone(self, start: int, stop: int) -> None:
        """Delayed messages are not tracked until `wake`."""

    def wake(self, ranges: list[tuple[int, int]]) -> None:
        mixed = []
        for start, stop in ranges:
            if stop - start > 1 and self._traits.is_stepped:
                mixed.append((start, stop))
            else:
                self.revive(Span(start, stop, 0, 0, ()))
        for fifo in self._fifos if mixed else ():
            fifo.wake(mixed)

    def revive(self, span: Span) -> None:
        for start, stop, level in self._level_of.runs(span.start, span.stop):
            self._fifos[level].revive(span._replace(start=start, stop=stop))

    requeue = revive

    def end(self, start: int, stop: int) -> None:
        """No message waits for another."""

    def head(self) -> Span | None:
        self._ready = self._ready_levels()
        chosen = self._scheduler.choose(self._ready)
        if chosen is None:
            return None
        self._chosen, most = chosen
        head = self._fifos[self._chosen].head()
        assert head is not None, "a level with messages has a head"
        return head if head.stop - head.start <= most else head._replace(stop=head.start + most)

    def take_head(self, stop: int) -> None:
        fifo = self._fifos[self._chosen]
        before = fifo.messages
        fifo.take_head(stop)
        self._scheduler.took(self._chosen, before - fifo.messages, self._ready)

    def _ready_levels(self) -> list[int]:
        """Return the levels that have messages, ascending."""
        return [level for level, fifo in enumerate(self._fifos) if fifo.messages]

    def take(self, count: int, taken: list[SpanFields]) -> int:
        left = count
        scheduler = self._scheduler
        ready = self._ready_levels()
        while left and (chosen := scheduler.choose(ready)):
            level, most = chosen
            fifo = self._fifos[level]
            took = fifo.take(min(most, left), taken)
            scheduler.took(level, took, ready)
            left -= took
            if not fifo.messages:
                ready.remove(level)
        return count - left

    def take_new(
        self, sizes: MessageBytes, *, messages: int, message_bytes: int
    ) -> tuple[list[int], list[int]] | None:
        """Take the same messages as `take_ready`, with one search per level, and in the longest ranges.

        Returns their starts and stops in delivery order. Takes nothing and returns None unless all of
        them are new and together below `message_bytes`.
        """
        fifos = self._fifos
        scheduler = PriorityScheduler(self._scheduler.higher, self._scheduler.turn)
        counts = scheduler.share(messages, [fifo.messages for fifo in fifos])
        shares = [(fifo, count) for fifo, count in zip(fifos, counts, strict=True) if count]
        shares.reverse()  # The highest priority is delivered first.
        if any(fifo.waiting for fifo, _ in shares):
            return None
        found = [fifo.next_new(count) for fifo, count in shares]
        edges = list(chain.from_iterable(found))
        starts = edges[::2]
        stops = edges[1::2]
        # The bound differs between replicas, so it may only save the exact check.
        may_exceed = sum(counts) * sizes.size_bound >= message_bytes
        if may_exceed and sizes.total_sorted(sorted(starts), sorted(stops)) >= message_bytes:
            return None
        self._scheduler = scheduler
        for (fifo, count), own in zip(shares, found, strict=True):
            fifo.took_new(count, own[-1])
        return starts, stops

    def finish_delivery(self) -> None:
        """The order does not depend on deliveries."""

    def withdraw(self, start: int, stop: int) -> list[Span]:
        fifos = self._fifos
        found: list[Span] = []
        firsts = [fifo.first for fifo in fifos if fifo.first < fifo.last]
        if firsts and start <= min(firsts):
            begin = max(firsts)
            end = min(stop, fifos[0].last)
            if begin < end and sum([fifo.count_new(begin, end) for fifo in fifos]) == end - begin:
                # No level has delivered anything from `begin` on, so one span covers it.
                found.append(Span(begin, end, 0, 0, ()))
                for fifo in fifos:
                    found += fifo.new(fifo.first, begin)
                    fifo.skip(end)
        found += [span for fifo in fifos for span in fifo.withdraw(start, stop)]
        found.sort(key=START)
        return found

    def in_delivery_order(self, held: list[Span]) -> list[Span]:
        """Sort a delivery's spans by descending priority, and each priority by offset."""
        by_level = self._level_of.grouped(held, len(self._fifos))
        return list(chain.from_iterable(reversed(by_level)))

    def successors(self, held: list[Span], given: list[Span]) -> list[tuple[int, int]]:
        del held, given
        return []

    def oldest(self) -> int | None:
        found = [fifo.oldest() for fifo in self._fifos]
        return min((offset for offset in found if offset is not None), default=None)

    def tried(self, start: int = 0, stop: int = OFFSETS_END) -> Iterable[Span]:
        return (span for fifo in self._fifos for span in fifo.tried(start, stop))

    def encoded(self) -> list[Any]:
        scheduler = (self._scheduler.higher, self._scheduler.turn)
        return [scheduler, *(fifo.encoded() for fifo in self._fifos)]

    def restore(self, encoded: list[Any], outstanding: Iterable[Span]) -> Steps:
        scheduler, *fifos = encoded
        self._scheduler = PriorityScheduler(*scheduler)
        for fifo, values in zip(self._fifos, fifos, strict=True):
            yield from fifo.restore(values, outstanding)
