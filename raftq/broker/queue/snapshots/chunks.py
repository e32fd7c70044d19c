"""Writes and reads a snapshot's large structures as separate chunks, so that no step grows with the state.

A snapshot is a sequence of items, such as partitions and sessions, and is produced in steps between commands.

A structure keeps its rows in immutable `bytes` of at most `CHUNK_BYTES`, and perhaps a few that are open for
changes. It plugs in with two methods, and the names in `raftq.broker.queue.structures.chunks`:

    def encoded(self) -> SnapshotChunks:
        # Runs in one step, so it copies references, and freezes only the open chunks.
        parts = [*self._sealed, bytes(self._open)]
        return SnapshotChunks(parts, inline=as_array(len(self), rows_as_cbor))

    def restore(self, stored: SnapshotChunks | Iterable[Any]) -> Steps:
        if isinstance(stored, SnapshotChunks):  # From feature level 3: the same parts, undecoded.
            for part in stored.parts:
                self._adopt(part)
                yield
        else:  # Before: what `inline` wrote. Iterate once; a large array is decoded lazily.
            for rows in batches(stored):
                self._add(rows)
                yield

A `SnapshotChunks` may stand anywhere in the values of `encoding` or `extensions`, which call its owner's `restore`.
Its functions run later, while the structure changes, so they may use only their argument and immutable values.
A structure that is not kept in chunks can produce them as they are written: see `LazyChunks`.

Rules:
1. At feature levels 1 and 2, `inline` writes the value that releases have always stored there. So a structure
   always has one form in memory, and raising the feature level converts nothing.
2. Chunk boundaries are not part of the state. They differ between replicas that have loaded different snapshots,
   so no decision may depend on them, and snapshots are compared by digest, not by bytes. A digest covers the
   joined parts. If those depend on the boundaries (a chunk has a header, deltas or a table of strings), pass a
   `canonical` whose joined output does not.
3. Each chunk has a checksum, so `restore` gets what was written. Any exception that it raises becomes `Corrupted`.

From feature level 3, an item is a frame, followed by one frame for each of its chunks:

    +------+--------+-----------------+---------+
    | kind | length | xxh3 of payload | payload |     item:  cbor [version, [chunks of each structure], values]
    | u8   | u32    | u64, seed: kind |         |     chunk: the bytes
    +------+--------+-----------------+---------+

In `values`, CBOR tag 29,297 holds the number of the structure that belongs there.

`SliceReader` reads a snapshot as one stream of bytes, although it arrives as slices that may end anywhere.
"""

from collections.abc import Generator, Iterable, Iterator
from functools import lru_cache
from struct import Struct
from typing import Any, Final

import cbor2
from xxhash import xxh3_64_intdigest, xxh3_128, xxh3_128_hexdigest

from raftq.base import levels
from raftq.broker.queue.structures.chunks import SnapshotChunks, array_head
from raftq.errors import Corrupted, UnsupportedVersion

VERSION: Final = 1
"""The version of an item's layout."""
FRAME: Final = Struct("<BI")
"""Kind and length."""
_CHECKSUM: Final = Struct("<Q")
_CHUNK: Final = 4
_SMALL_BYTES: Final = 4_096
_TAG: Final = 29_297


class SliceReader:
    """A buffered reader over an iterable of byte strings, which it consumes only as they are needed."""

    def __init__(self, slices: Iterable[bytes]) -> None:
        self._slices = iter(slices)
        self._buffer = bytearray()
        self.position = 0

    def peek(self, size: int) -> bytes:
        """The next `size` bytes, or all that are left."""
        while len(self._buffer) < size and (more := next(self._slices, None)) is not None:
            self._buffer += more
        return bytes(self._buffer[:size])

    def read(self, size: int) -> bytes:
        """Consume and return the next `size` bytes. Raises: Corrupted if fewer are left."""
        found = bytes(self._buffer[:size]) if size <= len(self._buffer) else self.peek(size)
        if len(found) < size:
            raise Corrupted("a snapshot of a queue machine is cut short")
        del self._buffer[:size]
        self.position += size
        return found

    def at_end(self) -> bool:
        return not self.peek(1)


