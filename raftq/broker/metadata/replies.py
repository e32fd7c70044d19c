"""The replies of the metadata state machine to successful commands, and its `Changed` effect.

`version` is the table version from which the outcome is visible. A node responds to its client only
once its own replica has reached it.
"""

from typing import Literal, NamedTuple

from raftq.base.ids import GroupId, QueueId
from raftq.broker.metadata.table_rows import GroupState, PartitionMove, QueueState


class NodeReply(NamedTuple):
    """The node is registered."""

    name: str
    version: int


class LevelReply(NamedTuple):
    """The active feature level."""

    level: int
    version: int


class GroupReply(NamedTuple):
    """The group's current state."""

    group: GroupId
    state: GroupState
    version: int


class GroupsReply(NamedTuple):
    """All groups besides group 0."""

    groups: tuple[GroupId, ...]
    version: int


class QueueReply(NamedTuple):
    """The queue's current state. A deleted queue has the state "deleted" and config version 0."""

    queue: QueueId
    state: QueueState | Literal["deleted"]
    config_version: int
    version: int


class MoveReply(NamedTuple):
    """The move's current state; None if there is nothing to move."""

    move: PartitionMove | None
    version: int


class Unfinished(NamedTuple):
    """The command has done a part of its work, and must be repeated."""


class Changed(NamedTuple):
    """Effect: the tables changed to this version, so there may be new work."""

    version: int
