"""What a queue command reports besides its reply: its effects, and the events of its messages.

The leader acts on the effects, and followers ignore them. The events (delivered, acknowledged, dead and so on) are
recorded in a journal only while a log is replayed for inspection; see `QueueMachine.keep_journal`. Nodes keep none.
"""

from typing import Final, NamedTuple, TypeVar

from raftq.base.ids import PartitionNumber, QueueId
from raftq.errors import RaftqError
from raftq.log.machine import Applied

WAITING: Final = "waiting"
"""The messages begin to wait in the subscription, or their due time has changed."""
REMOVED: Final = "removed"
"""The messages were unfinished when their subscription or partition was deleted, or left the cluster."""
GIVEN_BACK: Final = "given back"
"""A nack without a reason that counts no failure, as for prefetched messages that no handler has seen."""
AGAIN: Final = "again"
"""The reason of a "redriven" change that gives a subscription finished messages as new ones, dead or not.

For those that it never had, the reason is "settled_before".
"""
DEPARTED: Final = "departed"
"""The move with the number `move` has taken the partition out of this group."""


class Available(NamedTuple):
    """Messages may have become ready: wake the receives that wait on this subscription."""

    queue: QueueId
    subscription: str


class Ended(NamedTuple):
    """A subscription was deleted."""

    queue: QueueId
    subscription: str


class DeadLettered(NamedTuple):
    """Messages became dead letters."""

    queue: QueueId
    partition: PartitionNumber
    subscription: str
    reason: str


class Expired(NamedTuple):
    """A delivery passed its visibility deadline, and its messages were requeued or dead-lettered."""

    queue: QueueId
    partition: PartitionNumber
    subscription: str
    delivery: int
    session: int
    messages: int


class Fenced(NamedTuple):
    """The partition is out of service in this group, because it is moving to another."""

    queue: QueueId
    partition: PartitionNumber


class Opened(NamedTuple):
    """A move between groups, or its cancellation, has put the partition into service in this group."""

    queue: QueueId
    partition: PartitionNumber


Effect = Available | Ended | DeadLettered | Expired | Fenced | Opened

_Reply = TypeVar("_Reply")
Result = Applied[_Reply | RaftqError, Effect]
"""The return type of a command's handler: its reply or an error, and its effects."""


class MessageChange(NamedTuple):
    """An event for the offsets [start, stop) in one subscription."""

    kind: str
    queue: int
    partition: int
    subscription: str
    start: int
    stop: int
    reason: str = ""
    delivery: int = 0
    session: int = 0
    delivery_count: int = 0
    due: int | None = None
    """If a delivery has ended and its messages wait again, the log time from which they are ready."""
    move: int = 0
    """The partition's `last_move`, which orders its changes across the groups that have had it."""
