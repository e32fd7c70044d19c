"""A single holds all that its batch says about one message."""

import pytest

from raftq.base.batch import (
    ALL_FLAGS,
    ALWAYS_REPEATED,
    DEDUP,
    DUE,
    EXPIRE,
    HEADERS,
    KEEPS_AGE,
    KEYS,
    PRIORITIES,
    TIMES,
    Batch,
    dedup_hash,
    encode,
    is_single_of,
    read_header,
    singles_size,
    verify,
    with_queue,
)

NOON = 1_760_000_000_000_000
BODIES = [b"alpha" * 40, b"", b"gamma" * 40]
OPTIONS_BY_FLAG = {
    KEYS: {"keys": [b"customer-7", None, b"k"]},
    HEADERS: {"headers": [{"kind": "new"}, {"n": 1}, None]},
    TIMES: {"times": [NOON, NOON + 1, NOON - 1]},
    DUE: {"due": [0, 5_000_000, NOON + 2_000_000]},
    EXPIRE: {"expire": [NOON + 9_000_000, 0, 8_000_000]},
    PRIORITIES: {"priorities": [0, 9, 4]},
    DEDUP: {"dedup_hashes": [None, dedup_hash(b"id-1"), ALWAYS_REPEATED]},
}
VALUES = ("times", "key_hashes", "priorities", "due", "expire", "dedup_hashes")
SHARED_FIELDS = ("flags", "queue", "partition", "producer", "epoch", "delay", "ttl")


def batch_with(flags: int, **more) -> bytes:
    options = {"times": NOON, "priority": 3, "delay_us": 7, "ttl_us": KEEPS_AGE}
    options |= {"producer": 11, "epoch": 2, "sequence": 40}
    for flag, columns in OPTIONS_BY_FLAG.items():
        if flags & flag:
            options |= columns
    return encode(BODIES, queue=7, partition=3, **options | more)


def test_a_single_is_valid_and_keeps_every_column_and_field():
    for flags in range(ALL_FLAGS + 1):
        data = batch_with(flags)
        whole = Batch(data)
        assert whole.header.flags == flags
        for position in (2, 0, 1):
            encoded = whole.single(position)
            single = Batch(encoded, verify(encoded))
            chosen = slice(position, position + 1)
            assert single.bodies() == whole.bodies()[chosen]
            assert single.keys() == whole.keys()[chosen]
            assert single.headers() == whole.headers()[chosen]
            for name in VALUES:
                assert list(getattr(single, name)) == list(getattr(whole, name))[chosen]
            for name in SHARED_FIELDS:
                assert getattr(single.header, name) == getattr(whole.header, name)
            assert single.header.sequence == 40 + position
            assert single.single(0) == encoded
            assert singles_size(data, whole.header, [position]) == len(encoded)


@pytest.mark.parametrize("compression", ["lz4", "zstd"])
def test_singles_do_not_depend_on_the_codec(compression):
    packed = batch_with(ALL_FLAGS, compression=compression)
    header = read_header(packed)
    assert header.codec
    expected = list(map(Batch(batch_with(ALL_FLAGS)).single, range(3)))
    assert list(map(Batch(memoryview(packed)).single, range(3))) == expected
    assert singles_size(packed, header, range(3)) == sum(map(len, expected))


def test_the_single_of_one_compressed_message_is_not_compressed():
    packed = encode(BODIES[:1], queue=7, partition=3, compression="lz4")
    assert read_header(packed).codec
    assert Batch(packed).single(0) == encode(BODIES[:1], queue=7, partition=3)


def test_splitting_commutes_with_a_change_of_queue():
    data = batch_with(ALL_FLAGS)
    assert Batch(with_queue(data, 9)).single(1) == with_queue(Batch(data).single(1), 9)


def test_a_batch_without_a_producer_has_no_sequences():
    data = batch_with(0, producer=0, epoch=0, sequence=0)
    assert read_header(Batch(data).single(2)).sequence == 0


def test_the_highest_sequence_wraps_around():
    data = batch_with(0, sequence=2**64 - 1)
    assert verify(Batch(data).single(2)).sequence == 1


def test_a_single_matches_only_its_own_batch_and_position():
    data = batch_with(KEYS)
    single = Batch(data).single(2)
    matches = [position for position in range(-1, 5) if is_single_of(single, data, position)]
    assert matches == [2]
    assert is_single_of(memoryview(single), data, 2)
    assert not is_single_of(single, batch_with(KEYS, epoch=3), 2)
