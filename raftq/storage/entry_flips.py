"""Corrects one flipped bit in a log entry, for a forced recovery.

Trying each bit against the entry's chain hash would take hours in a full entry. So each try hashes only the part
that it changes. A batch has a checksum of its own, which shows whether the damage is in it. Any other bit
changes the digest of one command, and the other commands' digests stay the same.

The message bodies of a large batch are not searched, which could take days. No state machine reads them,
so an entry that has no other damage can still be applied (`has_only_damaged_bodies`).
"""

from collections.abc import Iterator
from functools import partial
from typing import Final, NamedTuple

from xxhash import xxh3_64, xxh3_64_intdigest, xxh3_128_digest

from raftq import batch
from raftq.errors import Corrupted, RaftqError
from raftq.limits import KIB
from raftq.raft.entry import ENTRY_HEADER_BYTES, HEADER, Entry, commands, parse, replaced, verify
from raftq.storage.bit_flips import correct_bit, searched_bytes

SEARCHED_PAYLOAD_BYTES: Final = 320 * KIB
"""It covers the bodies of a batch that a client fills. Of a larger payload at most the end is searched, which is cheapest."""

_STEP_BYTES: Final = KIB
_FLAGS_AT: Final = 7
_DIGESTED: Final = slice(4, 40)
"""The part of an entry's header that its chain hash covers, except for the flags."""
_DIGEST_BYTES: Final = 16
_TABLE_ROW_BYTES: Final = 8
_TABLE_ROW_COST_BYTES: Final = 400
"""Adding up a row of the table takes about as long as hashing this much."""


class _CommandSpan(NamedTuple):
    """Where a command is in its entry."""

    header: slice
    body: slice
    is_replaced: bool
    """Its body is only a digest."""


def follows(data: bytearray, position: int, chain: bytes) -> bool:
    """Whether an intact entry is at `position`, and follows from `chain`."""
    try:
        entry = parse(memoryview(data), position)
    except Corrupted:
        return False
    # The chain does not cover the flags, which only repeat whether a body was replaced.
    return verify(entry, chain) and data[position + _FLAGS_AT] == any(replaced(entry))


def delimited(data: bytearray, position: int) -> Entry | None:
    """The entry at `position` if its lengths add up, so that the next one can be found. It may be damaged."""
    try:
        entry = parse(memoryview(data), position)
        commands(entry)
    except Corrupted:
        return None
    return entry


def correct_entry(data: bytearray, position: int, chain: bytes, *, in_bodies: bool) -> bool:
    """Flip the bit that makes the entry at `position` follow from `chain`. If none does, `data` stays as it was.

    Without `in_bodies`, only headers and lengths are searched.
    """
    is_valid = partial(follows, data, position, chain)
    entry = delimited(data, position)
    if entry is not None:
        candidate = bytearray(entry.vectors[0])
        spans = list(_spans(entry))
        damaged = [span for span in spans if _is_damaged_batch(candidate, span)]
        if damaged:
            # One flipped bit damages one batch, and then nothing else.
            is_corrected = (
                in_bodies and len(damaged) == 1 and _correct_batch(candidate, damaged[0].body)
            )
        else:
            is_corrected = _correct_commands(candidate, spans, chain, in_bodies=in_bodies)
        if is_corrected and follows(candidate, 0, chain):
            data[position : position + entry.size] = candidate
            return True
        if damaged:
            return False
    *_, count, _header_bytes, _chain = HEADER.unpack_from(data, position)
    table_at = position + ENTRY_HEADER_BYTES
    if correct_bit(data, range(position, table_at), is_valid, cost_bytes=0):
        return True
    try:
        parse(memoryview(data), position)
    except Corrupted:
        return False  # No bit of the table can make up for that.
    table = range(table_at, table_at + _TABLE_ROW_BYTES * count)
    return correct_bit(data, table, is_valid, cost_bytes=_TABLE_ROW_COST_BYTES * count)


def has_only_damaged_bodies(entry: Entry) -> bool:
    """Whether the damage that `correct_entry` has left in an entry is within the message bodies of one large batch.

    One flipped bit elsewhere would have been corrected. A damaged range that reaches beyond the batch would
    have destroyed the start of this batch or of the next.
    """
    data = bytearray(entry.vectors[0])
    with_bodies = [span for span in _spans(entry) if span.body.start < span.body.stop]
    damaged = [span for span in with_bodies if _is_damaged_batch(data, span)]
    if len(damaged) != 1 or not all(_is_publish(data, span) for span in with_bodies):
        return False
    damaged_batch = data[damaged[0].body]
    return _unsearched_bodies(damaged_batch) is not None and _is_well_formed(damaged_batch)


def _unsearched_bodies(data: bytearray) -> range | None:
    """Where a large batch has its message bodies, if all that a state machine reads of it can be searched."""
    try:
        header = batch.read_header(data)
    except RaftqError:
        return None
    if header.payload_bytes <= SEARCHED_PAYLOAD_BYTES:
        return None
    if header.codec and header.flags & batch.HEADERS:
        return None  # Filters read the headers, which are compressed together with the bodies.
    start = batch.blobs_start(header)
    stop = len(data) if header.codec else start + header.body_bytes
    if start > searched_bytes(len(data)) or len(data) - stop > SEARCHED_PAYLOAD_BYTES:
        return None
    return range(start, stop)


