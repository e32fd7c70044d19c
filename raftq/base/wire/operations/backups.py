"""Declares the RPCs that back up a running cluster and restore its users.

A backup copies a *cut*, which has no ack without the sends before it. To get it, `backup_hold` briefly
freezes each group, `backup_capture` records its partitions, and `backup_release` unfreezes it. The state and
the batches are then read in pages. A cut exists only in the memory of a group's leader. Once it is lost,
requests that name it fail with SessionExpired.
"""

import re
from typing import Annotated, Any, NotRequired, TypedDict

from raftq.base import levels
from raftq.base.ids import GroupId, QueueId
from raftq.base.limits import KIB, MIB, SECOND
from raftq.base.text.commands import queue_command
from raftq.base.wire.operations.declaration import (
    Empty,
    Field,
    GroupNumber,
    Operation,
    PartitionField,
    QueueNumber,
    Timestamp,
)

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


_SHIPMENT = "queue, partition, subscription, to_queue, to_partition, producer, sequence"
ShipmentRow = Annotated[tuple[int, int, str, int, int, int, int], _SHIPMENT]
HeldGroup = TypedDict("HeldGroup", {"cut": int, "shipments": list[ShipmentRow]})
BACKUP_HOLD = Operation("backup_hold", HoldGroup, HeldGroup, "admin", "group leader", audit="first read")
"""Freezes the group for a cut, which has no ack without the sends before it: pauses retention, and defers acks
and most other commands for at most `hold_us`. `shipments` are the batches of dead letters in flight."""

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