class CapturedItem:
    """A frozen copy of one item: its small values as CBOR, and references to its chunks."""

    __slots__ = ("_between", "_is_chunked", "_kind", "_structures")

    def __init__(self, kind: int, values: list[Any], level: int) -> None:
        self._kind, self._is_chunked = kind, levels.CHUNKED_SNAPSHOTS.at(level)
        self._between, self._structures = _split(values)

    def stream(self) -> Iterator[bytes]:
        """Yield the item's frames, some bytes per step. An empty result only lets other work run."""
        return self._chunked() if self._is_chunked else self._inline()

    def digest(self) -> Generator[None, None, bytes]:
        whole = xxh3_128()
        # A session's digest is the same at all feature levels, so that raising the level keeps it cached.
        if not self._is_chunked or not self._structures:
            for piece in self._inline():
                whole.update(piece)
                yield
            return whole.digest()
        whole.update(bytes((self._kind,)) + self._values())
        for structure in self._structures:
            hasher = xxh3_128()
            for piece in structure.canonical(structure.parts):
                hasher.update(piece)
                yield
            whole.update(hasher.digest())
        return whole.digest()

    def _inline(self) -> Iterator[bytes]:
        pieces = [self._between[0]]
        for structure, after in zip(self._structures, self._between[1:], strict=True):
            for number, piece in enumerate(structure.inline(structure.parts)):
                pieces.append(piece)
                if number > 1 or len(piece) > _SMALL_BYTES:
                    yield b""  # The frame starts with its length, which is not known yet.
            pieces.append(after)
        pieces.append(FRAME.pack(self._kind, sum(map(len, pieces))))
        yield pieces.pop()
        pieces.reverse()
        while pieces:
            yield pieces.pop()

    def _values(self) -> bytes:
        pieces = [self._between[0]]
        for number, after in enumerate(self._between[1:]):
            pieces += _reference(number), after
        return b"".join(pieces)

    def _chunked(self) -> Iterator[bytes]:
        counts = [len(structure.parts) for structure in self._structures]
        head = array_head(3) + cbor2.dumps(VERSION) + cbor2.dumps(counts)
        yield _frame(self._kind, head + self._values())
        for structure in self._structures:
            for part in structure.parts:
                yield _frame(_CHUNK, part)
                if not part:
                    yield b""  # It stands for a step of preparation.


@lru_cache(maxsize=1_024)
def _reference(number: int) -> bytes:
    """What stands for a structure among the values."""
    return cbor2.dumps(cbor2.CBORTag(_TAG, number))


def _split(values: list[Any]) -> tuple[list[bytes], list[SnapshotChunks]]:
    """The structures among `values`, and the CBOR before, between and after them."""
    structures: list[SnapshotChunks] = []
    marker = b"\xff<chunks>"

    def write(encoder: cbor2.CBOREncoder, value: SnapshotChunks) -> None:
        structures.append(value)
        encoder.write(marker)

    while True:
        encoded = cbor2.dumps(values, default=write)
        between = encoded.split(marker)
        if len(between) == len(structures) + 1:
            return between, structures
        # A value contains the marker. It cannot also contain the hash of itself.
        marker = b"\xff" + xxh3_128_hexdigest(encoded).encode()
        structures.clear()


def _frame(kind: int, payload: bytes) -> bytes:
    checksum = _CHECKSUM.pack(xxh3_64_intdigest(payload, kind))
    return FRAME.pack(kind, len(payload)) + checksum + payload


def _payload(reader: SliceReader, kind: int, length: int) -> bytes:
    (checksum,) = _CHECKSUM.unpack(reader.read(_CHECKSUM.size))
    payload = reader.read(length)
    if xxh3_64_intdigest(payload, kind) != checksum:
        raise Corrupted("a part of a queue snapshot does not match its checksum")
    return payload


def read_item(reader: SliceReader, kind: int, length: int) -> Generator[None, None, Any]:
    """Read the rest of an item of feature level 3 or later, a chunk per step, and return its values.

    Raises: Corrupted, UnsupportedVersion.
    """
    parts: dict[int, list[bytes]] = {}

    def structure(tag: cbor2.CBORTag, _immutable: bool) -> SnapshotChunks:
        return SnapshotChunks(parts.setdefault(tag.value, []))

    version, *rest = cbor2.loads(_payload(reader, kind, length), tag_hook=structure)
    if version != VERSION:
        raise UnsupportedVersion(f"a snapshot has an item of version {version}; upgrade raftq")
    counts, values = rest
    for number, count in enumerate(counts):
        for _ in range(count):
            found, length = FRAME.unpack(reader.read(FRAME.size))
            if found != _CHUNK:
                raise Corrupted("an item of a queue snapshot lacks some of its chunks")
            parts[number].append(_payload(reader, _CHUNK, length))
            yield
    return values
