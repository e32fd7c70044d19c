"""The state of a standby partition: a copy of another cluster's partition that serves nothing until it is promoted.

A mirror process copies the primary's batches, and from time to time a checkpoint of its delivery state, called a
generation. `moving.standby` applies those steps, and `moving.promotion` opens the partition from a checkpoint.
"""

from collections.abc import Generator

from raftq.base.queue_options import SubscriptionSpec
from raftq.broker.queue.state.export import DetachedPartition
from raftq.broker.queue.state.partition import Partition
from raftq.errors import RaftqError


class StandbyGeneration:
    """One numbered checkpoint of the primary's partition, as `backups.BackupCaptures` encodes it."""

    __slots__ = ("arrived", "loaded", "loading", "number", "parts", "shift")

    def __init__(self, number: int) -> None:
        self.number = number
        self.parts: list[bytes] = []
        """The encoded state."""
        self.shift = 0
        """This group's log time less the primary's."""
        self.arrived: list[str] = []
        """The subscriptions whose batch being forwarded had reached the dead-letter queue by this checkpoint."""
        self.loading: Generator[None, None, DetachedPartition | RaftqError] | None = None
        self.loaded: DetachedPartition | RaftqError | None = None
        """The decoded state. It follows from `parts`, so replicas may decode at any pace."""

    @property
    def size(self) -> int:
        return sum(map(len, self.parts))

    @property
    def export(self) -> DetachedPartition:
        """The state of a saved generation. Only the promotion, which drops all generations, changes it."""
        assert isinstance(self.loaded, DetachedPartition), "a generation is decoded before it is saved"
        return self.loaded

    @property
    def partition(self) -> Partition:
        return self.export.partition


class StandbyState:
    """The checkpoints of one standby partition. The numbers of `saved` ascend, and that of `incoming` is higher."""

    __slots__ = ("committed", "incoming", "last_batch", "saved", "source_queue", "subscriptions")

    def __init__(self, source_queue: int, subscriptions: list[SubscriptionSpec]) -> None:
        self.source_queue = source_queue
        """The queue's id on the primary."""
        self.subscriptions = subscriptions
        """The subscriptions that it gets if it is promoted without a checkpoint."""
        self.committed = 0
        """The highest generation that this group knows to be committed in the metadata."""
        self.saved: list[StandbyGeneration] = []
        """The complete and verified checkpoints: at most one up to `committed`, and one above it."""
        self.incoming: StandbyGeneration | None = None
        self.last_batch = (0, 0)
        """The offset of the last imported batch, and its checksum on the primary."""

    def at(self, generation: int) -> StandbyGeneration | None:
        """The partition's state in a generation. A partition that did not change was not sent."""
        return next((each for each in reversed(self.saved) if each.number <= generation), None)
