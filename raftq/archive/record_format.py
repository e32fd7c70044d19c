"""Defines the records of a log archive and the names of its files; see docs/STORAGE_FORMAT.md.

An archive divides each group's log into *intervals*: a snapshot, and the entries after it. A hash chain of
write-once *records* describes them. Each record has the SHA-256 of the one before it, and a list of
changes.

    archive/draft-N-...  a draft: steps that are stored until record N replaces them
    archive/head         the head: the cached result of the records, so that a start need not read them all
    chain/N              record N
    log-G/...            the snapshots, entries and offsets of group G
    pruned/head          the prune notice: which intervals have been deleted

The order of these names matters to a tool that copies a live archive in alphabetical order. It takes the
head and the drafts before the records, so they cannot be ahead of the copied chain. It takes the records
before the files, which were written first. It takes the prune notice last, so that explains any file that
was deleted during the copy.

The structs are stored as JSON, so the names of their fields are part of the format.
"""

import re
import zlib
from collections.abc import Iterable, Iterator
from hashlib import sha256
from typing import Final, Literal, NamedTuple, TypeVar

import msgspec
from msgspec import Struct

from raftq.base.ids import GroupId, Index, Micros, QueueId
from raftq.base.limits import FEATURE_LEVEL
from raftq.broker.metadata.queue_history import KnownQueue
from raftq.broker.metadata.table_rows import Group
from raftq.errors import Corrupted, UnsupportedVersion
from raftq.past.recorded_log import Start

VERSION: Final = 2
_VERSION_WITH_LEVEL: Final = 3
"""For files whose `ArchiveOrigin` has a feature level. Readers of version 2 would ignore that field."""
HEAD: Final = "archive/head"
CHAIN_FOLDER: Final = "chain"
NEWEST_PRUNE: Final = "pruned/head"
IN_DRAFT: Final = "a draft"
"""The name of some entries that have no file of their own yet. Errors show it in place of a file's."""
RECORD_NAME: Final = re.compile(r"chain/(?P<number>\d{12})")
DRAFT_NAME: Final = re.compile(r"archive/draft-(?P<number>\d{12})-\w*-\d{4}")
"""Captures the number of the record that will replace the draft."""
FILE_NAME: Final = re.compile(r"log-(?P<group>\d+)/(?P<number>\d{8})-(?P<digest>[0-9a-f]{16,})\.(?P<kind>\w+)")
"""Matches what `file_name` returns."""

_MAGIC: Final = b"raftq-archive"
_FIRST_LINE: Final = re.compile(_MAGIC + rb" (?P<version>\d{1,9}) (?P<checksum>\w+)")
_SLICE_LENGTH_BYTES: Final = 4
Decoded = TypeVar("Decoded")
FileKind = Literal["entries", "snapshot", "offsets"]


class ArchiveFile(Struct, frozen=True, omit_defaults=True):
    """An immutable file. `digest` is the SHA-256 of its stored bytes."""

    name: str
    size: int
    digest: str
    is_encrypted: bool = False
    inline: bytes = b""
    """The bytes themselves, if they are in memory. Entries that only a draft has get the name `IN_DRAFT`."""


class LogBreak(Struct, frozen=True):
    """Why an interval does not continue the archive, which had reached `index` and `log_time`.

    After a "gap", the cluster no longer had the next entry. After a "fork", it had another log.
    """

    kind: Literal["gap", "fork"]
    index: Index
    log_time: Micros


class ArchivedInterval(Struct, frozen=True, omit_defaults=True):
    """A group's state at `start`, and its entries from there to `end`. It can be replayed by itself."""

    group: GroupId
    number: int
    start: Start
    end: Start
    snapshot: ArchiveFile | None
    """The state at `start`. The beginning of a log needs none."""
    after: LogBreak | None = None
    """Set if the interval does not continue the one before it."""
    chunks: tuple[ArchiveFile, ...] = ()
    """The files of entries, in order."""
    first_time: Micros = Micros(0)
    """The log time of its first entry."""
    term: int = 0
    """The term of the entry at `end`, or 0 if it is unknown."""
    offsets_file: ArchiveFile | None = None
    """Holds its `IntervalOffsets`, once it is sealed: closed to further entries."""
    lacks_record: bool = False
    """Whether a record that named some of its files is lost."""

    @property
    def files(self) -> tuple[ArchiveFile, ...]:
        """The files that a replay reads."""
        return (self.snapshot, *self.chunks) if self.snapshot else self.chunks

    @property
    def stored_files(self) -> list[ArchiveFile]:
        """All its files in the store, which leaves out the entries that only a draft has."""
        files = (*self.files, self.offsets_file)
        return [file for file in files if file is not None and file.name != IN_DRAFT]

    @property
    def is_replayable(self) -> bool:
        """Whether the records name all the files that a replay needs."""
        has_state = self.snapshot is not None or self.start.index == 0
        return has_state and not self.lacks_record

    @property
    def is_placeholder(self) -> bool:
        """Whether it has no files, and only marks where a log ended whose intervals are all pruned."""
        return self.start.index > 0 and not self.files and self.start == self.end

    @property
    def since(self) -> Micros:
        """The log time at which it begins. The beginning of a log has none, so its first entry counts."""
        return self.start.log_time if self.start.log_time != 0 else self.first_time

    @property
    def entries(self) -> int:
        return self.end.index - self.start.index

    @property
    def entry_bytes(self) -> int:
        return sum(file.size for file in self.chunks)


