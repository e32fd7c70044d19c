"""Users' text is shown as it is, except for what can mislead, and is cut between characters."""

import sys
import unicodedata

import pytest
from support.texts import CHARACTERS, MISLEADING, ORDINARY

from raftq.base.failure_texts import cut_to
from raftq.base.filters.text import filter_as_text
from raftq.base.text.display import end_of, escape, in_quotes, shortened, start_of
from raftq.base.text.shell_commands import quoted


@pytest.mark.parametrize("text", ORDINARY, ids=ascii)
def test_ordinary_text_stays(text):
    assert escape(text) == text
    assert in_quotes(text) == f"'{text}'"
    assert text in filter_as_text({text: text}).removeprefix(text)


@pytest.mark.parametrize(("text", "shown"), MISLEADING.items(), ids=ascii)
def test_what_can_mislead_is_escaped(text, shown):
    assert escape(text) == shown
    assert escape(shown) == shown
    assert escape(quoted(text)) == quoted(text)


def test_no_control_or_format_character_hides_in_a_name():
    # Those that are left are visible: signs that span digits, and the layout of hieroglyphs.
    hidden = (
        each
        for each in map(chr, range(sys.maxunicode + 1))
        if unicodedata.category(each) in {"Cc", "Cf", "Cs", "Zl", "Zp"} and each in escape(f"ad{each}min")
    )
    assert {unicodedata.name(each).split()[0] for each in hidden} == {"ARABIC", "SYRIAC", "KAITHI", "EGYPTIAN"}


@pytest.mark.parametrize("text", ["", "a", "it's", "'\"", "a\\b\n\t\x1b", "\ud800"], ids=ascii)
def test_quotes_are_those_of_python(text):
    assert in_quotes(text) == repr(text)


@pytest.mark.parametrize("character", CHARACTERS, ids=ascii)
def test_a_cut_leaves_whole_characters(character):
    for one in (character, character.encode()):
        for limit in range(4 * len(one)):
            assert start_of(one * 3, limit) == character * (limit // len(one))
    for limit in range(4 * len(character)):
        assert end_of(character * 3, limit) == character * (limit // len(character))
    size = len(character.encode())
    for limit in range(4 * size):
        assert cut_to(character * 3, limit) == character * (limit // size)


def test_a_cut_keeps_invalid_bytes_and_the_start_of_a_pile_of_marks():
    assert start_of(b"\xff\xd1a\xffbc", 4) == r"\xff\xd1a\xff"
    assert start_of(b"a\xd1", 2) == r"a\xd1"
    assert shortened("a" + "\u0301" * 999, 100) == "a" + "\u0301" * 99 + "..."