def _is_well_formed(data: bytearray) -> bool:
    """Whether a batch's columns and message headers are valid, whatever its checksum says."""
    try:
        resealed = batch.with_queue(data, batch.read_header(data).queue)  # With a new checksum.
        header = batch.verify(resealed)
        if header.flags & batch.HEADERS:
            batch.Batch(resealed, header).headers()
    except RaftqError:
        return False
    return True


def _spans(entry: Entry) -> Iterator[_CommandSpan]:
    found = commands(entry)
    header_at = ENTRY_HEADER_BYTES + _TABLE_ROW_BYTES * len(found)
    body_at = header_at + sum(len(command.header) for command in found)
    for command, is_replaced in zip(found, replaced(entry), strict=True):
        header = slice(header_at, header_at + len(command.header))
        body = slice(body_at, body_at + len(command.body))
        yield _CommandSpan(header, body, is_replaced and len(command.body) == _DIGEST_BYTES)
        header_at, body_at = header.stop, body.stop


def _is_publish(entry: bytearray, span: _CommandSpan) -> bool:
    header = entry[span.header]
    has_body = span.body.stop - span.body.start >= batch.HEADER_BYTES
    return has_body and len(header) == batch.STAMP_BYTES and header[0] == batch.PUBLISH


def _is_damaged_batch(entry: bytearray, span: _CommandSpan) -> bool:
    return _is_publish(entry, span) and not _has_checksum(entry, span.body)


def _has_checksum(entry: bytearray, body: slice) -> bool:
    try:
        batch.verify_checksum(memoryview(entry)[body])
    except RaftqError:
        return False
    return True


def _correct_batch(entry: bytearray, body: slice) -> bool:
    """Flip the bit that makes a batch's checksum match."""
    payload_at = body.start + batch.HEADER_BYTES
    is_valid = partial(_has_checksum, entry, body)
    if correct_bit(entry, range(body.start, payload_at), is_valid, cost_bytes=0):
        return True
    view = memoryview(entry)
    checksum_at = body.start + batch.CHECKED_BYTES
    seed = xxh3_64_intdigest(view[body.start : checksum_at])
    checksum = int.from_bytes(view[checksum_at:payload_at], "little")
    first = max(payload_at, body.stop - SEARCHED_PAYLOAD_BYTES)
    if (bodies := _unsearched_bodies(entry[body])) is not None:
        columns = range(payload_at, body.start + bodies.start)
        if correct_bit(entry, columns, is_valid, cost_bytes=body.stop - body.start):
            return True
        first = body.start + bodies.stop
    for start in reversed(range(first, body.stop, _STEP_BYTES)):
        before = xxh3_64(view[payload_at:start], seed)
        is_valid = partial(_completes, before, view[start : body.stop], checksum)
        positions = range(start, min(start + _STEP_BYTES, body.stop))
        if correct_bit(entry, positions, is_valid, cost_bytes=body.stop - start):
            return True
    return False


def _completes(before: xxh3_64, rest: memoryview, checksum: int) -> bool:
    whole = before.copy()
    whole.update(rest)
    return whole.intdigest() == checksum


def _correct_commands(
    entry: bytearray, spans: list[_CommandSpan], chain: bytes, *, in_bodies: bool
) -> bool:
    """Flip the bit in a command's header, or in a body that is no batch, that makes the chain hash match."""
    *_, expected = HEADER.unpack_from(entry)
    view = memoryview(entry)
    digested = entry[_DIGESTED]
    digested[_FLAGS_AT - _DIGESTED.start] = 0
    digests_at = len(digested)

    def body_digest(span: _CommandSpan) -> bytes:
        return bytes(view[span.body]) if span.is_replaced else xxh3_128_digest(view[span.body])

    def is_valid(number: int, known_body: bytes | None) -> bool:
        span = spans[number]
        digest = xxh3_128_digest(entry[span.header] + (known_body or body_digest(span)))
        at = digests_at + _DIGEST_BYTES * number
        digested[at : at + _DIGEST_BYTES] = digest
        return bool(xxh3_128_digest(chain + xxh3_128_digest(digested)) == expected)

    for span in spans:
        digested += xxh3_128_digest(entry[span.header] + body_digest(span))
    for number, span in enumerate(spans):
        known_body = body_digest(span)
        searches: list[tuple[slice, bytes | None]] = [(span.header, known_body)]
        if span.is_replaced or (in_bodies and not _is_publish(entry, span)):
            searches.append((span.body, None))
        for part, body in searches:
            cost_bytes = len(digested) + part.stop - part.start
            positions = range(part.start, part.stop)
            if correct_bit(
                entry, positions, partial(is_valid, number, body), cost_bytes=cost_bytes
            ):
                return True
        is_valid(
            number, known_body
        )  # It restores the command's digest, which the last try has changed.
    return False
