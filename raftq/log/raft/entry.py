"""A log entry, its encoding, and the hash chain over all entries.

The leader encodes an entry once; the same bytes go to followers and to disk. An entry
holds 0..n commands; a command is a header (its first byte is its kind) and a body (0..n bytes).

    0        4   5   6   7   8            16           24           32           40          56
    +--------+---+---+---+---+------------+------------+------------+-----+------+-----------+
    | length |ver|knd|alg|flg| index      | term       | log_time   |count| hlen | chain     |
    | u32    |u8 |u8 |u8 |u8 | u64        | u64        | i64 us     | u32 | u32  | 16 bytes  |
    +--------+---+---+---+---+------------+------------+------------+-----+------+-----------+
    | count x { u32 header_length | u32 body_length }                              the table |
    +----------------------------------------------------------------------------------------+
    | all headers, hlen bytes in all | all bodies                                            |
    +----------------------------------------------------------------------------------------+

`length` counts the whole entry, these four bytes included. Little-endian throughout.

    command digest = xxh3_128(header || xxh3_128(body))
    entry digest   = xxh3_128(bytes 4..40 with flg = 0 || the command digests)
    chain          = xxh3_128(chain of the entry before || entry digest)

The chain hash before the first entry is sixteen zero bytes. Equal chains at an equal index mean equal
logs up to there. A command's digest is built from the digest of its body, so compaction can replace a
body by its digest and the chain still verifies. Then the top bit of `header_length` is set, the body has
16 bytes, and `flg` = 1: the entry is no longer *whole*. `alg` = 1 is xxh3; other values are reserved for
cryptographic hashes.
"""

from collections.abc import Callable, Iterable, Sequence
from io import BytesIO
from itertools import repeat
from operator import add
from struct import Struct
from typing import Final, NamedTuple

from xxhash import xxh3_128_digest

from raftq.base.ids import Index, Micros, Term
from raftq.base.limits import MAX_COMMANDS, MAX_ENTRY_BYTES
from raftq.errors import Corrupted

Buffer = bytes | bytearray | memoryview

NOOP: Final = 0
COMMANDS: Final = 1
MEMBERSHIP: Final = 2
KINDS: Final = (NOOP, COMMANDS, MEMBERSHIP)

VERSION: Final = 1
XXH3: Final = 1
BODY_IS_DIGEST: Final = 0x8000_0000
NOT_WHOLE: Final = 1
"""Entry flag: some bodies are replaced by their digests."""
_FLAGS_AT: Final = 7

HEADER: Final = Struct("<IBBBBQQqII16s")
ENTRY_HEADER_BYTES: Final = HEADER.size
_DIGESTED: Final = Struct("<BBBBQQqII")
GENESIS: Final = bytes(16)
"""Chain hash before the first entry of a log."""
_DIGEST_BYTES: Final = 16
_COPIED_BYTES: Final = 1_024
"""Bodies that are shorter than this on average are copied: that costs less than views of them."""
_DETACHED_BYTES_MAX: Final = 4_096

assert ENTRY_HEADER_BYTES == 56


class Command(NamedTuple):
    """The input of a state machine: a header whose first byte is the kind, and an opaque body."""

    header: bytes
    body: Buffer = b""


class Entry(NamedTuple):
    """One entry. `vectors` concatenated are its bytes; `size` is their length.

    Invariant: vectors[0] holds at least the fixed header, the table and all command headers; either
    it holds everything (as read from disk or wire), or the bodies that are not empty follow, one
    vector each.
    """

    index: Index  # type: ignore[assignment] # Hides the unused tuple.index.
    term: Term
    kind: int
    log_time: Micros
    chain: bytes
    vectors: tuple[Buffer, ...]
    size: int


_TABLES: Final = tuple(Struct(f"<{2 * count}I") for count in range(65))
"""Cached formats for the tables of small entries: building one costs more than using it."""


def _table(count: int) -> Struct:
    return _TABLES[count] if count < len(_TABLES) else Struct(f"<{2 * count}I")


