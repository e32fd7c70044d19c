"""The records of a log archive and the names of its files; see docs/STORAGE_FORMAT.md.

Folders are named so that a copy in the order of file names takes the head first, then the records, then
the files that they name, and last the newest prune. Whatever it takes early is then explained later.
"""

import re
import zlib
from collections.abc import Iterable, Iterator
from hashlib import sha256
from typing import Final, Literal, NamedTuple, TypeVar

import msgspec
from msgspec import Struct

from raftq.errors import Corrupted, UnsupportedVersion
from raftq.ids import GroupId, Index, Micros, QueueId
from raftq.metadata.history import KnownQueue
from raftq.metadata.records import Group
from raftq.past.record import Start

VERSION: Final = 2
HEAD: Final = "archive/head"
CHAIN_FOLDER: Final = "chain"
NEWEST_PRUNE: Final = "pruned/head"
IN_DRAFT: Final = "a draft"
RECORD_NAME: Final = re.compile(r"chain/(\d{12})")
DRAFT_NAME: Final = re.compile(r"archive/draft-(\d{12})-\w*-\d{4}")
"""Captures the number of the record that will replace the draft."""

_MAGIC: Final = b"raftq-archive"
_FIRST_LINE: Final = re.compile(_MAGIC + rb" (\d{1,9}) (\w+)")
Decoded = TypeVar("Decoded")
FileKind = Literal["entries", "snapshot", "offsets"]


class File(Struct, frozen=True, omit_defaults=True):
    """An immutable file. `digest` is the SHA-256 of its stored bytes."""

    name: str
    size: int
    digest: str
    is_encrypted: bool = False
    inline: bytes = b""
    """The bytes themselves, if they are in memory. A piece that only a draft holds has the name `IN_DRAFT`."""


class Break(Struct, frozen=True):
    """Why an interval does not continue the archive, which had reached `index` and `log_time`.

    After a "gap", the cluster no longer had the next entry. After a "fork", it had another log.
    """

    kind: Literal["gap", "fork"]
    index: Index
    log_time: Micros


class Interval(Struct, frozen=True, omit_defaults=True):
    """A group's state at `start`, and its entries from there to `end`."""

    group: GroupId
    number: int
    start: Start
    end: Start
    snapshot: File | None
    """None at the beginning of the log."""
    after: Break | None = None
    chunks: tuple[File, ...] = ()
    first_time: Micros = Micros(0)
    """The log time of its first entry."""
    term: int = 0
    """Of the entry at `end`; 0 is unknown."""
    offsets_file: File | None = None
    """Holds its `Offsets`, once it is sealed."""
    lacks_record: bool = False
    """Whether a record that named some of its files is lost."""

    @property
    def files(self) -> tuple[File, ...]:
        """Those that a replay reads."""
        return (self.snapshot, *self.chunks) if self.snapshot else self.chunks

    @property
    def stored_files(self) -> list[File]:
        """Those that have a name in the store."""
        return [each for each in (*self.files, self.offsets_file) if each and each.name != IN_DRAFT]

    @property
    def is_replayable(self) -> bool:
        """Whether the records name all the files that a replay needs."""
        has_state = self.snapshot is not None or self.start.index == 0
        return has_state and not self.lacks_record

    @property
    def is_placeholder(self) -> bool:
        """It only marks where a log ended whose intervals are all pruned."""
        return self.start.index > 0 and not self.files and self.start == self.end

    @property
    def since(self) -> Micros:
        return self.start.log_time or self.first_time

    @property
    def entries(self) -> int:
        return self.end.index - self.start.index

    @property
    def entry_bytes(self) -> int:
        return sum(each.size for each in self.chunks)


class OffsetRange(NamedTuple):
    """From the lowest offset of a partition's batches to the end of the highest."""

    queue: int
    partition: int
    start: int
    stop: int


class Offsets(Struct, frozen=True):
    """Lets the search for a message skip an interval."""

    offsets: tuple[OffsetRange, ...] | None = None
    """None is unknown."""

    def may_hold(self, queue: int, partition: int, offset: int) -> bool:
        return self.offsets is None or any(
            each.queue == queue and each.partition == partition and each.start <= offset < each.stop
            for each in self.offsets
        )


class Origin(Struct, frozen=True, omit_defaults=True):
    """Which archive a record belongs to, and which cluster the archive belongs to."""

    clusters: tuple[str, ...] = ()
    """The cluster's ids: the original one first, then those from recoveries and relocations."""
    owner: str = ""
    """The id of the cluster that was last archived."""
    founders: tuple[tuple[str, int], ...] = ()
    """The initial members, from which the metadata group's state starts."""
    created_at: int = 0
    salt: bytes = b""
    key_check: bytes = b""
    """With a passphrase: an empty text, encrypted."""
    was_version_1: bool = False

    def is_same_archive(self, other: "Origin") -> bool:
        return self.created_at == other.created_at and self.clusters[:1] == other.clusters[:1]


