"""Corrects one flipped bit in a batch, or shows that it is in a part that no state machine reads.

Trying every bit of a large batch against its checksum could take days, so its message bodies are not searched.
Nor are most of its columns, because the batch says the same twice: lengths add up to a total, and each key has
its hash. Where those disagree, few bits can be the cause.
"""

from collections.abc import Iterator
from functools import lru_cache, partial
from typing import Final

from xxhash import xxh3_64, xxh3_64_intdigest

from raftq.base import batch
from raftq.base.limits import KIB
from raftq.errors import RaftqError
from raftq.log.storage.bit_flips import correct_bit, searched_bytes

SEARCHED_PAYLOAD_BYTES: Final = 320 * KIB
"""It covers the bodies of a batch that a client fills.

Of a larger payload at most the end is searched, which is cheapest.
"""

_STEP_BYTES: Final = KIB
_REMEMBERED_BATCHES: Final = 4
"""A recovery reads a log to list its losses and again to copy it, and a search can take a minute."""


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
