"""Declares the RPCs that return a cluster's logs and snapshots in chunks, for replays, audits and archives.

A reader takes a *log lease* to keep compaction from deleting the entries and files that it is reading.
"""

from typing import Annotated, Final, NotRequired, TypedDict

from raftq.base import levels
from raftq.base.ids import GroupId, Index, Micros, PartitionNumber
from raftq.base.limits import KIB, MIB, SECOND, SNAPSHOT_CHUNK_BYTES
from raftq.base.wire.operations.declaration import (
    Empty,
    Field,
    GroupNumber,
    GroupRequest,
    Operation,
    PartitionField,
    Positive,
    QueueNumber,
    Word,
)


class GetExtent(GroupRequest):
    level: NotRequired[int]


class LogExtent(TypedDict):
    starts: list[Annotated[tuple[Index, Micros, bytes], "index, log_time, chain"]]
    since: Micros
    last: Index
    until: Micros
    level: NotRequired[int]


LOG_EXTENT = Operation("log_extent", GetExtent, LogExtent, "audit", "group leader")
"""Describes the part of a group's log that can be replayed. A replay can start after any of `starts`, which are
snapshots or index 0 for the empty state. `last` is the last index; `since` and `until` bound the available log
times. This operation, `log_entries` and `log_snapshot` also serve group 0. `level` is the highest feature level
that the caller knows. A log at a higher level is refused. The reply has the log's `level`."""

GetEntries = TypedDict("GetEntries", {"group": GroupNumber, "first": Positive})
Entries = TypedDict("Entries", {"entries": bytes})
LOG_ENTRIES = Operation("log_entries", GetEntries, Entries, "audit", "group leader", page_bytes=256 * KIB)
"""Complete committed entries from `first` on, in log format: at least one, and about 256 KiB. Fails
with MomentOutOfRange outside the retained log."""

LOG_REPLICA_ENTRIES = Operation("log_replica_entries", GetEntries, Entries, "audit", page_bytes=256 * KIB)
"""Like `log_entries`, from the responding node's own replica. Replicas compact independently, so a follower can
have entries that its leader lacks. Fails with MomentOutOfRange if the node has no replica."""

GetSnapshot = TypedDict("GetSnapshot", {"group": GroupNumber, "index": Positive, "position": int})
SnapshotChunk = TypedDict("SnapshotChunk", {"data": bytes, "done": bool})
LOG_SNAPSHOT = Operation("log_snapshot", GetSnapshot, SnapshotChunk, "audit", "group leader", page_bytes=256 * KIB)
"""A chunk of the snapshot's body, starting at `position`."""


class FindEntry(GroupRequest):
    queue: QueueNumber
    partition: PartitionField
    offset: int


FoundEntry = TypedDict("FoundEntry", {"entry": bytes})
LOG_FIND = Operation("log_find", FindEntry, FoundEntry, "audit", "group leader", page_bytes=MIB)
"""The entry that published the message; empty if its body is not stored."""


GetMoves = TypedDict("GetMoves", {"queue": QueueNumber})


class PastMoves(TypedDict):
    moves: list[
        Annotated[
            tuple[int, PartitionNumber, GroupId, GroupId, Micros, str],
            "move, partition, source, target, decided_at, note",
        ]
    ]


LOG_MOVES = Operation("log_moves", GetMoves, PastMoves, "audit", "metadata leader", linearizable=True)
"""The last 16 switched moves of each partition of the queue, oldest first, which tell whose logs hold
its history. Group 0 is another cluster, which `note` names."""


class ArchiveDestination(TypedDict):
    destination: Annotated[int, Field(high=(1 << 62) - 1)]


class FoundArchive(TypedDict):
    is_known: bool


NOTE_ARCHIVE = Operation(
    "note_archive", ArchiveDestination, Empty, "audit", "metadata leader", needs=levels.KNOWN_ARCHIVES
)
"""Remembers that the cluster has a log archive at a `destination`, which is a hash of its path or URL."""
FIND_ARCHIVE = Operation(
    "find_archive",
    ArchiveDestination,
    FoundArchive,
    "audit",
    "metadata leader",
    needs=levels.KNOWN_ARCHIVES,
    linearizable=True,
)
"""Whether `note_archive` has named this `destination`."""