class Listing(Struct, frozen=True, omit_defaults=True):
    """The groups that the cluster had at the log time `listed_at`."""

    listed_at: Micros = Micros(0)
    followed: tuple[GroupId, ...] = ()
    """The groups that are being copied. A forced recovery or --no-users can end that for one."""
    absent_at: dict[GroupId, Micros] = {}
    """For groups that were not archived yet: a time at which they did not exist, or 0."""


class Began(Struct, frozen=True, tag="began"):
    """A group's next interval."""

    interval: Interval


class Added(Struct, frozen=True, tag="added"):
    """The entries after `start`, up to `end`, in a group's newest interval."""

    group: GroupId
    number: int
    start: Start
    end: Start
    first_time: Micros
    term: int
    files: tuple[File, ...]


class Sealed(Struct, frozen=True, tag="sealed"):
    """A group's newest interval is complete."""

    group: GroupId
    number: int
    offsets_file: File


class Cataloged(Struct, frozen=True, omit_defaults=True, tag="cataloged"):
    """All groups, the queues that are new or changed, and those that are dropped. It has no credentials."""

    groups: dict[int, Group] = {}
    queues: dict[QueueId, KnownQueue] = {}
    forgotten: tuple[QueueId, ...] = ()


class Pruned(Struct, frozen=True, tag="pruned"):
    """The number of the oldest interval that stays, for every group that was ever pruned."""

    firsts: dict[GroupId, int]


Step = Began | Added | Sealed | Cataloged | Pruned


class Record(Struct, frozen=True, omit_defaults=True):
    """One link of the chain, or a *draft*: a part of the next link, which is stored until that is written."""

    number: int
    previous: str
    """The SHA-256 of the record or draft before it."""
    origin: Origin
    written_at: int
    """By the archiver's clock."""
    writer: str
    """The name of that archiver's lock."""
    listing: Listing
    untils: dict[GroupId, Micros]
    """For each group, the log time up to which no entry follows the archived ones."""
    steps: tuple[Step, ...] = ()
    drafts: int = 0
    """How many drafts it replaces."""
    restates: bool = False
    """Its steps begin from nothing, because an earlier record is lost. Later digests then rest on it alone."""


class PruneNotice(Struct, frozen=True):
    """What was pruned as of the record `number`, for a reader or a copy that has fewer records."""

    origin: Origin
    number: int
    firsts: dict[GroupId, int]


def folder(group: int) -> str:
    return f"log-{group}"


def file_name(group: int, number: int, kind: FileKind, digest: str) -> str:
    """`digest` must not have 32 digits: the archiver of format 1 deletes such files unless it knows them."""
    return f"{folder(group)}/{number:08}-{digest}.{kind}"


def record_name(number: int) -> str:
    return f"{CHAIN_FOLDER}/{number:012}"


def draft_name(number: int, previous: str, count: int) -> str:
    """The name of draft `count` for the record that will have this `number` and `previous`."""
    return f"archive/draft-{number:012}-{previous[:8]}-{count:04}"


def digest_of(data: bytes) -> str:
    return sha256(data).hexdigest()


def encode(value: object, *, is_compressed: bool = False) -> bytes:
    payload = msgspec.json.encode(value)
    if is_compressed:
        payload = zlib.compress(payload, level=1)
    return b"%s %d %s\n%s" % (_MAGIC, VERSION, _checksum(VERSION, payload), payload)


def version_of(name: str, data: bytes) -> int:
    """Verifies the checksum. Raises: Corrupted, UnsupportedVersion."""
    line, _, payload = data.partition(b"\n")
    found = _FIRST_LINE.fullmatch(line)
    if not found or found[2] != _checksum(int(found[1]), payload):
        raise Corrupted(f"{name} does not match its checksum")
    version = int(found[1])
    if version > VERSION:
        raise UnsupportedVersion(f"{name} has format {version}; upgrade raftq to read it")
    return version


def decode(name: str, data: bytes, kind: type[Decoded]) -> Decoded:
    """Raises: Corrupted, UnsupportedVersion."""
    version_of(name, data)
    _, _, payload = data.partition(b"\n")
    try:
        if not payload.startswith(b"{"):
            payload = zlib.decompress(payload)
        return msgspec.json.decode(payload, type=kind)
    except (zlib.error, msgspec.DecodeError) as error:
        raise Corrupted(f"{name} is invalid: {error}") from error


def _checksum(version: int, payload: bytes) -> bytes:
    return digest_of(b"%d%s" % (version, payload)).encode()


def join_slices(slices: Iterable[bytes]) -> bytes:
    return b"".join(len(each).to_bytes(4, "little") + each for each in slices if each)


def split_slices(data: bytes) -> Iterator[bytes]:
    end = 0
    while end < len(data):
        start = end + 4
        end = start + int.from_bytes(data[end:start], "little")
        yield data[start:end]
