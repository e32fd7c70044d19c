"""Declares the RPCs for disaster recovery: backups of a running cluster, and standby queues.

A backup copies a *cut*, which has no ack without the sends before it. To get it, `backup_hold` briefly
freezes each group, `backup_capture` records its partitions, and `backup_release` unfreezes it. The state and
the batches are then read in pages. A cut exists only in the memory of a group's leader. Once it is lost,
requests that name it fail with SessionExpired.

A standby queue is a disaster-recovery copy of a queue in another cluster, which a mirror process updates. Each
consistent update is a checkpoint, numbered by `generation`. The mirror's `run` is a fencing token: once a
higher run has claimed the queue, or the queue is promoted, the mirror's requests fail with ProducerFenced.
"""

import re
from fnmatch import fnmatchcase
from typing import Annotated, Any, NotRequired, TypedDict

from raftq.base import levels
from raftq.base.ids import GroupId, QueueId
from raftq.base.limits import KIB, MIB, SECOND
from raftq.base.text.shell_commands import queue_command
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
from raftq.base.wire.operations.move_rpcs import ImportBatches, ImportProgress, InMove, MoveNumber, TimeShift
from raftq.base.wire.operations.queue_rpcs import QueueDefinition, QueueTies, StoredConfig

BACKUP_LEASE_US = 30 * SECOND
BACKUP_HOLD_US_MAX = 60 * SECOND
BACKUP_CAPTURES_MAX = 100


class LeaseBackup(TypedDict):
    run: Annotated[int, Field(low=1, high=1 << 62)]
    is_running: bool
    cut_at: Timestamp
    damaged_files: NotRequired[Annotated[int, Field(low=0, high=1 << 32)]]


BACKUP_LEASE = Operation(
    "backup_lease", LeaseBackup, Empty, "admin", "metadata leader", linearizable=True, audit="first read"
)
"""Keeps moves and other backups from starting for 30 seconds, or ends that. `run` is a random number.
`cut_at` is the time of a backup that is now complete, or 0. `damaged_files` is how many marked files the run
has found in its store, for a metric."""

GetCatalog = TypedDict("GetCatalog", {"position": int, "digest": NotRequired[bytes | None]})


class NodeHistory(TypedDict):
    unbroken_us: int
    recovery: int
    runs: list[Annotated[tuple[int, int], "run, generation"]]
    members: list[Annotated[tuple[int, int], "run, generation"]]


class CatalogPage(TypedDict):
    data: bytes
    size: int
    digest: bytes
    now: int
    history: NotRequired[NodeHistory]
    epochs: NotRequired[list[Annotated[tuple[int, int, int], "id, first, last"]]]


class CatalogQueue(TypedDict):
    id: QueueId
    name: str
    config: dict[str, Any]
    groups: list[GroupId]
    family: int
    reach: int
    creator: str


class Catalog(TypedDict):
    """The cluster's queues and settings, as a backup stores them.

    `obstacle` says why a cut may miss a queue now. `settings` has those that differ from their defaults.

    `incomplete` names the queues whose messages have yet to arrive from a backup or another cluster.
    `imported` names those that have arrived, as far as each queue's own history of moves goes back.
    The queues in `deleting` may still have messages for their dead-letter queues.
    `forwarding` has those of them whose delete is forced, each with the name of its dead-letter queue.
    Those in `creating` may lack some of their partitions. `schedules` has the records of `list_schedules`.
    """

    cluster: str
    is_secured: bool
    obstacle: str
    queues: list[CatalogQueue]
    incomplete: list[str]
    imported: list[str]
    deleting: list[QueueId]
    forwarding: list[tuple[QueueId, str]]
    creating: list[QueueId]
    next_queue: int
    settings: dict[str, Any]
    schedules: NotRequired[list[list[Any]]]


BACKUP_CATALOG = Operation(
    "backup_catalog",
    GetCatalog,
    CatalogPage,
    "admin",
    "metadata leader",
    linearizable=True,
    audit="first read",
    page_bytes=512 * KIB,
)
"""A page of the queue definitions and settings, as JSON. With the first page's `digest`, later pages are of the
same version if the node still has that. Start again if the `digest` changes.
From feature level 10, `epochs` has the marks of `mark_history` that the cluster has not gone back behind.
`history` serves copies without a mark. For `unbroken_us`, the node has run and `recovery`, which
rises with every recovery or abandonment, has not changed. `runs` has the last generation of each recent process on its
data directory, and `members` the latest one of this process and of each linked peer."""

HistoryMark = Annotated[tuple[int, int], "epoch, number"]
Marked = TypedDict("Marked", {"mark": HistoryMark})
MARK_HISTORY = Operation(
    "mark_history", Empty, Marked, "admin", "metadata leader", needs=levels.HISTORY_MARKS, audit="first read"
)
"""Sets a mark in the cluster's history. The cluster has all that it has now for as long as an epoch of
`backup_catalog` has that id, and includes that number."""

BACKUP_USERS = Operation("backup_users", GetCatalog, CatalogPage, "admin", "metadata leader", linearizable=True)
"""The users, paged like `backup_catalog`, with their password verifiers, credentials and master keys, and the
queues' quotas."""

