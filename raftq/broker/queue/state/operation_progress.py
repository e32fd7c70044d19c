"""A subscription's replicated records of the operations on it that outlast one command.

A *sweep* is a purge, redrive or similar operation that passes over the subscription's messages in bounded steps,
usually one per tick. Seeks, and the matching of stored messages against a filter, use one too. `administration.sweeps`,
`administration.seeking` and `administration.matching` have the rules.

The replies to the latest skips and redeliveries are remembered as well.
A client repeats a request whose response was lost. By then a consumer may have acknowledged the redelivered
message, or an operator may have redriven the skipped one, so the messages' states cannot identify a repeat.
"""

from collections.abc import Iterable
from dataclasses import astuple, dataclass, field
from typing import Any, Final, NamedTuple

from raftq.base.message_outcomes import OUTCOMES, MessageOutcome
from raftq.broker.queue.commands.subscription_commands import COUNT_DEAD
from raftq.broker.queue.structures.chunks import Steps
from raftq.broker.queue.structures.ranges import RangeSet

REMOVE, DEAD_LETTER, RETURN, RAISE_FLOOR, JOIN, EVICT = range(COUNT_DEAD + 1, COUNT_DEAD + 7)
"""The actions that the state machine starts by itself: emptying a subscription before its deletion,
dead-lettering the messages of a deleted queue, `receive_limit.return_dead_letters`, discarding the messages
that retention has expired, adding the backlog to a new subscription, and evicting down to a lowered limit."""

SEEK = EVICT + 1
"""The action that moves a subscription (`administration.seeking`)."""

UNDECIDED, MEASURING, RUNNING, DONE = range(4)
"""An undecided sweep may turn out to be a retry of another. A measuring one checks the queue's limits."""

STEP_SPANS = 500
"""The runs of messages that one step visits."""

REMEMBERED_REQUESTS: Final = 32

KEPT_BYTES = 32_768
"""This is enough for about 1,900 requests with one message, or 220 with the most."""
_REQUEST_BYTES: Final = 16


@dataclass(slots=True, eq=False)
class SweepProgress:
    """One sweep. It visits offsets in ascending order, so it takes no message twice."""

    action: int
    started: int
    """The log time of its start. Later dead letters are left alone."""
    stop: int
    """The partition's next offset at that time."""
    reason: str = ""
    ranges: bytes = b""
    """The selected offsets as an array of starts and stops, ascending; empty is all."""
    request: int = 0
    """Identifies the caller's request; 0 if the state machine started it."""
    polled: int = 0
    """The log time of the caller's last command."""
    is_closed: bool = True
    """No caller waits for the result."""
    stage: int = RUNNING
    cursor: int = 0
    """The offset at which the next step continues."""
    counts: dict[str, int] = field(default_factory=dict)
    """The messages taken so far, by dead-letter reason."""
    room: tuple[int, int] = (0, 0)
    """The messages and bytes that a redrive would count against the queue's limits, as measured so far."""
    refusal: str = ""
    """The error, if it ended early because the queue is full."""
    is_anonymous: bool = False
    """Whether its caller is an old client, whose retry would come with another `request`."""
    is_handed_over: bool = False
    """Whether that client has been told to retry."""

    def encoded(self) -> list[Any]:
        return list(astuple(self))

    @classmethod
    def restored(cls, values: list[Any]) -> "SweepProgress":
        progress = cls(*values)
        progress.room = (progress.room[0], progress.room[1])
        return progress


class SeekCounts(NamedTuple):
    """What a seek does to a subscription's messages."""

    repeated: int = 0
    """The messages that it has finished, has in flight or never had, and that it gets."""
    skipped: int = 0
    """The unfinished messages that it gives up."""
    dead: int = 0
    """The dead letters among `repeated`."""


class SeekOrder(NamedTuple):
    """The latest seek of the whole queue. Only partition 0 has one."""

    revision: int
    request: int
    """The random number that identifies the client's call."""
    targets: tuple[tuple[int, int], ...]
    """Each partition that it moves, with the offset."""
    counts: SeekCounts
    is_open: bool = True
    """Whether a partition may not have begun to move."""
    earlier_requests: tuple[int, ...] = ()

    def encoded(self) -> list[Any]:
        targets = [list(each) for each in self.targets]
        return [self.revision, self.request, targets, list(self.counts), self.is_open, list(self.earlier_requests)]

    @classmethod
    def restored(cls, values: list[Any]) -> "SeekOrder":
        revision, request, rows, counts, is_open, earlier = values
        targets = tuple((number, offset) for number, offset in rows)
        return cls(revision, request, targets, SeekCounts(*counts), is_open, tuple(earlier))


class SeekPosition(NamedTuple):
    """The latest seek of one partition."""

    revision: int
    target: int
    first_delivery: int
    """Deliveries with a lower id began before the seek, which has overtaken them (`consuming.requeueing`)."""
    unwanted: tuple[tuple[int, int], ...] = ()
    """Their messages from the target on that the subscription's present filter does not match."""

    @classmethod
    def restored(cls, values: list[Any]) -> "SeekPosition":
        revision, target, first_delivery, rows = values
        return cls(revision, target, first_delivery, tuple((start, stop) for start, stop in rows))


@dataclass(slots=True, eq=False)
class Matching:
    """What the leaders have found out for a filtered subscription that is getting its backlog."""

    filter: str
    """The filter at the beginning. A later change applies to new messages only."""
    cursor: int
    """The messages below this offset have been matched."""
    stop: int
    room_messages: int
    room_bytes: int
    """Bounds on what the subscription is yet to get. Admission keeps that much of the queue's limits free."""
    wanted: RangeSet = field(default_factory=RangeSet)
    """The matches below `cursor` that the subscription has not got yet."""
    foreign: RangeSet = field(default_factory=RangeSet)
    """The matches that are for another subscription."""

    @property
    def needs_leader(self) -> bool:
        return self.cursor < self.stop

    def encoded(self) -> list[Any]:
        scalars = [self.filter, self.cursor, self.stop, self.room_messages, self.room_bytes]
        return [*scalars, self.wanted.chunks(), self.foreign.chunks()]


def restore_matching(subscription: Any, values: list[Any]) -> Steps:
    *scalars, wanted, foreign = values
    matching = subscription.matching = Matching(*scalars)
    yield from matching.wanted.restore(*wanted)
    yield from matching.foreign.restore(*foreign)


class ChosenRequest(NamedTuple):
    """A request's id, and for each of its messages the position of the outcome in `OUTCOMES`."""

    request: int
    outcomes: bytes


ChosenRequests = tuple[ChosenRequest, ...]
"""Oldest first."""


def outcomes_of(requests: ChosenRequests, request: int) -> tuple[MessageOutcome, ...] | None:
    """The reply that the request has had; None if it is new."""
    for each in requests:
        if each.request == request:
            return tuple(OUTCOMES[position] for position in each.outcomes)
    return None


def with_request(requests: ChosenRequests, request: int, outcomes: Iterable[MessageOutcome]) -> ChosenRequests:
    """Add a request, and drop the oldest beyond `KEPT_BYTES`."""
    kept = (*requests, ChosenRequest(request, bytes(map(OUTCOMES.index, outcomes))))
    excess = sum([_REQUEST_BYTES + len(each.outcomes) for each in kept]) - KEPT_BYTES
    dropped = 0
    while excess > 0:
        excess -= _REQUEST_BYTES + len(kept[dropped].outcomes)
        dropped += 1
    return kept[dropped:]
