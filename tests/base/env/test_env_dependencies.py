"""Behaviour of msgspec and cbor2 that raftq relies on, and that some of their releases lack."""

import tomllib
from io import BytesIO
from pathlib import Path

import cbor2
import msgspec
import pytest
from packaging.requirements import Requirement


def test_msgspec_raises_value_errors():
    with pytest.raises(ValueError, match="truncated"):
        msgspec.json.decode(b"[1,")
    with pytest.raises(ValueError, match="Expected `int`"):
        msgspec.convert("one", int)


@pytest.mark.parametrize("buffer", [bytes, bytearray, memoryview])
def test_cbor2_decodes_any_buffer_to_lists_and_dicts(buffer):
    value = [{"a": [1, [2]], "b": {"c": []}}, [{1: [3]}, [4]], b"x" * 5_000, ["y" * 5_000]]
    assert repr(cbor2.loads(buffer(cbor2.dumps(value)))) == repr(value)


def test_cbor2_refuses_duplicate_keys_and_reads_long_streams():
    with pytest.raises(cbor2.CBORDecodeError):
        cbor2.loads(b"\xa2\x61k\x00\x61k\x01", allow_duplicate_keys=False)
    value = [b"%d" % number * 50 for number in range(1_000)]
    assert cbor2.load(BytesIO(cbor2.dumps(value))) == value


@pytest.mark.parametrize(
    ("name", "version"), [("msgspec", "0.19.0"), ("msgspec", "0.20.0"), ("cbor2", "5.9.0"), ("cbor2", "6.1.0")]
)
def test_releases_that_lack_it_are_excluded(name, version):
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text("utf-8"))
    [declared] = [each for each in map(Requirement, project["project"]["dependencies"]) if each.name == name]
    assert version not in declared.specifier
