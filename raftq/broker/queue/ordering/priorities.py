"""The ready queue with priorities: higher ones first, with a share for lower ones so that none starves.

`PriorityQueue` implements `ready_queue.ReadyQueue` with one FIFO for each priority. `PriorityScheduler` chooses
among them, and `per_key` uses it too. A span is a run of adjacent messages with one delivery history.
"""

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from itertools import chain, starmap
from operator import sub
from typing import Any, Final

from raftq.broker.queue.ordering.ready_queue import OFFSETS_END, FifoQueue, certainly_fitting
from raftq.broker.queue.ordering.traits import MessageColumn, MessageTraits
from raftq.broker.queue.structures.chunks import Steps
from raftq.broker.queue.structures.message_bytes import MessageBytes
from raftq.broker.queue.structures.spans import START, MessageSpan, SpanFields

LOWER_EVERY: Final = 10
"""While lower priorities have messages, they get every tenth one delivered, in rotation."""
_ANY_NUMBER: Final = 1 << 62


class PriorityScheduler:
    """Picks the priority to serve next. It uses only integers, because replicas must agree."""

    __slots__ = ("higher", "turn")

    def __init__(self, higher: int = 0, turn: int = 0) -> None:
        self.higher = higher
        """The number of messages delivered from the highest priority since a lower one was served."""
        self.turn = turn
        """The lower priority that was served last."""

    def choose(self, ready: Sequence[int]) -> tuple[int, int] | None:
        """Return the next priority, and the most messages to take from it.

        `ready` lists the priorities that have messages, ascending.
        """
        if not ready:
            return None
        if len(ready) == 1:
            return ready[0], _ANY_NUMBER
        if self.higher < LOWER_EVERY - 1:
            return ready[-1], LOWER_EVERY - 1 - self.higher
        # The next priority below the one served last, wrapping around.
        below = bisect_left(ready, self.turn, 0, len(ready) - 1)
        return ready[below - 1 if below else -2], 1

    def took(self, priority: int, messages: int, ready: Sequence[int]) -> None:
        """Record a delivery from the chosen priority; `ready` is what `choose` saw."""
        if priority < ready[-1]:
            self.higher = 0
            self.turn = priority
        elif priority > ready[0]:
            self.higher += messages

    def share(self, count: int, available: Sequence[int]) -> list[int]:
        """Divide up to `count` messages among the priorities, given how many each has `available`."""
        left = list(available)
        ready = [priority for priority, messages in enumerate(left) if messages]
        while count and (chosen := self.choose(ready)):
            priority, most = chosen
            messages = min(most, count, left[priority])
            self.took(priority, messages, ready)
            count -= messages
            left[priority] -= messages
            if not left[priority]:
                ready.remove(priority)
            elif priority < ready[-1]:
                count -= self._skip_rotations(count, ready, left)
        return list(map(sub, available, left))

    @staticmethod
    def _skip_rotations(count: int, ready: list[int], left: list[int]) -> int:
        """Deduct at once the whole rotations over the lower priorities that empty none, and return their messages.

        After a lower priority was served, a rotation leaves the scheduler as it was.
        """
        *lower, highest = ready
        from_highest = (LOWER_EVERY - 1) * len(lower)
        rotations = min(
            count // (from_highest + len(lower)),
            (left[highest] - 1) // from_highest,
            *[left[priority] - 1 for priority in lower],
        )
        left[highest] -= rotations * from_highest
        for priority in lower:
            left[priority] -= rotations
        return rotations * (from_highest + len(lower))


