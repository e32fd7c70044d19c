"""The effects that a queue command returns besides its reply. The leader acts on them, and followers ignore them."""

from typing import NamedTuple, TypeVar

from raftq.base.ids import PartitionNumber, QueueId
from raftq.errors import RaftqError
from raftq.log.machine import Applied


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
