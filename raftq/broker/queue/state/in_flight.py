"""The record of one delivery in flight: messages that a consumer has received and not yet acknowledged.

`deliveries` stores these for a subscription, and the commands in `raftq.broker.queue.consuming` change them.

Two things decide what becomes of such a message when its delivery ends. Its `suspicion` says whether a prefetched one
counts a failure when its consumer crashes or hangs. `DeliveryMarks` has those that an operator has skipped, or wants
delivered again.
"""

from typing import Any, Final, NamedTuple

from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.broker.queue.structures.spans import MessageSpan, cut

EXPIRED: Final = "expired"
INTERRUPTED: Final = "interrupted"
VANISHED: Final = "its client vanished without a goodbye"  # Stored in histories and compared: never reword.


class InFlight:
    """One delivery: its session, its unacknowledged messages and its visibility deadline."""

    __slots__ = ("deadline", "held", "postponed", "session", "since", "started", "stored", "visibility", "was_stored")

    def __init__(self, session: int, *, since: int, visibility: int, deadline: int, held: list[MessageSpan]) -> None:
        self.session = session
        """The consumer's session; 0 for a lease, which is a delivery without one."""
        self.since = since
        """The log time of the delivery."""
        self.visibility = visibility
        """The timeout that last set the deadline, in microseconds."""
        self.deadline = deadline
        """0 once the delivery has expired, while its messages are requeued in steps."""
        self.held = held
        """The unacknowledged messages, ascending. A delivery ends when it has none here and none `stored`."""
        self.stored = 0
        """The number of its messages that are compressed (`StoredDeliveries`) instead of in `held`."""
        self.was_stored = False
        """Whether `StoredDeliveries` lists it for its session, instead of `Session.held`."""
        self.postponed = False
        """Whether a leader change has postponed the deadline, which happens at most once."""
        self.started: RangeSet | None = None
        """For a prefetched delivery, the offsets that have reached a handler (START); None for an explicit receive."""

    @property
    def span_count(self) -> int:
        """The length of `held`, which a `ScatteredFlight` knows without building it."""
        return len(self.held)

    @property
    def messages(self) -> int:
        return self.stored + sum([span.stop - span.start for span in self.held])

    def postpone(self, now: int, most: int) -> bool:
        """Move the deadline to `now` + min(`most`, visibility), if that is later; return whether it did."""
        floor = now + min(most, self.visibility)
        if self.postponed or not 0 < self.deadline < floor:
            return False
        self.postponed = True
        self.deadline = floor
        return True


def suspicion(span: MessageSpan, delivery_limit: int) -> int:
    """Return 0 for ordinary messages, 1 for suspects, and 2 for suspects that should also be handled alone.

    The group cannot see which prefetched messages reached a handler. So when such a delivery expires or its client
    vanishes, its messages are requeued without a failure, with the outcome "interrupted". They are suspects from then
    on, as one of them may be a poison message. A consumer sends START before it passes a suspect to the handler, and
    only started messages count a failure. This needs feature level 2.
    """
    for attempt in span.history:
        if attempt.outcome in {INTERRUPTED, EXPIRED} or attempt.error == VANISHED:
            return 2 if span.failures or delivery_limit == 1 else 1
    return 0


class MarkedSpans(NamedTuple):
    """Spans that leave a delivery, by their marks."""

    skipped: list[MessageSpan]
    repeated: list[MessageSpan]
    others: list[MessageSpan]


class DeliveryMarks:
    """The marks of one subscription. A message has at most one, the latest.

    A change returns the marks to keep, so that subscriptions without any can share `NO_MARKS`.

    Their deliveries go on, and block their keys, or two consumers would have one key at once. A mark takes effect when
    its message leaves the delivery, in whatever way (`consuming.requeueing`), so it never outlasts that.
    """

    __slots__ = ("repeated", "skipped")

    def __init__(self) -> None:
        self.skipped = RangeSet()
        self.repeated = RangeSet()

    def with_skipped(self, offset: int) -> "DeliveryMarks":
        marks = self._own_without(offset)
        marks.skipped.add(offset, offset + 1)
        return marks

    def with_repeated(self, offset: int) -> "DeliveryMarks":
        marks = self._own_without(offset)
        marks.repeated.add(offset, offset + 1)
        return marks

    def _own_without(self, offset: int) -> "DeliveryMarks":
        marks = self.without(offset, offset + 1)
        return DeliveryMarks() if marks is NO_MARKS else marks

    def without(self, start: int, stop: int) -> "DeliveryMarks":
        if self is not NO_MARKS:
            self.skipped.take(start, stop)
            self.repeated.take(start, stop)
        return self if self.skipped or self.repeated else NO_MARKS

    def after_seek(self, target: int) -> "DeliveryMarks":
        """Keep only the skips below a seek's target, as the seek keeps only those dead letters."""
        if self is not NO_MARKS:
            self.repeated = RangeSet()
        return self.without(target, max(self.skipped.end, target + 1))

    def divide(self, spans: list[MessageSpan]) -> MarkedSpans:
        divided = MarkedSpans([], [], [])
        for span in spans:
            rest = [span]
            for marked, found in (self.skipped, divided.skipped), (self.repeated, divided.repeated):
                for part in marked.covered(span.start, span.stop):
                    found += cut(rest, *part)
            divided.others.extend(rest)
        return divided

    def encoded(self) -> list[Any]:
        """Return the values for a snapshot; none if there are no marks."""
        return [] if self is NO_MARKS else [list(map(list, self.skipped)), list(map(list, self.repeated))]

    @classmethod
    def restored(cls, values: list[Any]) -> "DeliveryMarks":
        marks = cls()
        marks.skipped, marks.repeated = map(union, values)
        return marks


NO_MARKS: Final = DeliveryMarks()
