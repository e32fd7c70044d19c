"""Compressed batches: columns that stay readable, contents that come back, and nothing believed."""

import os
import random
import sys
import tracemalloc
from pathlib import Path

import lz4.block
import pytest
import zstandard
from batch_forgery import forged

from raftq.base.batch import Batch, column, encode, read_header, unpacked, unpacked_bytes, verify, verify_checksum
from raftq.base.batch import codecs as batch_codecs
from raftq.base.batch.format import HEADER_BYTES, blobs_start
from raftq.base.limits import MAX_BATCH_BYTES, MAX_COMPRESSED_BYTES, MAX_MESSAGE_BYTES
from raftq.errors import InvalidArgument, NotInstalled, ProtocolError, UnsupportedVersion

GOLDEN = Path(__file__).parents[2] / "golden" / "batch"
CODECS = ("lz4", "zstd")
COUNT = 40
GIVEN = {
    "bodies": [b'{"order": %d, "state": "paid", "note": ""}' % number for number in range(COUNT)],
    "queue": 7,
    "partition": 3,
    "producer": 11,
    "sequence": 40,
    "keys": [None if number % 5 else b"customer-%d" % number for number in range(COUNT)],
    "headers": [{"kind": "new", "n": number % 3} for number in range(COUNT)],
    "times": [1_760_000_000_000_000 + number for number in range(COUNT)],
    "priorities": [number % 4 for number in range(COUNT)],
}
PLAIN = encode(**GIVEN)

each_codec = pytest.mark.parametrize("codec", CODECS)


def with_blobs(data, blobs, **fields):
    """The batch with other bytes behind its columns, and a checksum that fits."""
    payload = data[HEADER_BYTES : blobs_start(read_header(data))] + blobs
    return forged(data, payload, payload_bytes=len(payload), **fields)


def squeezed(codec, blobs):
    return batch_codecs.compress(batch_codecs.CODECS[codec], blobs)


@each_codec
def test_a_compressed_batch_decodes_to_its_input(codec):
    data = encode(**GIVEN, compression=codec)
    assert len(data) < len(PLAIN)
    batch = Batch(data)
    assert batch.bodies() == GIVEN["bodies"]
    assert batch.bodies(3, 5) == GIVEN["bodies"][3:5]
    assert batch.keys() == GIVEN["keys"]
    assert batch.headers() == GIVEN["headers"]
    assert list(batch.times) == GIVEN["times"]
    assert Batch(memoryview(data)).bodies() == GIVEN["bodies"]
    assert Batch(batch.cut(3, 5)).bodies() == GIVEN["bodies"][3:5]


@each_codec
def test_columns_and_counts_are_those_of_the_plain_batch(codec, monkeypatch):
    """All that a broker looks at; it needs no library."""
    data = encode(**GIVEN, compression=codec)
    monkeypatch.setattr(batch_codecs, "_library", None)
    plain, header = read_header(PLAIN), verify(data)
    stored = {"codec", "payload_bytes", "checksum"}
    assert {name for name in plain._fields if getattr(plain, name) != getattr(header, name)} == (stored)
    for name in ("body_length", "key_length", "key_hash", "header_length", "time", "priority"):
        assert column(data, header, name) == column(PLAIN, plain, name)
    assert header.payload_bytes == len(data) - HEADER_BYTES
    assert unpacked_bytes(data) == unpacked_bytes(PLAIN) == len(PLAIN)


def test_a_plain_batch_is_not_touched():
    header = read_header(PLAIN)
    assert unpacked(PLAIN, header) == (PLAIN, header)
    assert encode(**GIVEN, compression="none") == PLAIN


@each_codec
def test_what_does_not_get_smaller_is_sent_plain(codec):
    noise = [os.urandom(1_000)]
    for bodies in ([b""], [b"x"], noise):
        target = {"queue": 1, "partition": 0}
        assert encode(bodies, **target, compression=codec) == encode(bodies, **target)


