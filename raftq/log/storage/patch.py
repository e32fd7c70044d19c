"""Encodes and verifies a *patch*: a file of entries that take the place of a range of the log's segments.

A patch holds either entries that were corrupted here and fetched from a peer, or entries that
compaction has rewritten without their unneeded bodies (`compaction.py`). The `chain` fields are values of the
log's hash chain, and `incarnation` is the replica's random id.

     0      4   5       8             16            24
     +------+---+-------+-------------+-------------+--------------------+
     |"rqpa"|ver| zeros | incarnation | first u64   | last u64           |
     |      |u8 | 3 B   | u64         |             |                    |
     +------+---+-------+-------------+-------------+--------------------+
  32 | previous_chain 16 bytes        | last_chain 16 bytes              |
  64 | body_bytes u64 | body_checksum u64 | zeros 40                     |
 120 | checksum u64 = xxh3_64(bytes 0..120, seed)                        |
     +-------------------------------------------------------------------+
 128 | entries [first, last], consecutive                                |
     +-------------------------------------------------------------------+

seed = xxh3_64(u64 incarnation | u64 (1 << 62 | first)), body_checksum = xxh3_64(body, seed): bytes
of another replica, segment or patch never verify.

Rule 1. The entries' replicated content equals the peers'; their file layout is local. The corrupted
        segment is not modified.
Rule 2. A patch is used only if it joins the hash chain at both ends: the next stored entry follows
        from its last (or that value is known otherwise), and no earlier stored entry contradicts its first.
        The chain value after a hole is this replica's own, so entries that join it are the lost
        ones, whichever peer sent them and whether or not they are committed.
Rule 3. Holes (lost ranges) are filled backwards. A chunk [k, last] that joins at its end also proves the
        chain value before k, so each chunk is verified when it is written, and different peers can
        supply different parts.
Rule 4. A patch that fails to verify or to join is ignored but not deleted, and its range is fetched
        again. A new file of the same name replaces it atomically.
"""

from array import array
from collections.abc import Iterator
from struct import Struct
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from raftq.base.ids import Index
from raftq.base.limits import FORMAT_VERSION
from raftq.errors import Corrupted
from raftq.log.raft.entry import Buffer, Entry, parse, verify
from raftq.log.storage.entry_index import PATCH, PatchRun
from raftq.log.storage.segment import CHECKSUM, ReadableFile, body_checksum, seed_of

_MAGIC: Final = b"rqpa"
_HEADER: Final = Struct("<4sB3xQQQ16s16sQQ40xQ")
PATCH_HEADER_BYTES: Final = _HEADER.size
assert PATCH_HEADER_BYTES == 128

_PREFIX: Final = "patch-"
_SUFFIX: Final = ".log"


def patch_name(first: Index, last: Index) -> str:
    return f"{_PREFIX}{first:020d}-{last:020d}{_SUFFIX}"


def range_of(name: str) -> tuple[Index, Index] | None:
    """The indexes in the name of a finished patch; else None."""
    if not name.startswith(_PREFIX) or not name.endswith(_SUFFIX):
        return None
    first, _, last = name[len(_PREFIX) : -len(_SUFFIX)].partition("-")
    if not (first.isdecimal() and last.isdecimal()):
        return None
    return Index(int(first)), Index(int(last))


class PatchHeader(NamedTuple):
    """The fixed part at the beginning of a patch."""

    magic: bytes
    version: int
    incarnation: int
    first: Index
    last: Index
    previous_chain: bytes
    last_chain: bytes
    body_bytes: int
    body_checksum: int
    checksum: int


def parse_header(data: Buffer) -> PatchHeader:
    """The unverified header at the start of `data`."""
    return PatchHeader._make(_HEADER.unpack_from(data))


class Patch(NamedTuple):
    """Consecutive entries whose chain verifies from `previous_chain`."""

    previous_chain: bytes
    entries: tuple[Entry, ...]

    @property
    def first(self) -> Index:
        return self.entries[0].index

    @property
    def last(self) -> Index:
        return self.entries[-1].index

    def run(self, file: int) -> PatchRun:
        """The entries' locations, if the patch is stored as file number `file`."""
        lengths = [entry.size for entry in self.entries]
        positions = array("I", [PATCH_HEADER_BYTES])
        for length in lengths[:-1]:
            positions.append(positions[-1] + length)
        terms = array("Q", [entry.term for entry in self.entries])
        return PatchRun(self.first, file, terms, positions, array("I", lengths))


def seed(incarnation: int, first: Index) -> int:
    return seed_of(incarnation, PATCH | first)


def encode(patch: Patch, incarnation: int) -> list[Buffer]:
    """The vectors of a patch file."""
    body = [vector for entry in patch.entries for vector in entry.vectors]
    own = seed(incarnation, patch.first)
    fields = (
        _MAGIC,
        FORMAT_VERSION,
        incarnation,
        patch.first,
        patch.last,
        patch.previous_chain,
        patch.entries[-1].chain,
        sum(entry.size for entry in patch.entries),
        body_checksum(body, own),
    )
    checked = _HEADER.pack(*fields, 0)[: -CHECKSUM.size]
    return [checked + CHECKSUM.pack(xxh3_64_intdigest(checked, own)), *body]


def read(file: ReadableFile, *, incarnation: int) -> Patch:
    """The patch in a file.

    Raises: Corrupted.
    """
    try:
        data = file.read(0, file.size())
    except OSError as error:
        raise Corrupted(f"{file.path} cannot be read: {error}") from error
    if len(data) < PATCH_HEADER_BYTES:
        raise Corrupted(f"{file.path} has {len(data)} bytes")
    header = parse_header(data)
    own = seed(incarnation, header.first)
    body = memoryview(data)[PATCH_HEADER_BYTES : PATCH_HEADER_BYTES + header.body_bytes]
    if (
        (header.magic, header.version, header.incarnation) != (_MAGIC, FORMAT_VERSION, incarnation)
        or xxh3_64_intdigest(data[: PATCH_HEADER_BYTES - CHECKSUM.size], own) != header.checksum
        or len(body) != header.body_bytes
        or xxh3_64_intdigest(body, own) != header.body_checksum
    ):
        raise Corrupted(f"{file.path} fails its checksum")
    entries = tuple(chained(body, header.previous_chain, first=header.first, last=header.last))
    if entries[-1].chain != header.last_chain:
        raise Corrupted(f"{file.path} ends with a chain value that differs from its header")
    return Patch(header.previous_chain, entries)


def chained(body: memoryview, previous: bytes, *, first: Index, last: Index) -> Iterator[Entry]:
    """Parse the consecutive entries [first, last], verifying each against its predecessor.

    Raises: Corrupted.
    """
    position = 0
    for index in range(first, last + 1):
        entry = parse(body, position)
        if entry.index != index or not verify(entry, previous):
            raise Corrupted(f"entry {index} of a patch does not follow the one before it")
        previous = entry.chain
        position += entry.size
        yield entry
    if position != len(body) or first > last:
        raise Corrupted(f"a patch of entries {first} to {last} has the wrong length")
