"""What the books know about a delivery in flight, and about the session that holds it."""

from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raftq.broker.queue.structures.ranges import RangeSet

CLOSED: Final = 1 << 32
"""The attachment of a session that has said goodbye. No command has one so high."""


@dataclass(slots=True, eq=False)
class Flight:
    """One delivery. A lease has the session 0."""

    delivery: int
    session: int
    deadline: int
    visibility: int
    """The timeout that last set the deadline."""
    started: RangeSet | None = None
    """If it is prefetched, the messages that a START has named."""
    request: bytes = b""
    """The id of the request that took a lease."""
    offsets: RangeSet = field(default_factory=RangeSet)
    """The messages that it still holds."""
    is_postponed: bool = False
    """Whether a new leader has moved its deadline."""
    is_exact: bool = True
    """If not, the state machine may have a later deadline, because it postpones a compressed delivery lazily."""
    has_timed_out: bool = False
    """A large delivery is then requeued in steps."""
    has_blamed: bool = False
    """Whether its oldest message has been counted as failed."""

    def allows(self, deadline: int) -> bool:
        """Whether the state machine may have this deadline."""
        return deadline == self.deadline if self.is_exact else deadline >= self.deadline


class Terms(NamedTuple):
    """What a command asks of a new delivery, and the deadline that its reply tells the consumer."""

    session: int
    visibility: int | None
    """None is the subscription's."""
    told: int
    is_prefetched: bool = False
    request: bytes = b""


@dataclass(slots=True, eq=False)
class Session:
    """A client's session."""

    attachment: int = 0
    """The number of its connection."""
    newest: int = 0
    """Its last delivery."""
    released_below: int = 0
    """A RELEASE has ended its deliveries below this id."""
    has_said_goodbye: bool = False
    numbers: set[int] = field(default_factory=set)
    """The numbers of its acks, nacks, extensions and starts that a retry may still repeat."""


class Sessions(dict[int, Session]):
    """A group's sessions, by id."""

    def __missing__(self, number: int) -> Session:
        session = self[number] = Session()
        return session

    def is_released(self, flight: Flight) -> bool:
        return flight.session in self and flight.delivery < self[flight.session].released_below

    def is_ending(self, flight: Flight) -> bool:
        """Whether it is too late for its consumer to settle or extend it."""
        return flight.has_timed_out or self.is_released(flight)