def test_what_would_not_fit_an_answer_whole_is_sent_plain():
    body = os.urandom(MAX_COMPRESSED_BYTES) + bytes(MAX_COMPRESSED_BYTES)
    data = encode([body], queue=1, partition=0, compression="lz4")
    assert read_header(data).codec == 0


def test_an_unknown_compression_is_refused():
    with pytest.raises(InvalidArgument, match="none, lz4, zstd"):
        encode([b"a"], queue=1, partition=0, compression="gzip")
    with pytest.raises(UnsupportedVersion, match="codec 3"):
        read_header(forged(PLAIN, codec=3))


@each_codec
def test_stored_batches_are_read_for_ever(codec):
    """Libraries may write other bytes with time, but must read those that are there."""
    path = GOLDEN / f"{codec}.bin"
    golden = path.read_bytes()
    assert read_header(golden).codec == batch_codecs.CODECS[codec]
    assert unpacked(golden, verify(golden))[0][HEADER_BYTES:] == PLAIN[HEADER_BYTES:]


# --- Hostile bytes -------------------------------------------------------------------------------


@each_codec
def test_every_truncation_and_any_addition_is_refused(codec):
    data = encode(**GIVEN, compression=codec)
    blobs = data[blobs_start(read_header(data)) :]
    for size in range(len(blobs)):
        with pytest.raises(ProtocolError):
            Batch(with_blobs(data, blobs[:size]))
    for more in (b"\0", b"x", blobs, squeezed(codec, b"x" * 100)):
        with pytest.raises(ProtocolError):
            Batch(with_blobs(data, blobs + more))


@each_codec
def test_flipped_bits_give_an_error_or_as_many_bytes(codec):
    data = encode(**GIVEN, compression=codec)
    blobs = data[blobs_start(read_header(data)) :]
    for position in range(len(blobs)):
        damaged = bytearray(blobs)
        damaged[position] ^= 1 << position % 8
        try:
            hostile = with_blobs(data, bytes(damaged))
            found = unpacked(hostile, verify_checksum(hostile))[0]
        except ProtocolError:
            continue
        assert len(found) == len(PLAIN)


@each_codec
@pytest.mark.parametrize("change", [-1, 1, 1_000])
def test_contents_of_another_length_than_the_columns_say_are_refused(codec, change):
    data = encode(**GIVEN, compression=codec)
    contents = len(PLAIN) - blobs_start(read_header(PLAIN))
    with pytest.raises(ProtocolError, match="compressed batch"):
        Batch(with_blobs(data, squeezed(codec, b"a" * (contents + change))))


@each_codec
def test_bytes_of_the_other_codec_are_refused(codec):
    data = encode(**GIVEN, compression=codec)
    other = next(iter(set(CODECS) - {codec}))
    with pytest.raises(ProtocolError, match="compressed batch"):
        Batch(forged(data, codec=batch_codecs.CODECS[other]))


@each_codec
def test_a_bomb_allocates_no_more_than_its_columns_say(codec):
    data = encode(**GIVEN, compression=codec)
    hostile = with_blobs(data, squeezed(codec, bytes(64 * 1024 * 1024)))
    tracemalloc.start()
    try:
        with pytest.raises(ProtocolError, match="compressed batch"):
            Batch(hostile)
        assert tracemalloc.get_traced_memory()[1] < 2 * len(hostile) + 64 * 1024
    finally:
        tracemalloc.stop()


@each_codec
def test_columns_that_claim_more_than_a_batch_may_have_are_refused_by_brokers(codec):
    """Each body is short enough; only all of them together are not."""
    lengths = [MAX_MESSAGE_BYTES] * 2
    payload = b"".join(length.to_bytes(4, "little") for length in lengths)
    payload += squeezed(codec, bytes(2 * MAX_MESSAGE_BYTES))
    fields = {"count": 2, "body_bytes": sum(lengths), "codec": batch_codecs.CODECS[codec]}
    hostile = forged(encode([b"", b""], queue=1, partition=0), payload, payload_bytes=len(payload), **fields)
    assert verify_checksum(hostile).body_bytes > MAX_BATCH_BYTES
    for read in (verify, Batch, unpacked_bytes):
        with pytest.raises(ProtocolError, match="claims to become"):
            read(hostile)