RestoreUser = TypedDict("RestoreUser", {"user": str, "data": bytes})
RESTORE_USER = Operation("restore_user", RestoreUser, Empty, "admin", "metadata leader", linearizable=True)
"""Creates a user from its JSON in `backup_users`. If the user exists, nothing changes."""

RAISE_FLOOR = Operation("raise_floor", Empty, Empty, "admin", "metadata leader", linearizable=True)
"""Makes the partitions of later queues begin at the present floor, because this cluster replaces a lost one that may
have had such queues. It needs feature level 10."""


class HoldGroup(TypedDict):
    group: GroupNumber
    hold_us: Annotated[int, Field(low=1, high=BACKUP_HOLD_US_MAX)]
    defers_sends: NotRequired[bool]


_SHIPMENT = "queue, partition, subscription, to_queue, to_partition, producer, sequence"
ShipmentRow = Annotated[tuple[int, int, str, int, int, int, int], _SHIPMENT]
HeldGroup = TypedDict("HeldGroup", {"cut": int, "shipments": list[ShipmentRow]})
BACKUP_HOLD = Operation("backup_hold", HoldGroup, HeldGroup, "admin", "group leader", audit="first read")
"""Freezes the group for a cut, which has no ack without the sends before it: pauses retention, and defers acks
and most other commands for at most `hold_us`. Sends wait only with `defers_sends`, which release 0.9.0 refuses.
`shipments` are the batches of dead letters in flight."""

InCut = TypedDict("InCut", {"group": GroupNumber, "cut": int})


class CapturePartitions(InCut):
    partitions: Annotated[list[list[int]], Field(high=BACKUP_CAPTURES_MAX)]
    producers: list[list[int]]
    known: NotRequired[list[list[int]] | None]
    level: NotRequired[int]


class CapturedPartitions(TypedDict):
    bounds: list[Annotated[tuple[int, int], "released, next_offset"]]
    sequences: list[int]
    revisions: list[int]
    log_time: int
    term: int
    run: int


BACKUP_CAPTURE = Operation(
    "backup_capture", CapturePartitions, CapturedPartitions, "admin", "group leader", audit="first read"
)
"""Captures partitions, given as pairs of queue id and number. Each of the `producers` is a position in that
list and a producer id, whose next sequence number is returned. With `known`, pairs of position and revision,
it returns `revisions` as `partition_revisions` does, and does not capture the partitions that are unchanged.
`level` is for nodes of release 0.9.0: the highest feature level that the caller knows."""

BACKUP_RELEASE = Operation("backup_release", InCut, Empty, "admin", "group leader", audit="first read")
"""Ends the freeze, and keeps the cut for another 30 seconds. Fails if the freeze had ended by itself."""

BACKUP_END = Operation("backup_end", InCut, Empty, "admin", "group leader", audit="first read")
"""Frees the cut, if it exists."""


class OfCutPartition(InCut):
    queue: QueueNumber
    partition: PartitionField


class BackupBatches(OfCutPartition):
    start: int
    stop: int
    level: NotRequired[int]


class BackedUpBatches(TypedDict):
    data: bytes
    stop: int
    released: int
    end: int
    term: int
    run: int
    lost: NotRequired[list[Annotated[tuple[int, int], "start, stop"]]]
    jumps: NotRequired[list[Annotated[tuple[int, int], "start, stop"]]]
    audit_from: int
    level: NotRequired[int]


BACKUP_BATCHES = Operation(
    "backup_batches", BackupBatches, BackedUpBatches, "admin", "group leader", audit="first read", page_bytes=MIB
)
"""As `export_batches`, up to the offset `stop`. With a `cut` of 0 it reads the current partition.
Settled messages below `audit_from` are beyond their audit retention. `released` is the truncation point.
`run` is the random id of the leader's process, because a cold restore reuses terms. `lost` has the last 100 ranges that
a recovery gave up, and `jumps` those that history has skipped by going back. `level` is as in `backup_capture`. The
reply has the `level` that the state needs."""


class BackupState(OfCutPartition):
    position: int


BackedUpState = TypedDict("BackedUpState", {"data": bytes, "done": bool})
BACKUP_STATE = Operation(
    "backup_state", BackupState, BackedUpState, "admin", "group leader", audit="first read", page_bytes=256 * KIB
)
"""The next bytes of a captured state, perhaps none. Only the last request can be repeated."""


_RESTORE_NOTE = re.compile(r"backup (\d{8}T[\d.]+Z), queue \d+")


def restore_note(backup: str, queue: int) -> str:
    """The note of a restore's import. `queue` is the id in the backup."""
    return f"backup {backup}, queue {queue}"


def restored_backup(note: str) -> str | None:
    """The id of the backup, if this is the note of a restore."""
    found = _RESTORE_NOTE.fullmatch(note)
    return found[1] if found else None


def unfinished_restore(queue: str, backup: str) -> str:
    """Return the error message for a queue whose restore has not finished, with the remedy."""
    return (
        f"queue {queue!r} is being restored from backup {backup}; if `raftq backup restore` was "
        f"interrupted, repeat it with --skip-existing, or run `{queue_command('delete', queue, '--force')}`"
    )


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
