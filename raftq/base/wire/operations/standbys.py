"""Declares the RPCs that keep standby queues up to date and promote them.

A standby queue is a disaster-recovery copy of a queue in another cluster, which a mirror process updates. Each
consistent update is a checkpoint, numbered by `generation`. The mirror's `run` is a fencing token: once a
higher run has claimed the queue, or the queue is promoted, the mirror's requests fail with ProducerFenced.
"""

from fnmatch import fnmatchcase
from typing import Annotated, Any, NotRequired, TypedDict

from raftq.base.ids import QueueId
from raftq.base.wire.operations.backups import HistoryMark
from raftq.base.wire.operations.declaration import (
    Empty,
    Field,
    Freshness,
    GroupNumber,
    Operation,
    PageStart,
    PartitionField,
    QueueName,
    QueueNumber,
    Timestamp,
    Word,
)
from raftq.base.wire.operations.moves import ImportBatches, ImportProgress, InMove, MoveNumber, TimeShift
from raftq.base.wire.operations.queues import QueueDefinition, QueueTies, StoredConfig


def matches(patterns: str, name: str) -> bool:
    """Whether `name` matches one of the comma-separated `patterns`, which may have shell wildcards."""
    return any(fnmatchcase(name, each.strip()) for each in patterns.split(","))


def plain_names(patterns: str) -> list[str]:
    """Those of the patterns that have no wildcard."""
    found = (each.strip() for each in patterns.split(","))
    return [each for each in found if each and not any(sign in each for sign in "*?[")]


class StandbyStatus(TypedDict):
    """A standby queue.

    `state` is "copying" until the first copy is complete, then "standby", "promoting" and "promoted".

    The copy is the queue `source_queue` of the cluster `source` with all that was confirmed before
    `cut_at`, `lag_us` ago. Its partitions have the next offsets `ends`. A promoted queue has no `lag_us`.

    Queues that transactions use together have one `family`, and a `reach` as in `QueueTies`; others have 0.

    `mark` is what `mark_history` returned on the primary after that copy. `is_full` says that the mirror finds no room
    for the next copy. `quiet_us` is how long ago it last reported new messages, if that was in the last 10 seconds.
    `expects_sends` says that it reaches the primary, and that another message is likely at the senders' recent pace.
    """

    name: str
    queue: QueueDefinition
    state: str
    source: str
    source_queue: QueueId
    run: int
    generation: int
    cut_at: int
    lag_us: int | None
    ends: list[int]
    family: int
    reach: int
    mark: NotRequired[HistoryMark]
    is_full: NotRequired[bool]
    quiet_us: NotRequired[int]
    expects_sends: NotRequired[bool]


class GetStandbys(TypedDict):
    after: PageStart
    fresh: bool


class StandbyPage(Freshness):
    queues: list[StandbyStatus]
    next: int | None
    cluster: str
    now: int
    level: int


STANDBY_QUEUES = Operation("standby_queues", GetStandbys, StandbyPage, "authenticated")
"""A page of the standby and promoted queues that the caller may see. With `fresh`, from the metadata leader."""


class CreateStandby(TypedDict):
    name: QueueName
    config: Annotated[StoredConfig, Field("map")]
    ties: NotRequired[Annotated[QueueTies, Field("map")] | None]
    source: Annotated[str, Field(low=32, high=32)]
    source_queue: QueueNumber
    run: MoveNumber
    creator: NotRequired[Word | None]


OneStandby = TypedDict("OneStandby", {"standby": StandbyStatus})
CREATE_STANDBY = Operation("create_standby", CreateStandby, OneStandby, "admin", "metadata leader", linearizable=True)
"""Creates a standby queue, or returns the one that this run has created. Fails if the name is taken.
The `creator` is recorded if this cluster has a user of that name."""

OfRun = TypedDict("OfRun", {"id": QueueNumber, "run": MoveNumber})
CLAIM_STANDBY = Operation("claim_standby", OfRun, OneStandby, "admin", "metadata leader")
"""Takes a standby queue over from all mirrors with a lower fencing token, `run`. Run 2^62 keeps the queue as it
is, until it is promoted or deleted."""


class UpdateStandby(OfRun):
    config: Annotated[StoredConfig, Field("map")]
    ties: NotRequired[Annotated[QueueTies, Field("map")] | None]


UPDATE_STANDBY = Operation("update_standby", UpdateStandby, OneStandby, "admin", "metadata leader", linearizable=True)
"""Replaces the stored configuration, and adds partitions if it has more. With `ties`, they all go to the last of
its `groups` unless that is 0, and its use in transactions is recorded."""

DELETE_STANDBY = Operation("delete_standby", OfRun, Empty, "admin", "metadata leader")
"""Deletes a standby queue with its messages."""


class CommitStandbys(TypedDict):
    run: MoveNumber
    generation: MoveNumber
    cut_at: Timestamp
    ends: dict[str, Any]
    epoch: NotRequired[int]
    mark: NotRequired[int]


COMMIT_STANDBYS = Operation("commit_standbys", CommitStandbys, Empty, "admin", "metadata leader", audit="first read")
"""Declares the checkpoint `generation` complete for all the queues in `ends`, or for none. `ends` has the
partitions' next offsets by queue id, in decimal. `cut_at` is a time of this cluster. `epoch` and `mark` are
from the primary's `mark_history`, and need feature level 10."""