class SetLease(TypedDict):
    lease: int
    holder: Annotated[str, Field(low=1, high=64)]
    ttl_us: Annotated[int, Field(high=3_600 * SECOND)]
    after: NotRequired[Annotated[list[tuple[GroupId, Index]], Field(high=10_000)] | None]
    hold_others: NotRequired[bool | None]


ARCHIVER_HOLDER: Final = "archive"
SPARK_HOLDER: Final = "spark"


class LeaseReply(TypedDict):
    refused: str | None
    is_ended: NotRequired[bool]


LOG_LEASE = Operation("log_lease", SetLease, LeaseReply, "audit")
"""Takes or replaces the caller's log lease with the number `lease` on the responding node; a `ttl_us` of 0 ends
it. `after` pairs groups with the index after which their entries stay whole, and `hold_others` keeps all
entries of other groups. `refused` is the reason if the node does not grant it. With `is_ended`, an
administrator has ended it, and the node refuses that number until the caller ends it too or stops requesting
it. An archiver, for which nodes reserve capacity, has `hold_others` and the `holder` "archive"."""


class LogLeaseShare(TypedDict):
    """What a log lease keeps on one node, where it expires in `left_us` unless it is renewed.

    It keeps `entries` log entries of `entry_groups` groups, and the listed files of `file_groups` groups.
    Of those files, compaction would have deleted `file_bytes`.
    """

    node: str
    age_us: int
    left_us: int
    entry_groups: int
    entries: int
    file_groups: int
    file_bytes: int


class LogLeaseInfo(TypedDict):
    """A log lease. `owner` is null if it was taken in an open cluster, and `holder` is the reader's text.

    With `all_groups` it keeps the entries of every group, and survives restarts.
    """

    id: str
    owner: str | None
    holder: str
    all_groups: bool
    nodes: list[LogLeaseShare]


class LogLeaseList(TypedDict):
    """The log leases of a cluster. `problems` has the reason for each node that could not be queried."""

    leases: list[LogLeaseInfo]
    problems: dict[str, str]


LIST_LOG_LEASES = Operation("list_log_leases", Empty, LogLeaseList, "admin", audit="denials")
"""The log leases on all nodes."""


class EndLogLeases(TypedDict, total=False):
    id: Word | None
    owner: Word | None


class EndedLogLeases(TypedDict):
    """The log leases that were ended. They may remain on the nodes in `problems`, which has the reasons."""

    ended: list[LogLeaseInfo]
    problems: dict[str, str]


END_LOG_LEASES = Operation("end_log_leases", EndLogLeases, EndedLogLeases, "admin")
"""Ends either the log lease `id` or all those of the user `owner`, on all nodes."""


class ListFiles(TypedDict, total=False):
    lease: int | None
    group: GroupNumber | None
    after: Annotated[str, Field(high=255)] | None


class FileNames(TypedDict):
    node: str
    incarnation: int
    names: list[str]
    more: bool
    tail: Annotated[tuple[str, int], "name, length"] | None


LOG_FILES = Operation("log_files", ListFiles, FileNames, "audit")
"""The responding node's own log files, sorted, after the name `after`: those of `group`, or without it
those of the data directory. `tail` is the segment being written and its length so far. Under the log
lease `lease`, a group's first listing is repeated, and its files stay readable as they were."""


class ReadFile(TypedDict):
    lease: NotRequired[int | None]
    group: NotRequired[GroupNumber | None]
    file: Annotated[str, Field(low=1, high=255)]
    position: Annotated[int, Field(high=1 << 48)]
    length: Annotated[int, Field(high=SNAPSHOT_CHUNK_BYTES)]


FileChunk = TypedDict("FileChunk", {"incarnation": int, "data": bytes, "size": int | None})
LOG_READ = Operation("log_read", ReadFile, FileChunk, "audit", page_bytes=256 * KIB)
"""A part of a file that `log_files` lists. `size` is that of the whole file, or null if it is gone.
Both operations renew the log lease that they name in `lease`."""