def build(
    *, previous_chain: bytes, index: Index, term: Term, kind: int, log_time: Micros, commands: Sequence[Command] = ()
) -> Entry:
    """The entry that follows one whose chain hash is `previous_chain`."""
    count = len(commands)
    assert count <= MAX_COMMANDS
    headers: list[bytes] = []
    bodies: list[Buffer] = []
    lengths: list[int] = []
    digests: list[bytes] = []
    for header, body in commands:
        headers.append(header)
        lengths.append(len(header))
        length = len(body)
        lengths.append(length)
        if length:
            bodies.append(body)
        digests.append(xxh3_128_digest(header + xxh3_128_digest(body)))
    joined = _table(count).pack(*lengths) + b"".join(headers)
    size = ENTRY_HEADER_BYTES + 8 * count + sum(lengths)
    assert size <= MAX_ENTRY_BYTES
    headers_length = len(joined) - 8 * count
    fixed = (VERSION, kind, XXH3, 0, index, term, log_time, count, headers_length)
    digest = xxh3_128_digest(_DIGESTED.pack(*fixed) + b"".join(digests))
    link = xxh3_128_digest(previous_chain + digest)
    first = HEADER.pack(size, *fixed, link) + joined
    return Entry(index, term, kind, log_time, link, (first, *bodies), size)


def parse(view: memoryview, position: int = 0) -> Entry:
    """The entry that begins at `position`, as one vector that is a slice of `view`.

    Checks the lengths against the available bytes. `verify` checks the chain.

    Raises: Corrupted.
    """
    left = len(view) - position
    if left < ENTRY_HEADER_BYTES:
        raise Corrupted(f"an entry needs {ENTRY_HEADER_BYTES} bytes, {left} are left")
    size, version, kind, algorithm, _, index, term, log_time, count, headers, link = HEADER.unpack_from(view, position)
    if version != VERSION or algorithm != XXH3 or kind not in KINDS:
        raise Corrupted(f"entry of version {version}, kind {kind}, hash {algorithm} is not known")
    if size > left or count > MAX_COMMANDS or ENTRY_HEADER_BYTES + 8 * count + headers > size:
        raise Corrupted(f"an entry claims {size} bytes and {count} commands; {left} bytes are left")
    return Entry(index, term, kind, log_time, link, (view[position : position + size],), size)


def detached(entry: Entry) -> Entry:
    """The entry with its own copy of its bytes, unless it is large.

    A slice costs about 300 bytes and keeps its whole frame alive, which is more than a small entry takes.
    """
    index, term, kind, log_time, link, vectors, size = entry
    if size > _DETACHED_BYTES_MAX:
        return entry
    return Entry(index, term, kind, log_time, link, (b"".join(vectors),), size)


def commands(entry: Entry) -> list[Command]:
    """The commands of an entry; long bodies are slices (no copy).

    Raises: Corrupted when the table does not add up to the entry's size.
    """
    headers, bodies, _ = _parts(entry)
    # Builds each `Command` without a Python-level call.
    return list(map(tuple.__new__, repeat(Command), zip(headers, bodies, strict=True)))


def command_count(entry: Entry) -> int:
    """The number of an entry's commands, without parsing them."""
    *_, count, _headers_length, _chain = HEADER.unpack_from(entry.vectors[0])
    return int(count)


