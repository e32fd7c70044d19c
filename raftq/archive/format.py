"""The records of a log archive and the names of its files; see docs/STORAGE_FORMAT.md."""

import re
from collections.abc import Iterable, Iterator
from hashlib import sha256
from typing import Final, Literal, TypeVar

import msgspec
from msgspec import Struct

from raftq.errors import Corrupted, UnsupportedVersion
from raftq.ids import GroupId, Index, Micros, QueueId
from raftq.metadata.history import KnownQueue
from raftq.metadata.records import Group
from raftq.past.record import Start

VERSION: Final = 1
HEAD: Final = "archive/head"
CATALOG: Final = "archive/catalog"
GROUP_FILE: Final = re.compile(r"(\d{8,})(\.interval|-[0-9a-f]{32}\.(entries|snapshot))|\.\w{8}")
"""Captures the number of the interval. An interrupted write leaves the last form in a directory."""

_MAGIC: Final = b"raftq-archive"
Record = TypeVar("Record")


class File(Struct, frozen=True):
    """An immutable file. `digest` is the SHA-256 of its stored bytes."""

    name: str
    size: int
    digest: str
    is_encrypted: bool = False


class Break(Struct, frozen=True):
    """Why an interval does not continue the archive, which had reached `index` and `log_time`.

    After a "gap", the cluster no longer had the next entry. After a "fork", it had another log.
    """

    kind: Literal["gap", "fork"]
    index: Index
    log_time: Micros


class Interval(Struct, frozen=True):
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
    offsets: tuple[tuple[int, int, int, int], ...] | None = None
    """The queue, partition, lowest offset and end of its batches. None is unknown."""

    @property
    def files(self) -> tuple[File, ...]:
        return (self.snapshot, *self.chunks) if self.snapshot else self.chunks

    @property
    def since(self) -> Micros:
        return self.start.log_time or self.first_time

    @property
    def entries(self) -> int:
        return self.end.index - self.start.index

    @property
    def entry_bytes(self) -> int:
        return sum(each.size for each in self.chunks)

    def may_hold(self, queue: int, partition: int, offset: int) -> bool:
        return self.offsets is None or any(
            row[:2] == (queue, partition) and row[2] <= offset < row[3] for row in self.offsets
        )


class GroupHead(Struct, frozen=True):
    """The intervals from number `first` on are closed, except the `current` one."""

    first: int
    since: Micros
    until: Micros
    """The log time up to which no entry follows the current interval."""
    current: Interval


class Head(Struct):
    """What the archive contains."""

    clusters: list[str]
    """The cluster's ids: the original one first, then those from recoveries and relocations."""
    founders: list[tuple[str, int]]
    """The initial members, from which the metadata group's state starts."""
    created_at: int = 0
    groups: dict[GroupId, GroupHead] = {}
    followed: list[GroupId] = []
    """The groups that are being copied. A forced recovery or --no-users can end that for one."""
    pending: dict[GroupId, Micros] = {}
    """Groups of which nothing is archived yet, each with a time at which it did not exist, or 0."""
    listed_at: Micros = Micros(0)
    """The cluster had no other groups at this log time."""
    salt: bytes = b""
    key_check: bytes = b""
    """With a passphrase: an empty text, encrypted."""

    @property
    def until(self) -> int:
        """The log time up to which all groups are archived, or 0."""
        ends = [self.groups[each].until for each in self.followed if each in self.groups]
        return min([self.listed_at, *ends, *self.pending.values()])


class SavedCatalog(Struct):
    """The groups, and the queues with their history. It has no credentials."""

    groups: dict[int, Group] = {}
    queues: dict[QueueId, KnownQueue] = {}

    @property
    def names(self) -> dict[int, str]:
        return {number: each.queue.name for number, each in self.queues.items()}


def folder(group: int) -> str:
    return f"log-{group}"


def interval_name(group: int, number: int) -> str:
    return f"{folder(group)}/{number:08}.interval"


def encode(record: object) -> bytes:
    payload = msgspec.json.encode(record)
    return b"%s %d %s\n%s" % (_MAGIC, VERSION, _checksum(VERSION, payload), payload)


def decode(name: str, data: bytes, kind: type[Record]) -> Record:
    """Raises: Corrupted, UnsupportedVersion."""
    line, _, payload = data.partition(b"\n")
    found = re.fullmatch(_MAGIC + rb" (\d{1,9}) (\w+)", line)
    if not found or found[2] != _checksum(version := int(found[1]), payload):
        raise Corrupted(f"{name} does not match its checksum")
    if version != VERSION:
        raise UnsupportedVersion(f"{name} has format {version}; upgrade raftq to read it")
    try:
        return msgspec.json.decode(payload, type=kind)
    except msgspec.DecodeError as error:
        raise Corrupted(f"{name} is invalid: {error}") from error


def _checksum(version: int, payload: bytes) -> bytes:
    return sha256(b"%d%s" % (version, payload)).hexdigest().encode()


def join_slices(slices: Iterable[bytes]) -> bytes:
    return b"".join(len(each).to_bytes(4, "little") + each for each in slices if each)


def split_slices(data: bytes) -> Iterator[bytes]:
    end = 0
    while end < len(data):
        start = end + 4
        end = start + int.from_bytes(data[end:start], "little")
        yield data[start:end]