@each_codec
def test_a_batch_that_grew_by_compression_is_refused(codec):
    noise = os.urandom(100)
    data = encode([noise], queue=1, partition=0)
    hostile = with_blobs(data, squeezed(codec, noise), codec=batch_codecs.CODECS[codec])
    with pytest.raises(ProtocolError, match="longer"):
        verify(hostile)


def test_a_compressed_batch_that_no_answer_can_hold_is_refused():
    blobs = bytes(MAX_COMPRESSED_BYTES)
    with pytest.raises(ProtocolError, match="add up"):
        verify(with_blobs(PLAIN, blobs, codec=batch_codecs.LZ4))


def test_zstd_frames_without_a_size_or_with_a_dictionary_are_refused():
    data = encode(**GIVEN, compression="zstd")
    contents = PLAIN[blobs_start(read_header(PLAIN)) :]
    unsized = zstandard.ZstdCompressor(write_content_size=False).compress(contents)
    known = zstandard.ZstdCompressionDict(contents[:1_000], zstandard.DICT_TYPE_RAWCONTENT)
    trained = zstandard.train_dictionary(2_000, [contents[at : at + 100] for at in range(2_000)])
    named = zstandard.ZstdCompressor(dict_data=trained).compress(contents)
    secret = zstandard.ZstdCompressor(dict_data=known).compress(contents)
    for blobs in (unsized, named, secret):
        with pytest.raises(ProtocolError, match="compressed batch"):
            Batch(with_blobs(data, blobs))


def test_both_lz4_libraries_accept_the_same_blocks(monkeypatch):
    def with_each(function, *arguments):
        for library in ("lz4.block", "raftq.base.batch.cramjam_lz4"):
            monkeypatch.setitem(batch_codecs._LIBRARIES, batch_codecs.LZ4, library)
            try:
                yield function(batch_codecs.LZ4, *arguments)
            except ProtocolError:
                yield None

    def results(block, size):
        return set(with_each(batch_codecs.decompress, memoryview(block), size))

    size = len(PLAIN)
    assert results(lz4.block.compress(PLAIN, store_size=True), size) == {None}
    generator = random.Random(1)
    for block in with_each(batch_codecs.compress, memoryview(PLAIN)):
        assert results(block, size) == {PLAIN}
        assert results(block, size - 1) == results(block, size + 1) == {None}
        for _ in range(2_000):
            damaged = bytearray(block)
            damaged[generator.randrange(len(block))] = generator.randrange(256)
            assert len(results(damaged, size)) == 1


def test_an_lz4_block_with_its_size_before_it_is_refused():
    data = encode(**GIVEN, compression="lz4")
    contents = PLAIN[blobs_start(read_header(PLAIN)) :]
    with pytest.raises(ProtocolError, match="compressed batch"):
        Batch(with_blobs(data, lz4.block.compress(contents, store_size=True)))


@each_codec
def test_a_missing_library_is_named_with_the_command_that_installs_it(codec, monkeypatch):
    data = encode(**GIVEN, compression=codec)
    library = {"lz4": "lz4.block", "zstd": "zstandard"}[codec]
    monkeypatch.setitem(batch_codecs._LIBRARIES, batch_codecs.CODECS[codec], library)
    monkeypatch.setitem(sys.modules, library, None)
    words = rf"{library[:3]}.* is not installed here: pip install {library[:3]}"
    with pytest.raises(NotInstalled, match=words):
        Batch(data)
    with pytest.raises(NotInstalled, match=words):
        encode(**GIVEN, compression=codec)
    assert verify(data).count == COUNT