def _parts(entry: Entry) -> tuple[list[bytes], Iterable[Buffer], tuple[int, ...]]:
    """Headers and bodies of all commands, and the lengths of the headers as the table has them.

    Raises: Corrupted.
    """
    first = entry.vectors[0]
    fields = HEADER.unpack_from(first)
    count, headers_length = fields[8], fields[9]
    table = _table(count).unpack_from(first, ENTRY_HEADER_BYTES)
    lengths, body_lengths = table[::2], table[1::2]
    headers_at = ENTRY_HEADER_BYTES + 8 * count
    position = headers_at + headers_length
    if position + sum(body_lengths) != entry.size:
        raise Corrupted(f"the table of entry {entry.index} does not add up to its size")
    header_lengths: Iterable[int] = lengths
    if sum(lengths) != headers_length:
        header_lengths = [length & ~BODY_IS_DIGEST for length in lengths]
        if sum(header_lengths) != headers_length:
            raise Corrupted(f"the headers of entry {entry.index} do not add up")
    are_short = len(first) <= _COPIED_BYTES * count
    # The read of a BytesIO is the cheapest way to cut bytes.
    read = BytesIO(first[headers_at:] if are_short else first[headers_at:position]).read
    headers = list(map(read, header_lengths))
    if len(entry.vectors) > 1:
        stored = iter(entry.vectors[1:])
        return headers, [next(stored) if length else b"" for length in body_lengths], lengths
    if are_short:
        return headers, map(read, body_lengths), lengths
    whole = memoryview(first)
    bodies: list[Buffer] = []
    for length in body_lengths:
        bodies.append(whole[position : position + length])
        position += length
    return headers, bodies, lengths


def is_whole(entry: Entry) -> bool:
    """Whether all bodies are there. Only such an entry can be applied, or sent to be applied."""
    return not entry.vectors[0][_FLAGS_AT] & NOT_WHOLE


def replaced(entry: Entry) -> list[bool]:
    """For each command, whether its body was replaced by its digest and so is not a payload."""
    first = entry.vectors[0]
    count = HEADER.unpack_from(first)[8]
    lengths = _table(count).unpack_from(first, ENTRY_HEADER_BYTES)[::2]
    return [bool(length & BODY_IS_DIGEST) for length in lengths]


def without_bodies(entry: Entry, is_dead: Callable[[bytes], bool]) -> Entry:
    """The entry with some bodies replaced by their digests. Its chain hash stays the same.

    `is_dead` gets the header of each command whose body is longer than a digest.
    """
    first = entry.vectors[0]
    fields = HEADER.unpack_from(first)
    count = fields[8]
    table = list(_table(count).unpack_from(first, ENTRY_HEADER_BYTES))
    headers: list[bytes] = []
    bodies: list[Buffer] = []
    replaced = False
    for position, (header, body) in enumerate(commands(entry)):
        headers.append(header)
        is_digest = table[2 * position] & BODY_IS_DIGEST
        if not is_digest and len(body) > _DIGEST_BYTES and is_dead(header):
            body = xxh3_128_digest(body)
            table[2 * position] |= BODY_IS_DIGEST
            table[2 * position + 1] = len(body)
            replaced = True
        bodies.append(body)
    if not replaced:
        return entry
    rest = _table(count).pack(*table) + b"".join(headers) + b"".join(bodies)
    size = ENTRY_HEADER_BYTES + len(rest)
    fixed = (*fields[1:4], fields[4] | NOT_WHOLE, *fields[5:])
    return entry._replace(vectors=(HEADER.pack(size, *fixed) + rest,), size=size)


def verify(entry: Entry, previous_chain: bytes) -> bool:
    """Whether the entry is intact and follows one whose chain hash is `previous_chain`."""
    fields = HEADER.unpack_from(entry.vectors[0])
    try:
        headers, bodies, lengths = _parts(entry)
    except Corrupted:
        return False
    parts = [_DIGESTED.pack(*fields[1:4], 0, *fields[5:10])]
    # The top bit of a header's length says that the body was replaced by its digest.
    has_digests = max(lengths, default=0) >= BODY_IS_DIGEST
    if has_digests != bool(fields[4] & NOT_WHOLE):  # The chain does not cover that flag.
        return False
    if not has_digests:
        # No Python statement runs for each command.
        parts += map(xxh3_128_digest, map(add, headers, map(xxh3_128_digest, bodies)))
    else:
        for header, body, length in zip(headers, bodies, lengths, strict=True):
            replaced = length & BODY_IS_DIGEST
            if replaced and len(body) != _DIGEST_BYTES:
                return False
            digest = bytes(body) if replaced else xxh3_128_digest(body)
            parts.append(xxh3_128_digest(header + digest))
    link = xxh3_128_digest(previous_chain + xxh3_128_digest(b"".join(parts)))
    return bool(link == entry.chain)
