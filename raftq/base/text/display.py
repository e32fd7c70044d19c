"""Prepares users' text for a page, a terminal or a log: escapes what can mislead, and cuts between characters.

What is escaped is listed here and not looked up in Python's tables, so a character that is newer than those stays.
An invisible character stays where an emoji or a script needs it, as the half-space does in Persian.
"""

import codecs
import re
import unicodedata
from typing import Final

RIGHT_TO_LEFT: Final = r"\u0590-\u08ff\ufb1d-\ufdff\ufe70-\ufefc\U00010800-\U00010fff\U0001e800-\U0001efff"
"""The scripts that are written from right to left, as the inside of a character class."""

_CONTROLS: Final = r"\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff"
"""Line breaks, terminal control codes, direction overrides and lone surrogates."""
_INVISIBLE: Final = (
    r"\xad\u034f\u061c\u115f\u1160\u17b4\u17b5\u180b-\u180f\u200b-\u200f\u2060-\u206f\u3164\ufe00-\ufe0f\ufeff"
    r"\uffa0\ufff0-\ufffb\ufffe\uffff\U0001bca0-\U0001bca3\U0001d173-\U0001d17a\U000e0000-\U000e0fff"
)
_EMOJI: Final = r"\xa9\xae\u203c\u2049\u2122\u2139\u2190-\u2bff\u3030\u303d\u3297\u3299\U0001f000-\U0001faff"
_CURSIVE: Final = r"\u0620-\u08ff\u1820-\u18aa"
_INDIC: Final = r"\u0900-\u0dff"
_UNSPACED: Final = r"\u0e00-\u109f\u1780-\u17b3\u17b6-\u17ff"
_HAN: Final = r"\u3400-\u9fff\U00020000-\U0003ffff"
_NEEDED: Final = "|".join(
    (
        rf"(?:(?<=[{_EMOJI}])|(?<=[{_EMOJI}]\ufe0f))\u200d(?=[{_EMOJI}])",  # Joins two emoji into one.
        rf"(?<=[{_EMOJI}])[\ufe0e\ufe0f]|(?<=[0-9#*])\ufe0f(?=\u20e3)",  # Chooses the plain or the colored form.
        r"(?<=\U0001f3f4)[\U000e0061-\U000e007a]{5}\U000e007f",  # The flag of a region, such as Wales.
        rf"(?<=[{_CURSIVE}])[\u200c\u200d](?=.)|(?<=\w)[\u200c\u200d](?=[{_CURSIVE}])",  # Parts or joins letters.
        rf"(?<=[{_INDIC}])[\u200c\u200d]",  # Chooses the form of a conjunct.
        rf"(?<=[{_UNSPACED}])\u200b(?=[{_UNSPACED}])",  # Parts words in Thai and its neighbors.
        rf"(?<=[{_HAN}])[\ufe00-\ufe02\U000e0100-\U000e01ef]|(?<=[\u1820-\u18aa])[\u180b-\u180f]",  # Variants.
    )
)
_SUSPECT: Final = rf"(?=[{_CONTROLS}{_INVISIBLE}])(?:(?P<needed>{_NEEDED})|[\s\S])"
_DIRECTION_MARKS: Final = "\u061c\u200e\u200f"
"""Unlike overrides, these do no more than a letter does. They are usual in text from right to left."""

_ATTACHED: Final = (
    r"[\u0e33\u0eb3\u1160-\u11ff\u1ab0-\u1aff\u200c\u200d\uff9e\uff9f\U0001f3fb-\U0001f3ff\U000e0020-\U000e007f]"
)
"""What else belongs to the character before it: parts of syllables, new accents, joiners, skin tones and tags."""
_VIRAMA: Final = 9
"""The combining class of the sign that joins two Indic consonants."""
_FLAG_LETTERS: Final = "".join(map(chr, range(0x1F1E6, 0x1F200)))
_CODE_POINTS_MAX: Final = 32
"""No character of any script has more. A longer pile of marks is cut anywhere."""


def escape(text: str, *, keep: str = "") -> str:
    """Replace what can mislead with backslash escapes, except for the characters in `keep`."""
    if text.isascii() and text.isprintable():
        return text
    if any(mark in text for mark in _DIRECTION_MARKS) and re.search(rf"(?!\u061c)[{RIGHT_TO_LEFT}]", text):
        keep += _DIRECTION_MARKS
    return re.sub(_SUSPECT, lambda found: found[0] if found["needed"] or found[0] in keep else _code(found[0]), text)


def _code(character: str) -> str:
    return ascii(character)[1:-1]


def is_plain(text: str) -> bool:
    """Return whether a text has nothing to escape."""
    return escape(text) == text


def in_quotes(text: str) -> str:
    """Like `repr`, but with no more escapes than those of `escape` and for the quotes."""
    quote = '"' if "'" in text and '"' not in text else "'"
    return quote + escape(text.replace("\\", "\\\\").replace(quote, f"\\{quote}")) + quote


def start_of(value: str | bytes, limit: int) -> str:
    """Return the whole characters within the first `limit` code points or bytes. Invalid UTF-8 is escaped."""
    if isinstance(value, str):
        return value[: _boundary(value, limit)]
    if len(value) <= limit:
        return value.decode(errors="backslashreplace")
    complete = codecs.getincrementaldecoder("utf-8")("surrogateescape").decode(value[:limit])
    start = start_of(value[: limit + 4].decode(errors="surrogateescape"), len(complete))
    return start.encode(errors="surrogateescape").decode(errors="backslashreplace")


def end_of(text: str, limit: int) -> str:
    """Return the whole characters within the last `limit` code points."""
    if len(text) <= limit:
        return text
    nearest = range(len(text) - limit, len(text) + 1)[:_CODE_POINTS_MAX]
    return text[next((at for at in nearest if at == len(text) or not _continues(text, at)), nearest.start) :]


def shortened(text: str, limit: int) -> str:
    """Return a text, or its start and three dots if it is longer than `limit`."""
    return text if len(text) <= limit else f"{start_of(text, limit)}..."


def _boundary(text: str, limit: int) -> int:
    """Return the last position up to `limit` that is not inside what a reader sees as one character."""
    if len(text) <= limit:
        return limit
    nearest = range(limit, max(limit - _CODE_POINTS_MAX, -1), -1)
    return next((position for position in nearest if not position or not _continues(text, position)), limit)


def _continues(text: str, position: int) -> bool:
    before, character = text[position - 1], text[position]
    if character in _FLAG_LETTERS:  # Two of them are a flag.
        return (position - len(text[:position].rstrip(_FLAG_LETTERS))) % 2 == 1
    is_mark = unicodedata.category(character).startswith("M")
    is_joined = before in "\u200c\u200d" or (unicodedata.combining(before) == _VIRAMA and character.isalpha())
    return is_mark or is_joined or re.match(_ATTACHED, character) is not None