class PriorityFifo(FifoQueue):
    """The FIFO of one priority.

    Its new messages are found in the partition's column of priorities on demand, so their memory is constant however
    priorities alternate. Invariant: `first` is its first new message, or `last`, so no offset is searched twice.

    From feature level 3, a waiting span that was never delivered may be *mixed*: it stands for this priority's
    messages in its range. Its first and last message have this priority, so spans stay disjoint.
    """

    __slots__ = ("_others", "_priority", "_priority_of", "_traits")

    def __init__(self, priority: int, traits: MessageTraits) -> None:
        super().__init__()
        assert traits.levels is not None, "priorities need their column"
        self._priority = priority
        self._priority_of: MessageColumn = traits.levels
        """Each message's priority."""
        self._traits = traits
        self._others = 0
        """The number of messages of other priorities within the mixed spans."""

    def new(self, start: int, stop: int) -> list[MessageSpan]:
        return [MessageSpan(low, high, 0, 0, ()) for low, high in self._priority_of.where(self._priority, start, stop)]

    def count_new(self, start: int, stop: int) -> int:
        """Count this priority's new messages in [start, stop)."""
        return self._priority_of.count(self._priority, max(start, self.first), min(stop, self.last))

    def _advance(self) -> None:
        """Move `first` to this priority's next new message, which restores the invariant."""
        self.first = self._priority_of.find(self._priority, self.first, self.last)

    def next_new(self, count: int) -> list[int]:
        """The ranges of the next `count` new messages, as start, stop, start, stop and so on."""
        return self._priority_of.edges(self._priority, self.first, self.last, count)

    def took_new(self, count: int, stop: int) -> None:
        """Remove the messages of `next_new`, which end at `stop`."""
        self.messages -= count
        self.first = stop
        self._advance()

    def publish(self, start: int, stop: int) -> None:
        """Add this priority's messages from a range of new messages of all priorities."""
        super().publish(start, stop)
        self.messages -= stop - start - self.count_new(start, stop)
        self._advance()

    def publish_others(self, start: int, stop: int) -> None:
        """Pass over new messages of which none has this priority, without searching them."""
        if self.first == self.last:
            self.first = stop
            self.last = stop
        elif start == self.last:
            self.last = stop
        else:
            self.publish(start, stop)

    def _trimmed(self, start: int, stop: int) -> tuple[int, int]:
        """Return the range from this priority's first message in [start, stop) to its last."""
        start = self._priority_of.find(self._priority, start, stop)
        return start, self._priority_of.end_of_last(self._priority, start, stop)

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
        """Make this priority's messages in the ranges ready, as mixed spans. This needs feature level 3."""
        ranges = [(low, high) for low, high in starmap(self._trimmed, ranges) if low < high]
        own = sum([self._priority_of.count(self._priority, *part) for part in ranges])
        self.waiting.add_fresh(ranges)
        self._others += sum([stop - start for start, stop in ranges]) - own
        self.messages += own

    def head(self) -> MessageSpan | None:
        if self.waiting:
            span = self.waiting.first()
            if self._others and not span.delivery_count:
                _, stop = next(self._priority_of.where(self._priority, span.start, span.stop))
                return span._replace(stop=stop)
            return span
        found = next(self._priority_of.where(self._priority, self.first, self.last), None)
        return None if found is None else MessageSpan(*found, 0, 0, ())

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
            stop = self._priority_of.take(self._priority, start, stop, left, taken)
            own = sum([high - low for low, high, _, _, _ in taken[before:]])
            self.waiting.take(stop - start, [])
            self._others -= stop - start - own
            self.messages -= own
            left -= own
        return count - left + super().take(left, taken)

    def withdraw_waiting(self, start: int, stop: int) -> list[MessageSpan]:
        if not self._others or start >= stop:
            return super().withdraw_waiting(start, stop)
        # What is left of a mixed span must begin and end with this priority.
        first_span = self.waiting.at(start)
        if first_span is not None:
            start = self._priority_of.end_of_last(self._priority, first_span.start, start)
        last_span = self.waiting.at(stop - 1)
        if last_span is not None:
            stop = self._priority_of.find(self._priority, stop, last_span.stop)
        found: list[MessageSpan] = []
        for span in self.waiting.withdraw(start, stop):
            parts = [span] if span.delivery_count else self.new(span.start, span.stop)
            own = sum([part.stop - part.start for part in parts])
            self._others -= span.stop - span.start - own
            self.messages -= own
            found += parts
        return found

    def _take_new(self, count: int, taken: list[SpanFields]) -> None:
        self.first = self._priority_of.take(self._priority, self.first, self.last, count, taken)

    def withdraw(self, start: int, stop: int) -> list[MessageSpan]:
        found = super().withdraw(start, stop)
        self._advance()
        return found

    def skip(self, stop: int) -> None:
        """Remove this priority's new messages below `stop`."""
        if self.first < stop:
            self.messages -= self.count_new(self.first, stop)
            self.first = stop
            self._advance()

    def encoded(self) -> list[Any]:
        fields = super().encoded()
        if self._others:
            fields.append(self._others)
        return fields

    def restore(self, encoded: list[Any], outstanding: Iterable[MessageSpan]) -> Steps:
        first, last, waiting, *others = encoded
        yield from super().restore([first, last, waiting], outstanding)
        self._others = sum(others)
        self.messages -= self._others + last - first - self.count_new(first, last)


