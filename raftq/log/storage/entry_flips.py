"""Corrects one flipped bit in a log entry, for a forced recovery.

Trying each bit against the entry's chain hash would take hours in a full entry. So each try hashes only the part
that it changes. A batch has a checksum of its own, which shows whether the damage is in it. Any other bit
changes the digest of one command, and the other commands' digests stay the same.

Trying every bit of a large batch could take days, so its message bodies are not searched. No state machine reads them,
so an entry that has no other damage can still be applied (`has_only_damaged_bodies`). Nor are most of a batch's columns
searched, because it says the same twice: lengths add up to a total, and each key has its hash. Where those disagree,
few bits can be the cause.
"""

from collections.abc import Iterator
from functools import lru_cache, partial
from typing import Final, NamedTuple

from xxhash import xxh3_64, xxh3_64_intdigest, xxh3_128_digest

from raftq.base import batch
from raftq.base.limits import KIB
from raftq.errors import Corrupted, RaftqError
from raftq.log.raft.entry import ENTRY_HEADER_BYTES, HEADER, Entry, commands, parse, replaced, verify
from raftq.log.storage.bit_flips import correct_bit, searched_bytes

SEARCHED_PAYLOAD_BYTES: Final = 320 * KIB
"""It covers the bodies of a batch that a client fills.

Of a larger payload at most the end is searched, which is cheapest.
"""

_STEP_BYTES: Final = KIB
_REMEMBERED_BATCHES: Final = 4
"""A recovery reads a log to list its losses and again to copy it, and a search can take a minute."""

_FLAGS_AT: Final = 7
_DIGESTED: Final = slice(4, 40)
"""The part of an entry's header that its chain hash covers, except for the flags."""
_DIGEST_BYTES: Final = 16
_TABLE_ROW_BYTES: Final = 8
_TABLE_ROW_COST_BYTES: Final = 400
"""Adding up a row of the table takes about as long as hashing this much."""


def has_checksum(data: batch.Buffer) -> bool:
    try:
        batch.verify_checksum(data)
    except RaftqError:
        return False
    return True


@lru_cache(maxsize=_REMEMBERED_BATCHES)
def corrected_batch(damaged: bytes) -> bytes | None:
    """The batch with the bit flipped that makes its checksum match; None if none is found."""
    data = bytearray(damaged)
    is_valid = partial(has_checksum, data)
    if correct_bit(data, range(batch.HEADER_BYTES), is_valid, cost_bytes=0):
        return bytes(data)
    try:
        header = batch.read_header(data)
    except RaftqError:
        return None
    first = batch.HEADER_BYTES
    if header.payload_bytes > SEARCHED_PAYLOAD_BYTES:
        if _correct_length(data, header) or _correct_key(data, header):
            return bytes(data)
        if _are_columns_searched(header):
            for positions in _unconfirmed_columns(header):
                if correct_bit(data, positions, is_valid, cost_bytes=len(data)):
                    return bytes(data)
            is_large = _has_large_bodies(header)
            first = _headers_start(header) if is_large else batch.blobs_start(header)
    first = max(first, len(data) - SEARCHED_PAYLOAD_BYTES)
    return bytes(data) if _correct_end(data, first) else None


def is_applicable(data: batch.Buffer, *, is_filtered: bool) -> bool:
    """Whether the damage that `corrected_batch` has left is in a part that no state machine reads.

    `is_filtered` says that a subscription has a filter, which reads the messages' headers.
    """
    try:
        resealed = batch.with_queue(data, batch.read_header(data).queue)  # With a new checksum.
        header = batch.verify(resealed)
        if not (_has_large_bodies(header) and _are_columns_searched(header)):
            return False
        if is_filtered and header.flags & batch.HEADERS:
            if header.codec or len(data) - _headers_start(header) > SEARCHED_PAYLOAD_BYTES:
                return False
            batch.Batch(resealed, header).headers()
    except RaftqError:
        return False
    return not any(_keys_unlike_their_hashes(resealed, header))


def _has_large_bodies(header: batch.Header) -> bool:
    """Whether what follows the columns is too large to be searched."""
    size = batch.HEADER_BYTES + header.payload_bytes
    return size - batch.blobs_start(header) > SEARCHED_PAYLOAD_BYTES


