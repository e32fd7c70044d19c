"""A group's record of a partition that is moving into or out of it, or has left it.

The steps of a move in `raftq.broker.queue.moving` advance its phase. Such a partition is not among the group's
`partitions`, so no other command, timer or query can reach it.

A `DetachedPartition` is a partition's state outside any group: what a move, a backup or a standby copies.

`StandbyState` is that of a standby partition, a copy of another cluster's partition that serves nothing until it is
promoted. A mirror process copies the primary's batches, and from time to time a checkpoint of its delivery state,
called a generation. `moving.standby_steps` applies those steps, and opens the partition from a checkpoint.
"""

from collections.abc import Generator
from typing import Final, NamedTuple

from raftq.base.ids import Index, PartitionNumber, QueueId
from raftq.base.limits import MOVING_RETRY_SECONDS
from raftq.base.queue_options import SubscriptionSpec
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.sessions import Session
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.errors import Busy, QueueInStandby, QueueNotFound, RaftqError

FENCED: Final = "fenced"
"""In the source: the partition is out of service, while its state is copied."""
GONE: Final = "gone"
"""The partition has left, or its import was cancelled."""
COPYING: Final = "copying"
"""In the target: batches and state are arriving."""
VERIFIED: Final = "verified"
"""In the target: the copy is complete, and waits to be activated."""
OPEN: Final = "open"
"""In a reply only: the partition is in service here."""


class DetachedPartition(NamedTuple):
    """Everything that leaves a group with a partition, except its batches."""

    partition: Partition
    guests: list[Session]
    """The proxies of client sessions, which move with the partition; see `moving.guests`."""
    holders: dict[int, int]
    """The guest that takes over the deliveries of each of the group's own sessions."""
    next_delivery: int
    """The group's next delivery id."""
    lease_key: bytes
    """The key with which the group signs the receipt handles of leases."""
    deleted: dict[str, int]
    """The queue's row of `SharedState.deleted`, if this was its last partition in the group."""
    fenced_at: int
    """The log time at which the state was taken."""
    unfinished_tick: int
    """`SharedState.unfinished_tick`. Receives in the next group must still allow for the timers that were overdue."""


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


def in_standby(queue: QueueId) -> QueueInStandby:
    return QueueInStandby(
        f"queue {queue} is a standby copy; use the primary, or run `raftq queue promote` to fail over"
    )


class ReplacedSettings(NamedTuple):
    """The settings of the unused partition that an import has replaced."""

    version: int
    config: QueueConfig


class TransitRecord:
    """The phase and the data of one partition's latest move, as one group sees it."""

    __slots__ = (
        "arrival",
        "audit_us",
        "copied",
        "destination",
        "digest",
        "export",
        "floor",
        "loaded",
        "loaded_at",
        "loading",
        "lost",
        "move",
        "number",
        "offsets",
        "optional_below",
        "parts",
        "passed",
        "phase",
        "queue",
        "released",
        "replaced",
        "shift",
        "since",
        "size",
        "standby",
        "stream",
    )

    def __init__(
        self, queue: QueueId, number: PartitionNumber, move: int, phase: str, arrival: int, *, since: int = 0
    ) -> None:
        self.queue = queue
        self.number = number
        self.move = move
        self.phase = phase
        self.arrival = arrival
        """How many imports of the partition this group has begun. The log indexes its batches by this number."""
        self.since = since
        """The log time at which it was fenced, began to arrive or left."""
        self.destination = ""
        """The cluster to which it has gone, if that is another."""
        self.audit_us = 0
        """Once it has left, its batches are kept as if they were settled: for this `audit_retention`."""
        self.export: DetachedPartition | None = None
        """The partition's state while it is fenced. Nothing in it changes."""
        self.offsets = RangeSet()
        """The imported messages."""
        self.copied = 0
        """The offset after the last of them."""
        self.released = 0
        self.passed = 0
        """The offsets below which messages are truncated, and have left the Raft log. Only RELEASE_PAST sets them."""
        self.lost = RangeSet()
        """The messages that a forced recovery gave up after the state was frozen. They are discarded on opening."""
        self.optional_below = 0
        """Until a standby saves its next state, replicas may lack imported messages below this."""
        self.stream = 0
        """Identifies the encoding of the state that `parts` belong to."""
        self.parts: list[bytes] = []
        """The encoded state, as far as it has arrived."""
        self.size = 0
        """The bytes in `parts`."""
        self.shift = 0
        """This group's log time less the source's."""
        self.loaded_at = Index(0)
        """The index of the first LOAD or VERIFY, after which `parts` and `shift` are final."""
        self.replaced: ReplacedSettings | None = None
        """Set in an import from another cluster. Updates of the queue here change it."""
        self.floor = 0
        """The end of the jump with which the replaced partition began, or of the one that a return needs.

        It opens again no lower.
        """
        self.standby: StandbyState | None = None
        """Set in a standby queue. `move` is then its mirror's fencing token, and the phase is COPYING."""
        self.loading: Generator[None, None, DetachedPartition | RaftqError] | None = None
        self.loaded: DetachedPartition | RaftqError | None = None
        """The decoded state. It follows from the stored fields, so replicas may decode at any pace."""
        self.digest = b""

    def error(self) -> Busy | QueueNotFound | QueueInStandby:
        """The reply to a request for the partition."""
        if self.standby:
            return in_standby(self.queue)
        if self.destination:
            return QueueNotFound(f"queue {self.queue} has moved to {self.destination}", reason="moved")
        return Busy(
            f"partition {self.number} of queue {self.queue} is moving to another group; retry",
            retry_after=MOVING_RETRY_SECONDS,
            reason="moving",
        )
