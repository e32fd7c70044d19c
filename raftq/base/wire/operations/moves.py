"""Declares the RPCs that move partitions, within a cluster and between clusters.

A move copies a partition's batches while it is in service, fences it (takes it out of service), copies the
rest and its delivery state, and then switches to the copy. A *piece* is a run of batches, encoded as a unit.
"""

from typing import Annotated, NotRequired, TypedDict

from raftq.base.ids import GroupId, QueueId
from raftq.base.limits import KIB, MAX_BATCH_BYTES, MAX_REASON_BYTES, MIB, TIMESTAMP_US_MAX
from raftq.base.wire.operations.declaration import (
    Empty,
    Field,
    GroupNumber,
    Operation,
    PartitionField,
    QueueName,
    QueueNumber,
)
from raftq.base.wire.operations.federation import Destination
from raftq.base.wire.operations.queues import StoredConfig

MoveNumber = Annotated[int, Field(low=1, high=1 << 62)]
MoveNote = Annotated[str, Field(high=MAX_REASON_BYTES // 4)]
TimeShift = Annotated[int, Field(low=-TIMESTAMP_US_MAX, high=TIMESTAMP_US_MAX)]


class MovedPartition(TypedDict):
    """One partition of a move. The group 0 stands for another cluster. `name` is empty if the queue was
    deleted.
    """

    name: str
    queue: QueueId
    partition: int
    source: GroupId
    target: GroupId


class MoveStatus(TypedDict):
    """A move of partitions.

    `phase` is "copying", "switched" or "cancelled". A move is `finished` once its groups have followed
    that decision. `note` is the reason for a cancellation, or the other cluster.

    Only `partition_moves` has the last four. The bytes are estimates, and `blocked` names a dead group
    that has yet to follow.
    """

    move: int
    parts: list[MovedPartition]
    phase: str
    finished: bool
    note: str
    copied_bytes: NotRequired[int]
    total_bytes: NotRequired[int]
    fenced: NotRequired[bool]
    blocked: NotRequired[str]


StartedMove = TypedDict("StartedMove", {"move": MoveStatus | None})
OneMove = TypedDict("OneMove", {"move": MoveStatus})
AllMoves = TypedDict("AllMoves", {"moves": list[MoveStatus]})


class MovePartition(TypedDict):
    name: QueueName
    partition: PartitionField
    group: GroupNumber
    force: NotRequired[bool | None]


MOVE_PARTITION = Operation("move_partition", MovePartition, StartedMove, "admin", "metadata leader", linearizable=True)
"""Starts to move a partition, and those colocated with it, to `group`. `move` is null if it is there already.
Without `force` it is refused if transactions use the partition together with others."""

PARTITION_MOVES = Operation(
    "partition_moves",
    Empty,
    AllMoves,
    "admin",
    "metadata leader",
    linearizable=True,
    audit="denials",
)
"""The moves in progress and the last 100 that have finished, oldest first."""

BeginTransfer = TypedDict("BeginTransfer", {"name": QueueName, "id": QueueNumber, "note": MoveNote})


class BeginExport(BeginTransfer):
    destination: NotRequired[Annotated[Destination, Field("map")] | None]


BEGIN_EXPORT = Operation("begin_export", BeginExport, OneMove, "admin", "metadata leader", linearizable=True)
"""Starts a queue's move to the cluster that `note` describes, or returns the one in progress. The caller
copies the partitions and ends the move. A `destination` is reported by `queue_departure`, and cannot be
used again after a cancellation."""
BEGIN_IMPORT = Operation("begin_import", BeginTransfer, OneMove, "admin", "metadata leader", linearizable=True)
"""The other side of `begin_export`, for a queue that has never had a message."""


class ConfigureImport(TypedDict):
    id: QueueNumber
    config: Annotated[StoredConfig, Field("map")]


CONFIGURE_IMPORT = Operation("configure_import", ConfigureImport, Empty, "admin", "metadata leader", linearizable=True)
"""Replaces the stored configuration of a queue that is being imported. Otherwise it does nothing."""


class ReleaseImported(TypedDict):
    group: GroupNumber
    name: QueueName
    id: QueueNumber
    cluster: Annotated[str, Field(high=32)]
    sessions: Annotated[list[Annotated[list[int], "group, session"]], Field(high=10_000)]
    goodbye: bool


ImportedReleased = TypedDict("ImportedReleased", {"partitions": int})
RELEASE_IMPORTED = Operation("release_imported", ReleaseImported, ImportedReleased, "receive", "group leader")
"""Requeues the messages that `sessions` received in the `cluster` from which the queue has come, as a
disconnect does. `partitions` counts those of the queue that are in service in this group."""


GetReceivers = TypedDict("GetReceivers", {"id": QueueNumber})
Receivers = TypedDict("Receivers", {"count": int})
OLD_RECEIVERS = Operation("old_receivers", GetReceivers, Receivers, "admin", audit="denials")
"""Counts the open connections, on all reachable nodes, that have received or leased from the queue and
whose clients do not follow moves."""
NODE_OLD_RECEIVERS = Operation("node_old_receivers", GetReceivers, Receivers, "node")
"""This node's share of `old_receivers`."""


class EndMove(TypedDict):
    move: MoveNumber
    switch: bool
    reason: NotRequired[MoveNote | None]


END_MOVE = Operation("end_move", EndMove, OneMove, "admin", "metadata leader", linearizable=True)
"""Cancels a move, or switches an export that is fenced or an import that is verified. If the move was
decided before, the reply has that decision."""


class InMove(TypedDict):
    group: GroupNumber
    move: MoveNumber
    queue: QueueNumber
    partition: PartitionField


class ExportBatches(InMove):
    start: int


class ExportedBatches(TypedDict):
    data: bytes
    stop: int
    end: int
    log_time: int
    level: NotRequired[int]
    source_level: NotRequired[int]


EXPORT_BATCHES = Operation(
    "export_batches", ExportBatches, ExportedBatches, "admin", "group leader", audit="first read", page_bytes=MIB
)
"""Returns the retained batches in [`start`, `stop`), encoded as one piece, or no `data` if there are none.
`end` is the partition's next offset. `level` is the feature level that another cluster needs to load its state.
`source_level` is the group's own.
Request the next piece from `stop`, which may be inside the last batch."""

FENCE_PARTITION = Operation("fence_partition", InMove, Empty, "admin", "group leader", audit="first read")
"""Takes the partition out of service until the move ends."""


class ExportState(InMove):
    """`level` is the target cluster's feature level."""

    stream: int
    position: int
    level: NotRequired[int]


class ExportedState(TypedDict):
    stream: int
    position: int
    data: bytes
    done: bool
    log_time: int


EXPORT_STATE = Operation(
    "export_state", ExportState, ExportedState, "admin", "group leader", audit="first read", page_bytes=256 * KIB
)
"""The next bytes of a fenced partition's state, perhaps none. If the leader cannot continue `stream` at
`position`, it starts another at position 0."""


class ImportProgress(TypedDict):
    """An import has the batches below the offset `copied`, and `size` bytes of the state's `stream`.
    `level` is its cluster's feature level.
    """

    copied: int
    stream: int
    size: int
    verified: bool
    log_time: int
    level: NotRequired[int]


class ImportBatches(InMove):
    data: bytes
    position: int
    size: Annotated[int, Field(high=MAX_BATCH_BYTES + (1 << 20))]
    shift: TimeShift


IMPORT_BATCHES = Operation("import_batches", ImportBatches, ImportProgress, "admin", "group leader", audit="first read")
"""Takes `data` as the bytes at `position` of a piece of `size` bytes, and appends the piece once it is
complete. A `size` of 0 begins the import. `shift` is this group's log time less the source's."""


class ImportState(InMove):
    stream: int
    position: int
    data: bytes


IMPORT_STATE = Operation("import_state", ImportState, ImportProgress, "admin", "group leader", audit="first read")
"""Appends to the state's `stream`. Another stream replaces it, starting at position 0."""


class VerifyImport(InMove):
    stream: int
    shift: TimeShift


VERIFY_IMPORT = Operation("verify_import", VerifyImport, ImportProgress, "admin", "group leader", audit="first read")
"""Decodes a part of the complete state. Repeat it until `verified`. Fails with Corrupted if the state is
damaged or a needed message is missing."""

GetLoads = TypedDict("GetLoads", {"start": int, "stop": int | None})


class LoadPage(TypedDict):
    partitions: list[Annotated[tuple[int, int, int, int], "queue, partition, bytes, traffic"]]
    free_bytes: int
    next: int | None


PARTITION_LOADS = Operation("partition_loads", GetLoads, LoadPage, "node")
"""What this node stores and has served of the queues with ids in [`start`, `stop`), in pages."""

MoveCopyRow = Annotated[tuple[int, int, int, bool], "move, copied, total, fenced"]
Copies = TypedDict("Copies", {"copies": list[MoveCopyRow]})
MOVE_COPIES = Operation("move_copies", Empty, Copies, "node")
"""The progress, in bytes, of the moves that this node drives."""

GetHoldings = TypedDict("GetHoldings", {"group": GroupId, "version": int})
HoldingRow = Annotated[tuple[int, int, str, int], "queue, partition, phase, move"]
Holdings = TypedDict("Holdings", {"partitions": list[HoldingRow]})
GROUP_HOLDINGS = Operation("group_holdings", GetHoldings, Holdings, "node", "group leader", linearizable=True)
"""The partitions in which the group differs from the metadata, whose version must be at least `version`."""

OfMove = TypedDict("OfMove", {"group": GroupId, "move": int})
ReadyParts = TypedDict("ReadyParts", {"ready": int})
GROUP_MOVE_READY = Operation("group_move_ready", OfMove, ReadyParts, "node", "group leader", linearizable=True)
"""How many of a move's partitions this group has fenced or verified."""
