"""The text of a filter and what it matches. Logs replay by these results, so they must never change."""

import json
from itertools import product
from random import Random

import pytest

from raftq.base.batch import decode_headers, encode_headers
from raftq.base.filters import Exact, Matcher, decode_filter, describe_filter, encode_filter
from raftq.broker.queue.state.partition_filters import BatchMatcher
from raftq.errors import InvalidArgument, ProtocolError


def test_the_canonical_text():
    text = encode_filter({"z": [True, 1, None, b"\xff", "é", Exact("*"), Exact("é"), 1], "a": "#"})
    assert text == '{"a":["#"],"z":["\\u00e9",1,null,true,{"bytes":"ff"},{"exact":"*"}]}'
    assert encode_filter(json.loads(text)) == encode_filter(decode_filter(text)) == text
    assert describe_filter(text) == r"""a="#" and z=("é" or 1 or null or true or b'\xff' or exactly "*")"""


@pytest.mark.parametrize(
    "wanted",
    [
        {}, "type=a", {1: "a"}, {"a": []}, {"a": 1.0}, {"a": [["b"]]}, {"a": 1 << 64}, {"a": "é" * 128},
        {"a" * 256: 1}, {"a": "\ud800"}, {"a": {"prefix": "b"}}, {"a": {"bytes": "x"}},
        {"a": list(range(101))}, dict.fromkeys("abcdef", 1), {"a": ["\0" * n for n in range(100, 200)]},
    ],
)  # fmt: skip
def test_an_invalid_filter_is_refused(wanted):
    with pytest.raises(InvalidArgument):
        encode_filter(wanted)


@pytest.mark.parametrize(
    ("value", "matching", "others"),
    [
        ("a.*.c", ["a.b.c", "a..c", "a.#.c", "a.\n.c"], ["a.c", "a.b.x.c", "a.b.c.", "A.b.c"]),
        ("a.#.b", ["a.b", "a..b", "a.b.b.b"], ["ab", "a.b.c", "#"]),
        ("a.*.c.#", ["a.b.c", "a.b.c.d.e"], ["a.b", "a.b.cd"]),
        ("#", ["", ".", "a.b"], [None, 1, b"a"]),
        ("*", ["a", "*"], ["", "."]),
        ("", [""], ["a", ".", None, b""]),
        ("a*", ["a*"], ["a", "ab"]),
        (Exact("a.*"), ["a.*"], ["a.b"]),
        (b"*", [b"*"], [b"a", "*"]),
        (1, [1], [True, "1"]),
        (False, [False], [0, None]),
        (None, [None], ["", False]),
    ],
)
def test_a_filter_value_matches_only_the_expected_header_values(value, matching, others):
    matcher = Matcher([encode_filter({"h": value})])
    assert all(matcher.match({"h": each}) for each in matching)
    assert not any(matcher.match({"h": each}) for each in others)
    assert not matcher.match({"other": matching[0]})


def test_every_named_header_must_match():
    subsets = [{name: 1 for at, name in enumerate("abcde") if bits >> at & 1} for bits in range(32)]
    matcher = Matcher(encode_filter(each or None) for each in subsets)
    for headers in subsets:
        expected = sum(1 << at for at, each in enumerate(subsets) if each.keys() <= headers.keys())
        assert matcher.match(headers) == expected
        assert matcher.match(dict.fromkeys("edcba", 2) | headers) == expected


def by_definition(pattern, words):
    if not pattern:
        return not words
    if pattern[0] == "#":
        return any(by_definition(pattern[1:], words[at:]) for at in range(len(words) + 1))
    return bool(words) and pattern[0] in {"*", words[0]} and by_definition(pattern[1:], words[1:])


def test_all_short_patterns_in_one_automaton():
    patterns = [each for length in range(5) for each in product("ab*#", repeat=length)]
    matcher = Matcher(encode_filter({"h": ".".join(each)}) for each in patterns)
    for words in [each for length in range(6) for each in product("ab", repeat=length)]:
        expected = sum(by_definition(each, words) << at for at, each in enumerate(patterns))
        assert matcher.match({"h": ".".join(words)}) == expected


def test_patterns_that_would_backtrack_take_linear_work():
    texts = [encode_filter({"h": ["#.a." * 60 + f"{n}-{m}" for m in range(66)]}) for n in range(2)]
    matcher = BatchMatcher(texts)
    encoded = [encode_headers({"h": "a." * 2_000 + end}) for end in ("1-5", "none")]
    masks, steps, _ = matcher.match_all(encoded)
    assert masks == [0b10, 0]
    assert 4_000 < steps < 40_000
    assert matcher.match_all(encoded, most=1_000).masks == []


def test_distinct_ids_are_not_decoded():
    draw = Random(1)
    headers = [{"id": draw.randbytes(16).hex(), "h": n % 2, "n": 1_000 + n} for n in range(1_000)]
    matches = BatchMatcher([encode_filter({"h": 1})]).match_all(list(map(encode_headers, headers)))
    assert matches.masks == [0, 1] * 500
    assert matches.steps < 1_500


def test_the_cache_changes_no_result_whichever_byte_differs():
    texts = [encode_filter({"h": "a.*"}), encode_filter({"k": 300}), ""]
    matcher = BatchMatcher(texts)
    uncached = Matcher(texts)
    known = encode_headers({"i": "id", "h": "a.b", "j": "é", "k": 300, "l": b"x", "m": -300, "n": None})
    for position, byte in product(range(len(known)), range(256)):
        changed = known[:position] + bytes([byte]) + known[position + 1 :]
        try:
            headers = decode_headers(changed)
        except ProtocolError:
            headers = {}
        masks, _, error = matcher.match_all([known, changed])
        assert masks == [0b111, uncached.match(headers)]
        assert (error is None) == bool(headers)
