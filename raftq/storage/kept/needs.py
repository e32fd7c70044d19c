"""What kept files ask of a state machine. `raftq.machine.Retaining` satisfies and documents it."""

from collections.abc import Iterator
from typing import Protocol

from raftq.ids import Index, Offset, Partition, QueueId


class Stored(Protocol):
    """One partition."""

    @property
    def queue(self) -> QueueId: ...
    @property
    def partition(self) -> Partition: ...
    @property
    def arrival(self) -> int: ...
    @property
    def released(self) -> Offset: ...
    @property
    def passed(self) -> Offset: ...


class Needs(Protocol):
    """Which messages a replica must have."""

    @property
    def passing(self) -> tuple[Index, Index] | None:
        """Begins with the end of the last ordinary release."""
        ...

    def kept(self) -> Iterator[Stored]: ...

    def kept_of(self, queue: QueueId, partition: Partition) -> Stored | None: ...

    def first_needed(
        self, queue: QueueId, partition: Partition, start: Offset, stop: Offset
    ) -> Offset | None: ...