class PriorityQueue:
    """A subscription's ready messages, in one FIFO for each priority."""

    __slots__ = ("_chosen", "_fifos", "_priority_of", "_ready", "_scheduler", "_traits")

    def __init__(self, traits: MessageTraits, levels: int) -> None:
        assert traits.levels is not None, "priorities need their column"
        self._traits = traits
        self._priority_of: MessageColumn = traits.levels
        self._fifos = [PriorityFifo(priority, traits) for priority in range(levels)]
        self._scheduler = PriorityScheduler()
        self._ready: list[int] = []
        """The priorities that had messages at the last call of `head`, ascending."""
        self._chosen = 0
        """The priority of the span that `head` returned last."""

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
        first_priority = self._priority_of.get(start) if start < stop else 0
        is_mixed = self._priority_of.count(first_priority, start, stop) < stop - start
        for priority, fifo in enumerate(self._fifos):
            if is_mixed or priority == first_priority:
                fifo.publish(start, stop)
            else:
                fifo.publish_others(start, stop)

    def publish_ranges(self, ranges: list[tuple[int, int]]) -> None:
        """Publish ascending ranges that are not adjacent, without visiting every priority for each."""
        self.publish(*ranges[0])
        if len(ranges) == 1:
            return
        inner = [MessageSpan(start, stop, 0, 0, ()) for start, stop in ranges[1:-1]]
        by_priority = self._priority_of.grouped(inner, len(self._fifos))
        for fifo, spans in zip(self._fifos, by_priority, strict=True):
            fifo.requeue_all(spans)
        self.publish(*ranges[-1])

    def postpone(self, start: int, stop: int) -> None:
        """Do nothing: delayed messages are not tracked until `wake`."""

    def wake(self, ranges: list[tuple[int, int]]) -> None:
        mixed = []
        for start, stop in ranges:
            if stop - start > 1 and self._traits.is_stepped:
                mixed.append((start, stop))
            else:
                self.revive(MessageSpan(start, stop, 0, 0, ()))
        for fifo in self._fifos if mixed else ():
            fifo.wake(mixed)

    def revive(self, span: MessageSpan) -> None:
        for start, stop, priority in self._priority_of.runs(span.start, span.stop):
            self._fifos[priority].revive(span._replace(start=start, stop=stop))

    requeue = revive

    def end(self, start: int, stop: int) -> None:
        """Do nothing, because no message waits for another in this order."""

    def head(self) -> MessageSpan | None:
        self._ready = self._ready_priorities()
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

    def _ready_priorities(self) -> list[int]:
        """Return the priorities that have messages, ascending."""
        return [priority for priority, fifo in enumerate(self._fifos) if fifo.messages]

    def take(self, count: int, taken: list[SpanFields]) -> int:
        left = count
        scheduler = self._scheduler
        ready = self._ready_priorities()
        while left and (chosen := scheduler.choose(ready)):
            priority, most = chosen
            fifo = self._fifos[priority]
            took = fifo.take(min(most, left), taken)
            scheduler.took(priority, took, ready)
            left -= took
            if not fifo.messages:
                ready.remove(priority)
        return count - left

    def take_new(self, sizes: MessageBytes, *, messages: int, message_bytes: int) -> tuple[list[int], list[int]] | None:
        """Take the same messages as `take_ready`, with one search per priority, and in the longest ranges.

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
        total = sum(counts)
        may_exceed = certainly_fitting(total, message_bytes, sizes.size_bound) < total
        if may_exceed and sizes.total_sorted(sorted(starts), sorted(stops)) >= message_bytes:
            return None
        self._scheduler = scheduler
        for (fifo, count), own in zip(shares, found, strict=True):
            fifo.took_new(count, own[-1])
        return starts, stops

    def finish_delivery(self) -> None:
        """Do nothing, because this order does not depend on deliveries."""

    def withdraw(self, start: int, stop: int) -> list[MessageSpan]:
        fifos = self._fifos
        found: list[MessageSpan] = []
        firsts = [fifo.first for fifo in fifos if fifo.first < fifo.last]
        if firsts and start <= min(firsts):
            begin = max(firsts)
            end = min(stop, fifos[0].last)
            if begin < end and sum([fifo.count_new(begin, end) for fifo in fifos]) == end - begin:
                # No priority has delivered anything from `begin` on, so one span covers it.
                found.append(MessageSpan(begin, end, 0, 0, ()))
                for fifo in fifos:
                    found += fifo.new(fifo.first, begin)
                    fifo.skip(end)
        found += [span for fifo in fifos for span in fifo.withdraw(start, stop)]
        found.sort(key=START)
        return found

    def in_delivery_order(self, in_flight: list[MessageSpan]) -> list[MessageSpan]:
        """Sort a delivery's spans by descending priority, and each priority by offset."""
        by_priority = self._priority_of.grouped(in_flight, len(self._fifos))
        return list(chain.from_iterable(reversed(by_priority)))

    def successors(self, in_flight: list[MessageSpan], requeued: list[MessageSpan]) -> list[tuple[int, int]]:
        del in_flight, requeued
        return []

    def oldest(self) -> int | None:
        found = [fifo.oldest() for fifo in self._fifos]
        return min((offset for offset in found if offset is not None), default=None)

    def tried(self, start: int = 0, stop: int = OFFSETS_END) -> Iterable[MessageSpan]:
        return (span for fifo in self._fifos for span in fifo.tried(start, stop))

    def encoded(self) -> list[Any]:
        scheduler = (self._scheduler.higher, self._scheduler.turn)
        return [scheduler, *(fifo.encoded() for fifo in self._fifos)]

    def restore(self, encoded: list[Any], outstanding: Iterable[MessageSpan]) -> Steps:
        scheduler, *fifos = encoded
        self._scheduler = PriorityScheduler(*scheduler)
        for fifo, values in zip(self._fifos, fifos, strict=True):
            yield from fifo.restore(values, outstanding)