class StandbyReport(TypedDict):
    source: str
    followed: list[QueueId]
    missing: dict[str, int]
    split: list[QueueId]


class ReportStandbys(TypedDict):
    report: Annotated[StandbyReport, Field("map")]


REPORT_STANDBYS = Operation("report_standbys", ReportStandbys, Empty, "admin", audit="first read")
"""Tells this node what the mirror of the standbys `followed` has found, in place of any earlier report on one of
them. `missing` has the ids of the queues of `source` that have no standby, by the names that those would have.
`split` has the standbys that are not in the groups of the queues that share their transactions."""


class StandbyNotice(TypedDict):
    busy: list[QueueId]
    full: list[QueueId]
    expected: NotRequired[list[QueueId]]


class NoteStandbys(TypedDict):
    notice: Annotated[StandbyNotice, Field("map")]


NOTE_STANDBYS = Operation("note_standbys", NoteStandbys, Empty, "admin", audit="first read")
"""Tells this node, for 10 seconds, the ids of the standbys whose mirror has just found or copied new messages (`busy`),
and of those for whose next checkpoint it finds no room (`full`). `expected` sets `expects_sends` for 1.5 seconds."""


class PromoteQueues(TypedDict):
    patterns: Annotated[str, Field(low=1, high=1 << 16)]
    force: bool


class Promoted(TypedDict):
    queues: list[QueueId]
    missing: list[str]
    recreated: list[str]
    split: list[QueueId]


PROMOTE_QUEUES = Operation("promote_queues", PromoteQueues, Promoted, "admin", "metadata leader", linearizable=True)
"""Promotes the standby queues that match the comma-separated patterns, and their dead-letter queues, in one
step. It returns them all, but without `force` it leaves those that are still "copying" as they are.
`missing` and `split` are the matching queues of `report_standbys`. A missing queue is in `recreated` instead if
the standby of its name copies an earlier queue of the same cluster."""


class FollowPartition(InMove):
    source_queue: QueueNumber
    committed: int
    single_at: NotRequired[int]


class FollowedPartition(TypedDict):
    copied: int
    last_batch: Annotated[tuple[int, int], "offset, checksum"]
    generation: int
    log_time: int
    single: NotRequired[int]
    needed_end: NotRequired[int]


FOLLOW_PARTITION = Operation(
    "follow_partition", FollowPartition, FollowedPartition, "admin", "group leader", audit="first read"
)
"""Begins the run `move` in one partition, and drops its states above the `committed` checkpoint. The reply has
the highest checkpoint that the group knows to be committed. If the standby stores the offset `single_at`, then
`single` is the checksum of that message as a one-message batch of the queue `source_queue`.
`needed_end` follows the last message up to `single_at` that a saved state needs, and is 0 if there is none."""


class StandbyBatches(ImportBatches):
    lacking_bytes: NotRequired[int]


class StandbyImportProgress(ImportProgress):
    room_bytes: int


STANDBY_BATCHES = Operation(
    "standby_batches", StandbyBatches, StandbyImportProgress, "admin", "group leader", audit="first read"
)
"""As `import_batches`, for the run `move`. `room_bytes` is the free space above the reserve on the group's fullest
node, and may be negative. A larger piece fails with StorageFull, unless a quarter of the reserve makes room for
`lacking_bytes`: all that the next checkpoint lacks. Send that only if the checkpoint frees as much."""

MEASURED_RANGES_MAX = 1_000


class MeasureStandby(TypedDict):
    group: GroupNumber
    queue: QueueNumber
    partition: PartitionField
    ranges: list[list[int]]


class MeasuredStandby(TypedDict):
    stored_bytes: int
    room_bytes: int


MEASURE_STANDBY = Operation(
    "measure_standby", MeasureStandby, MeasuredStandby, "admin", "group leader", audit="first read"
)
"""The size of a standby partition's batches that lie within `ranges`, which are up to 1,000 pairs of a first offset
and the one after the last. `room_bytes` is as for `standby_batches`."""


class StageState(InMove):
    generation: MoveNumber
    base: int
    position: int
    data: bytes


StagedState = TypedDict("StagedState", {"log_time": int})
STAGE_STATE = Operation("stage_state", StageState, StagedState, "admin", "group leader", audit="first read")
"""Appends to a checkpoint's state. `data` is a delta against the saved checkpoint `base`."""


class SaveState(InMove):
    generation: MoveNumber
    committed: int
    shift: TimeShift
    arrived: str
    compares: bool


SavedState = TypedDict("SavedState", {"saved": bool})
SAVE_STATE = Operation("save_state", SaveState, SavedState, "admin", "group leader", audit="first read")
"""Decodes a part of the staged state. Repeat it until `saved`. Fails with Corrupted if a needed message is
missing; with `compares`, also if the committed state had finished it. `arrived` names the subscriptions whose
dead letters in flight have reached their target, separated by spaces."""


class GetRevisions(TypedDict):
    group: GroupNumber
    partitions: list[list[int]]
    level: NotRequired[int]


class Revisions(TypedDict):
    partitions: list[Annotated[tuple[int, int], "revision, next_offset"]]
    log_time: int


PARTITION_REVISIONS = Operation(
    "partition_revisions", GetRevisions, Revisions, "admin", "group leader", linearizable=True, audit="first read"
)
"""For pairs of queue id and partition, a number that changes whenever the partition does; 0 if it is not here.
`level` is the standby's feature level."""
