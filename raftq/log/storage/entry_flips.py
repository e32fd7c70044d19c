"""Corrects one flipped bit in a log entry, for a forced recovery.

Trying each bit against the entry's chain hash would take hours in a full entry. So each try hashes only the part
that it changes. A batch has a checksum of its own, which shows whether the damage is in it. Any other bit
changes the digest of one command, and the other commands' digests stay the same.

The message bodies of a large batch are not searched (`batch_flips.py`). No state machine reads them,
so an entry that has no other damage can still be applied (`has_only_damaged_bodies`).
"""

from collections.abc import Iterator
from functools import partial
from typing import Final, NamedTuple

from xxhash import xxh3_128_digest

from raftq.base import batch
from raftq.errors import Corrupted
from raftq.log.raft.entry import ENTRY_HEADER_BYTES, HEADER, Entry, commands, parse, replaced, verify
from raftq.log.storage.batch_flips import corrected_batch, has_checksum, is_applicable
from raftq.log.storage.bit_flips import correct_bit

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
            is_corrected = in_bodies and len(damaged) == 1 and _correct_batch(candidate, damaged[0].body)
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


def has_only_damaged_bodies(entry: Entry, *, is_filtered: bool) -> bool:
    """Whether the damage that `correct_entry` has left in an entry is within the message bodies of one large batch.

    One flipped bit elsewhere would have been corrected. A damaged range that reaches beyond the batch would
    have destroyed the start of this batch or of the next. The messages' headers count as bodies, unless
    their partition `is_filtered`.
    """
    data = bytearray(entry.vectors[0])
    with_bodies = [span for span in _spans(entry) if span.body.start < span.body.stop]
    damaged = [span for span in with_bodies if _is_damaged_batch(data, span)]
    if len(damaged) != 1 or not all(_is_publish(data, span) for span in with_bodies):
        return False
    return is_applicable(data[damaged[0].body], is_filtered=is_filtered)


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
    return _is_publish(entry, span) and not has_checksum(memoryview(entry)[span.body])


def _correct_batch(entry: bytearray, body: slice) -> bool:
    """Flip the bit that makes a batch's checksum match."""
    corrected = corrected_batch(bytes(entry[body]))
    if corrected is not None:
        entry[body] = corrected
    return corrected is not None


def _correct_commands(entry: bytearray, spans: list[_CommandSpan], chain: bytes, *, in_bodies: bool) -> bool:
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
            if correct_bit(entry, positions, partial(is_valid, number, body), cost_bytes=cost_bytes):
                return True
        is_valid(number, known_body)  # It restores the command's digest, which the last try has changed.
    return False
