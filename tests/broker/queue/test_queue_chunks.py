"""Chunks are written out of line at level 3, and as the released values below it."""

import cbor2
import pytest

from raftq.broker.queue.snapshots.chunks import FRAME, CapturedItem, SliceReader, read_item
from raftq.broker.queue.structures.chunks import SnapshotChunks, as_array, encode_rows
from raftq.errors import Corrupted
from raftq.log.machine import finish

ROWS = [[number, "é" * (number % 3)] for number in range(100)]
LOOKS_LIKE_A_PLACEHOLDER = b"\xff<chunks>"


def values(size):
    parts = [encode_rows(ROWS[at : at + size]) for at in range(0, len(ROWS), size)]
    rows = SnapshotChunks(parts, as_array(len(ROWS)))
    return [7, [rows, LOOKS_LIKE_A_PLACEHOLDER], {"a": SnapshotChunks([b"ab", b"c"]), "b": SnapshotChunks([])}]


def written(values, level):
    return b"".join(CapturedItem(2, values, level).stream())


def read(data):
    reader = SliceReader([data])
    return finish(read_item(reader, *FRAME.unpack(reader.read(FRAME.size))))


@pytest.mark.parametrize("size", [1, 7, 100])
def test_below_level_3_chunks_are_written_as_plain_values(size):
    plain = cbor2.dumps([7, [ROWS, LOOKS_LIKE_A_PLACEHOLDER], {"a": b"abc", "b": b""}])
    assert written(values(size), 2) == FRAME.pack(2, len(plain)) + plain


def test_at_level_3_chunks_come_back_as_they_were():
    number, (rows, text), named = read(written(values(7), 3))
    assert (number, text) == (7, LOOKS_LIKE_A_PLACEHOLDER)
    assert rows.parts == values(7)[1][0].parts
    assert (named["a"].parts, named["b"].parts) == ([b"ab", b"c"], [])


@pytest.mark.parametrize("level", [2, 3])
def test_a_digest_ignores_chunk_boundaries_but_not_which_structure_has_the_bytes(level):
    def digest(values):
        return finish(CapturedItem(2, values, level).digest())

    assert digest(values(1)) == digest(values(7))
    assert digest([SnapshotChunks([b"a"]), SnapshotChunks([b"b"])]) != digest(
        [SnapshotChunks([b"ab"]), SnapshotChunks([])]
    )


def test_every_damaged_byte_and_every_truncation_is_detected():
    data = written(values(30), 3)
    for at in range(len(data)):
        with pytest.raises(Corrupted):
            read(data[:at])
        with pytest.raises(Corrupted):
            read(data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :])
