"""The record of one delivery in flight: messages that a consumer has received and not yet acknowledged.

`deliveries` stores these for a subscription, and the commands in `raftq.broker.queue.consuming` change them.
"""

from raftq.broker.queue.structures.ranges import RangeSet
from raftq.broker.queue.structures.spans import MessageSpan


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
