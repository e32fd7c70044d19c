"""Behaviour of msgspec and cbor2 that raftq relies on, and that some of their releases lack."""

import tomllib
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


@pytest.mark.parametrize(
    ("name", "version"), [("msgspec", "0.19.0"), ("msgspec", "0.20.0"), ("cbor2", "6.0.0"), ("cbor2", "6.0.1")]
)
def test_releases_that_lack_it_are_excluded(name, version):
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text("utf-8"))
    [declared] = [each for each in map(Requirement, project["project"]["dependencies"]) if each.name == name]
    assert version not in declared.specifier