class OffsetRange(NamedTuple):
    """The half-open range of a partition's offsets in an interval. It is stored as an array, in this order."""

    queue: int
    partition: int
    start: int
    stop: int


class IntervalOffsets(Struct, frozen=True):
    """The offsets that were published in an interval, by which the search for a message can skip it."""

    offsets: tuple[OffsetRange, ...] | None = None
    """None if they are unknown, so that the interval must be searched."""

    def may_hold(self, queue: int, partition: int, offset: int) -> bool:
        if self.offsets is None:
            return True
        for published in self.offsets:
            is_same_partition = published.queue == queue and published.partition == partition
            if is_same_partition and published.start <= offset < published.stop:
                return True
        return False


class ArchiveOrigin(Struct, frozen=True, omit_defaults=True):
    """Which archive a record belongs to, and which cluster the archive belongs to."""

    clusters: tuple[str, ...] = ()
    """The cluster's ids: the original one first, then those from forced recoveries and moves to new addresses."""
    owner: str = ""
    """The id of the cluster that was last archived."""
    founders: tuple[tuple[str, int], ...] = ()
    """The name and incarnation of each initial member, from which the metadata group's state starts."""
    created_at: int = 0
    """When the archive was begun. It tells two archives of one cluster apart."""
    salt: bytes = b""
    """The salt for deriving a key from the passphrase. It is empty if nothing is encrypted."""
    key_check: bytes = b""
    """An empty text, encrypted, by which a wrong passphrase is recognized."""
    level: int = 0
    """The feature level that replaying the logs needs, or 0 if that is below 7."""

    def __post_init__(self) -> None:
        # A replay passes over the commands that it does not know, and would give a wrong state.
        if self.level > FEATURE_LEVEL:
            raise UnsupportedVersion(f"the log archive needs feature level {self.level}; upgrade raftq to read it")

    @property
    def format_version(self) -> int:
        return _VERSION_WITH_LEVEL if self.level else VERSION

    @property
    def original_cluster(self) -> str | None:
        return self.clusters[0] if self.clusters else None

    def is_same_archive(self, other: "ArchiveOrigin") -> bool:
        is_same_cluster = self.original_cluster == other.original_cluster
        return is_same_cluster and self.created_at == other.created_at


class GroupListing(Struct, frozen=True, omit_defaults=True):
    """The groups that the cluster had at the log time `listed_at`."""

    listed_at: Micros = Micros(0)
    followed: tuple[GroupId, ...] = ()
    """The groups that are being copied. A forced recovery or --no-users can end that for one."""
    absent_at: dict[GroupId, Micros] = {}
    """For each group that is not archived yet, a time at which it did not exist, or 0 if none is known."""


class IntervalBegun(Struct, frozen=True, tag="began"):
    """A group has a new interval."""

    interval: ArchivedInterval


class EntriesAdded(Struct, frozen=True, tag="added"):
    """A group's newest interval, `number`, has gained the entries after `start`, up to `end`."""

    group: GroupId
    number: int
    start: Start
    end: Start
    first_time: Micros
    term: int
    files: tuple[ArchiveFile, ...]


class IntervalSealed(Struct, frozen=True, tag="sealed"):
    """A group's newest interval gets no more entries, so the ranges of its offsets are known."""

    group: GroupId
    number: int
    offsets_file: ArchiveFile


class SupersededQueue(Struct, frozen=True):
    """A queue as the catalog had it up to the log time `until`. A restore has undone some of that, or reused its id."""

    known: KnownQueue
    until: Micros


class CatalogUpdated(Struct, frozen=True, omit_defaults=True, tag="cataloged"):
    """All groups, the queues that are new or changed, and those that are dropped. It has no credentials."""

    groups: dict[int, Group] = {}
    queues: dict[QueueId, KnownQueue] = {}
    forgotten: tuple[QueueId, ...] = ()
    superseded: tuple[SupersededQueue, ...] | None = None
    """All of them, oldest first, or None if they are unchanged."""


