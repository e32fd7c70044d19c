"""Writes and reads the index file of a patch, which lets a start skip reading the patch.

A patch is a file of entries that were fetched from a peer or rewritten by compaction (`patch.py`). A replica
that began with a snapshot has its whole backlog in patches. The layout is:

     0      4   5       8
     +------+---+-------+----------------------------------------------------------+
     |"rqpi"|ver| zeros | the patch's header, 128 bytes                            |
     |      |u8 | 3 B   |                                                          |
     +------+---+-------+----------------------------------------------------------+
 136 | not_whole_through u64 | partitions u32 | zeros u32                          |
     +-----------------------------------------------------------------------------+
     | terms u64 x entries | positions u32 x entries | lengths u32 x entries       |
     | partitions x a table of batches, as in a segment's index (`index_file.py`)  |
     | checksum u64 of all before it, seeded like the patch's                      |
     +-----------------------------------------------------------------------------+

Rule 1. An index is used only if it verifies, and the patch has the same header and the stated size. A patch of
        the same name may have replaced the one that it describes.
Rule 2. An index is never synced and never required. Corruption under a valid index is detected on read.
"""

from struct import Struct
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from raftq.base.ids import Index
from raftq.base.limits import FORMAT_VERSION
from raftq.log.raft.entry import is_whole
from raftq.log.storage.batch_index import BatchRun, batch_runs
from raftq.log.storage.index import PATCH, PatchRun
from raftq.log.storage.index_file import FieldReader, encode_batches
from raftq.log.storage.patch import PATCH_HEADER_BYTES, Patch, parse_header, range_of, seed
from raftq.log.storage.segment import Readable
from raftq.log.storage.unit import CHECKSUM

_MAGIC: Final = b"rqpi"
_HEAD: Final = Struct(f"<4sB3x{PATCH_HEADER_BYTES}sQI4x")
_SUFFIX: Final = ".index"


class IndexedPatch(NamedTuple):
    """What a log needs to know of a patch in order to read from it."""

    previous_chain: bytes
    last_chain: bytes
    entries: PatchRun
    batches: list[BatchRun]
    not_whole_through: Index
    """The last entry with compacted bodies, or 0."""


def index_name_of(patch_name: str) -> str:
    return patch_name.removesuffix(".log") + _SUFFIX


def indexed_patch_name(name: str) -> str | None:
    """The name of the patch that the file `name` indexes; None for any other file."""
    patch_name = name.removesuffix(_SUFFIX) + ".log"
    return patch_name if name.endswith(_SUFFIX) and range_of(patch_name) else None


def index_patch(patch: Patch, first: Index) -> IndexedPatch:
    """Index a verified patch's entries from `first` on."""
    left_out = max(first - patch.first, 0)
    entries = patch.entries[left_out:]
    run = patch.run(PATCH).cut(first, patch.last)
    heads = (entry.vectors[0] for entry in entries)
    compacted = (entry.index for entry in reversed(entries) if not is_whole(entry))
    return IndexedPatch(
        previous_chain=patch.entries[left_out - 1].chain if left_out else patch.previous_chain,
        last_chain=entries[-1].chain,
        entries=run,
        batches=batch_runs(zip(heads, run.positions, strict=True)),
        not_whole_through=next(compacted, Index(0)),
    )


def encode(indexed: IndexedPatch, patch_header: bytes, incarnation: int) -> bytes:
    """Encode the index of a whole patch."""
    run = indexed.entries
    head = _HEAD.pack(_MAGIC, FORMAT_VERSION, patch_header, indexed.not_whole_through, len(indexed.batches))
    columns = [column.tobytes() for column in (run.terms, run.positions, run.lengths)]
    data = b"".join([head, *columns, *encode_batches(indexed.batches)])
    return data + CHECKSUM.pack(xxh3_64_intdigest(data, seed(incarnation, run.first_index)))


def load(data: bytes, patch: Readable, incarnation: int) -> IndexedPatch | None:
    """The decoded index, if it is valid and describes `patch`; else None. Raises: OSError."""
    body, checksum = data[: -CHECKSUM.size], data[-CHECKSUM.size :]
    if len(body) < _HEAD.size:
        return None
    magic, version, patch_header, not_whole_through, partitions = _HEAD.unpack_from(body)
    header = parse_header(patch_header)
    expected = xxh3_64_intdigest(body, seed(incarnation, header.first))
    if (magic, version, checksum) != (_MAGIC, FORMAT_VERSION, CHECKSUM.pack(expected)):
        return None
    has_same_header = patch.read(0, PATCH_HEADER_BYTES) == patch_header
    if not has_same_header or patch.size() < PATCH_HEADER_BYTES + header.body_bytes:
        return None
    count = header.last - header.first + 1
    cursor = FieldReader(body[_HEAD.size :])
    entries = PatchRun(
        first_index=header.first,
        file=PATCH,
        terms=cursor.array("Q", count),
        positions=cursor.array("I", count),
        lengths=cursor.array("I", count),
    )
    return IndexedPatch(
        previous_chain=header.previous_chain,
        last_chain=header.last_chain,
        entries=entries,
        batches=[cursor.batches() for _ in range(partitions)],
        not_whole_through=Index(not_whole_through),
    )
