"""Headers that are decoded in bulk must equal those that are decoded one by one."""

import random

import pytest

pytest.importorskip("pyarrow", reason="pyarrow is not installed")

import pyarrow as pa

from raftq.base.batch import decode_headers, encode_headers
from raftq.base.filters.near_misses import header_text
from raftq.errors import ProtocolError
from raftq.spark.header_arrays import HEADERS, header_maps, text_maps

NUMBERS = [sign * number for number in (0, 23, 24, 255, 256, 1 << 16, 1 << 32, (1 << 63) - 1) for sign in (1, -1)]
VALUES = [*NUMBERS, True, False, None, "", "é", "x" * 24, "y" * 300, b"", b"plain"]


def one_by_one(raw):
    return [[(name, header_text(value)) for name, value in decode_headers(each or b"").items()] for each in raw]


def some_headers(choices, most):
    names = choices.sample(["", "ü", "n" * 30, *map(str, range(30))], choices.randrange(most))
    return encode_headers({name: choices.choice(VALUES) for name in names}) or None


def test_all_usual_values_are_decoded_in_bulk():
    choices = random.Random(1)
    raw = [some_headers(choices, 30) for _ in range(300)]
    maps = text_maps(pa.array(raw, pa.binary())[7:])
    maps.validate(full=True)
    assert (maps.type, maps.to_pylist()) == (HEADERS, one_by_one(raw[7:]))


@pytest.mark.parametrize("value", [b"\xff", (1 << 64) - 1, 1 - (1 << 64)])
def test_a_rare_value_among_many(value):
    raw = [encode_headers({"n": each}) for each in (*range(200), value)]
    assert header_maps(pa.array(raw)).to_pylist() == one_by_one(raw)


def test_nothing_malformed_is_decoded_in_bulk():
    choices, sound = random.Random(2), encode_headers({"a": 1})
    cases = [b"\xa0", b"\xa2\x61a\x01\x61a\x02", sound + b"\x00", sound[:-1], b"\xbb" + b"\xff" * 8]
    for _ in range(1500):
        damaged = bytearray(some_headers(choices, 4) or sound)
        damaged[choices.randrange(min(len(damaged), 12))] = choices.randrange(256)
        cases.append(bytes(damaged))
    for case in cases:
        for raw in ([case, sound], [case]):
            maps = text_maps(pa.array(raw))
            try:
                assert maps is None or maps.to_pylist() == one_by_one(raw)
            except ProtocolError:
                pytest.fail(f"{case!r} was accepted")