def _columns(header: batch.Header) -> dict[str, range]:
    """The position of each column that the batch has, with its padding."""
    columns = {}
    start = batch.HEADER_BYTES
    for name, layout in batch.COLUMNS.items():
        if not layout.flag or layout.flag & header.flags:
            stop = start + (layout.width * header.count + 7) // 8 * 8
            columns[name] = range(start, stop)
            start = stop
    return columns


def _totals(header: batch.Header) -> dict[str, int]:
    """What each column of lengths must add up to, as far as the header says."""
    totals = {"body_length": header.body_bytes, "key_length": header.key_bytes}
    if not header.codec:
        size = batch.HEADER_BYTES + header.payload_bytes
        totals["header_length"] = size - _headers_start(header)
    return totals


def _headers_start(header: batch.Header) -> int:
    """The first position that may belong to the messages' headers. A codec mixes them with the bodies."""
    if not header.codec:
        return batch.blobs_start(header) + header.body_bytes + header.key_bytes
    if header.flags & batch.HEADERS:
        return batch.blobs_start(header)
    return batch.HEADER_BYTES + header.payload_bytes


def _unconfirmed_columns(header: batch.Header) -> Iterator[range]:
    """Yield the parts of the columns whose damage only the checksum shows."""
    totals = _totals(header)
    for name, positions in _columns(header).items():
        if name in totals or (name == "key_hash" and not header.codec):
            yield positions[batch.COLUMNS[name].width * header.count :]
        else:
            yield positions


def _are_columns_searched(header: batch.Header) -> bool:
    size = sum(map(len, _unconfirmed_columns(header)))
    return size <= searched_bytes(batch.HEADER_BYTES + header.payload_bytes)


def _correct_length(data: bytearray, header: batch.Header) -> bool:
    """Flip a bit in a column of lengths. The error of its sum tells which bit of a length it is."""
    columns = _columns(header)
    for name, total in _totals(header).items():
        lengths = batch.column(data, header, name)
        error = 0 if lengths is None else abs(sum(lengths) - total)
        if error.bit_count() == 1:
            byte, bit = divmod(error.bit_length() - 1, 8)
            positions = columns[name][byte :: batch.COLUMNS[name].width]
            is_valid = partial(has_checksum, data)
            return correct_bit(data, positions, is_valid, cost_bytes=len(data), bits=(bit,))
    return False


def _correct_key(data: bytearray, header: batch.Header) -> bool:
    """Flip a bit in the first key that disagrees with its hash, or in that hash."""
    is_valid = partial(has_checksum, data)
    return any(
        correct_bit(data, positions, is_valid, cost_bytes=len(data))
        for positions in next(_keys_unlike_their_hashes(data, header), ())
    )


def _keys_unlike_their_hashes(data: batch.Buffer, header: batch.Header) -> Iterator[tuple[range, range]]:
    """Yield the positions of each such hash and of its key. Compressed keys are not compared."""
    lengths = batch.column(data, header, "key_length")
    hashes = batch.column(data, header, "key_hash")
    if lengths is None or hashes is None or header.codec or sum(lengths) != header.key_bytes:
        return
    column = _columns(header)["key_hash"]
    start = batch.blobs_start(header) + header.body_bytes
    for row, length in enumerate(lengths):
        key = bytes(data[start : start + length])
        if hashes[row] != (batch.key_hash(key) if key else 0):
            hash_at = row * hashes.itemsize
            yield column[hash_at : hash_at + hashes.itemsize], range(start, start + length)
        start += length


def _correct_end(data: bytearray, first: int) -> bool:
    """Flip a bit from position `first` on. Each try hashes only what follows the bit."""
    view = memoryview(data)
    seed = xxh3_64_intdigest(view[: batch.CHECKED_BYTES])
    checksum = int.from_bytes(view[batch.CHECKED_BYTES : batch.HEADER_BYTES], "little")
    for start in reversed(range(first, len(data), _STEP_BYTES)):
        before = xxh3_64(view[batch.HEADER_BYTES : start], seed)
        is_valid = partial(_completes, before, view[start:], checksum)
        positions = range(start, min(start + _STEP_BYTES, len(data)))
        if correct_bit(data, positions, is_valid, cost_bytes=len(data) - start):
            return True
    return False


def _completes(before: xxh3_64, rest: memoryview, checksum: int) -> bool:
    whole = before.copy()
    whole.update(rest)
    return whole.intdigest() == checksum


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
