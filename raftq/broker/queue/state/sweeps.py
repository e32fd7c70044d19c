"""The replicated progress of a sweep: a purge, redrive or similar operation that is too large for one command.

A sweep passes over a subscription's messages in bounded steps, usually one per tick. `administration.sweeps`
runs the steps.
"""

from dataclasses import astuple, dataclass, field
from typing import Any

from raftq.broker.queue.commands.sweep import COUNT_DEAD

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
