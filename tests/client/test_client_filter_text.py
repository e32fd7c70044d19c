"""Filters as people type them."""

import pytest

from raftq.base.filters.text import parse_filter_flags
from raftq.errors import InvalidArgument


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ([], None),
        (["type=a.*", "n=1", "type=b.#"], {"type": ["a.*", "b.#"], "n": ["1"]}),
        ([" city = São Paulo\r\n"], {"city": ["São Paulo"]}),
        (['\ufeff {"n": 1,\r\n"type": ["a,b"]}'], {"n": [1], "type": ["a,b"]}),
    ],
)
def test_flags_are_read(flags, expected):
    assert parse_filter_flags(flags) == expected


@pytest.mark.parametrize(
    "flag",
    [
        *("", "type", "type=", "=a", "type=a,b", "type=a region=eu", "type!=a", "n>=5", "type==a"),
        *("type='a'", "{}", "{type: a}", '{"a": "b", "a": "c"}', '{"a": [{"prefix": "b"}]}'),
        "type=\udcff",
    ],
)
def test_what_could_be_misread_is_refused(flag):
    with pytest.raises(InvalidArgument, match="filter"):
        parse_filter_flags([flag])


def test_json_is_not_mixed_with_other_flags():
    with pytest.raises(InvalidArgument, match="only one"):
        parse_filter_flags(["a=b", '{"c": "d"}'])