class IntervalsPruned(Struct, frozen=True, tag="pruned"):
    """The oldest intervals of some groups are dropped, and their files may be deleted."""

    firsts: dict[GroupId, int]
    """The number of the oldest interval that stays, for every group that was ever pruned."""


ArchiveStep = IntervalBegun | EntriesAdded | IntervalSealed | CatalogUpdated | IntervalsPruned


class ArchiveRecord(Struct, frozen=True, omit_defaults=True):
    """One link of the chain, or a draft. A draft has the `number` of the record that will replace it."""

    number: int
    previous: str
    """The SHA-256 of the record before it or, in a draft, of the record or draft before it."""
    origin: ArchiveOrigin
    written_at: int
    """The time on the archiver's wall clock."""
    writer: str
    """The name of that archiver's lock."""
    listing: GroupListing
    untils: dict[GroupId, Micros]
    """For each group, the log time up to which no entry follows the archived ones."""
    steps: tuple[ArchiveStep, ...] = ()
    drafts: int = 0
    """How many drafts it replaces."""
    restates: bool = False
    """Whether its steps rebuild the whole archive from nothing, because an earlier record is damaged.

    The digests of later records then do not depend on the broken part of the chain.
    """


class PruneNotice(Struct, frozen=True):
    """What was pruned as of the record `number`, for a reader or a copy that has fewer records."""

    origin: ArchiveOrigin
    number: int
    firsts: dict[GroupId, int]


def folder(group: int) -> str:
    return f"log-{group}"


def file_name(group: int, number: int, kind: FileKind, digest: str) -> str:
    """The name of a file of interval `number`.

    `digest` must not have 32 digits, by which `legacy` recognizes a file of format 1.
    """
    return f"{folder(group)}/{number:08}-{digest}.{kind}"


def record_name(number: int) -> str:
    return f"{CHAIN_FOLDER}/{number:012}"


def draft_name(number: int, previous: str, count: int) -> str:
    """The name of draft `count` for the record that will have this `number` and `previous`."""
    return f"archive/draft-{number:012}-{previous[:8]}-{count:04}"


def digest_of(data: bytes) -> str:
    return sha256(data).hexdigest()


def encode(value: object, *, is_compressed: bool = False, version: int = VERSION) -> bytes:
    """The line `raftq-archive VERSION CHECKSUM`, followed by the value as JSON."""
    payload = msgspec.json.encode(value)
    if is_compressed:
        payload = zlib.compress(payload, level=1)
    return b"%s %d %s\n%s" % (_MAGIC, version, _checksum(version, payload), payload)


def version_of(name: str, data: bytes) -> int:
    """Verify a file's checksum, and return its format version. Raises: Corrupted, UnsupportedVersion."""
    line, _, payload = data.partition(b"\n")
    header = _FIRST_LINE.fullmatch(line)
    # The checksum covers the version, so that a flipped digit is damage and not a request to upgrade.
    if header is None or header["checksum"] != _checksum(int(header["version"]), payload):
        raise Corrupted(f"{name} does not match its checksum")
    version = int(header["version"])
    if version > _VERSION_WITH_LEVEL:
        raise UnsupportedVersion(f"{name} has format {version}; upgrade raftq to read it")
    return version


def decode(name: str, data: bytes, kind: type[Decoded]) -> Decoded:
    """Verify a file's checksum and decode its JSON. Raises: Corrupted, UnsupportedVersion."""
    version_of(name, data)
    _, _, payload = data.partition(b"\n")
    try:
        is_compressed = not payload.startswith(b"{")
        if is_compressed:
            payload = zlib.decompress(payload)
        return msgspec.json.decode(payload, type=kind)
    except (zlib.error, msgspec.DecodeError) as error:
        raise Corrupted(f"{name} is invalid: {error}") from error


def _checksum(version: int, payload: bytes) -> bytes:
    return digest_of(b"%d%s" % (version, payload)).encode()


def join_slices(slices: Iterable[bytes]) -> bytes:
    """Join the slices of a snapshot, each preceded by its length."""
    return b"".join(len(data).to_bytes(_SLICE_LENGTH_BYTES, "little") + data for data in slices if data)


def split_slices(data: bytes) -> Iterator[bytes]:
    position = 0
    while position < len(data):
        start = position + _SLICE_LENGTH_BYTES
        length = int.from_bytes(data[position:start], "little")
        position = start + length
        yield data[start:position]
