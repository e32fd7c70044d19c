"""The interface through which kept files query the state machine, which storage may not import.

Kept files hold old batches whose log entries were deleted. Consumed messages are left out, so only the
state machine knows whether a missing batch is a loss. `raftq.log.machine.Retaining` satisfies
`MessageNeeds`.
"""

from collections.abc import Iterator
from typing import Protocol

from raftq.base.ids import Index, Offset, PartitionNumber, QueueId


class PartitionBounds(Protocol):
    """Where the state machine expects one partition's batches to be.

    Below `released`, no batch is needed. From `passed` on, batches are still in the log. Those in
    between may be only in kept files. `arrival` rises each time the partition moves into the group.
    `splits_first` lets a batch's first message be stored alone. `keeps_last` (retention by key) asks for
    early rewrites.
    """

    @property
    def queue(self) -> QueueId: ...
    @property
    def partition(self) -> PartitionNumber: ...
    @property
    def arrival(self) -> int: ...
    @property
    def released(self) -> Offset: ...
    @property
    def passed(self) -> Offset: ...
    @property
    def splits_first(self) -> bool: ...
    @property
    def keeps_last(self) -> bool: ...


class PassingState(Protocol):
    """Records that a group's truncations may go past messages that are still needed."""

    @property
    def kept_after(self) -> Index:
        """The end of the last truncation that passed none. No earlier entry has a needed batch."""
        ...


class MessageNeeds(Protocol):
    """Tells which messages a replica must have."""

    @property
    def passing(self) -> PassingState | None:
        """None as long as every needed batch is in the log, so that no kept file is required."""
        ...

    def kept(self) -> Iterator[PartitionBounds]:
        """The group's partitions."""
        ...

    def kept_of(self, queue: QueueId, partition: PartitionNumber) -> PartitionBounds | None:
        """One partition, or None if it is deleted or unknown."""
        ...

    def first_needed(self, queue: QueueId, partition: PartitionNumber, start: Offset, stop: Offset) -> Offset | None:
        """The first offset in [start, stop) whose loss would be the loss of a message."""
        ...
