"""Reduces an error's text to what its occurrences have in common, by masking ids and numbers.

`raftq analyze` groups failed attempts by the result.

An HTTP status stays, because 429 and 500 have different causes.
"""

import re
from http import HTTPStatus
from typing import Final

MASK: Final = "#"

PATTERNS: Final = (
    # The text of an encrypted error.
    r"(?<=\[encrypted:)[\w=-]+",
    # An email address. The lookbehind keeps a long word from being scanned once for each character.
    r"(?<![\w.+-])[\w.+-]+@[\w-]+\.[\w.-]*\w",
    # A UUID, a hash or a MAC address, parts of which may happen to have no digit.
    r"[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}",
    r"(?<![A-Za-z0-9])(?:[0-9a-fA-F]{6,}|(?:[0-9a-fA-F]{2}:){5}[0-9a-fA-F]{2})(?![A-Za-z0-9])",
    # Any word with a digit, except the name of an exception such as S3Error.
    r"(?<![A-Za-z0-9])(?![A-Za-z0-9]*(?:Error|Exception))[A-Za-z]*[0-9][A-Za-z0-9]*",
    # A sign, and a run of masks: a decimal, a time, an address, or a list of any length.
    r"(?:(?<![\w#])-)?#(?:[-+.,:/_ #]*#)?",
)
"""Each match becomes `MASK`, pattern by pattern."""

_PHRASES: Final = "|".join(f"{each.value}[ :(,]+{re.escape(each.phrase)}" for each in HTTPStatus)
_STATUS: Final = re.compile(
    # A status follows a word that announces it, or precedes its own phrase.
    r"(?:\bhttp(?:/[\d.]+)?(?:[ _]?(?:error|exception))?|status(?:[ _]?code|error)?|responseerror"
    r"|\b(?:error|response)[ _]?code|<response)[ :='\"(\[]{0,4}(?P<announced>[1-5]\d\d)(?!\w|[.-]\d)"
    rf"|(?<![\w.-])(?=\d)(?=(?-i:{_PHRASES})|[45]\d\d (?:Client|Server) Error)(?P<named>\d\d\d)",
    re.ASCII | re.IGNORECASE,
)


def error_group(error: str) -> str:
    """The group of an error: "HTTP 429 for order 17 after 2.5s" is in "HTTP 429 for order # after #"."""
    pieces = []
    done = 0
    for match in _STATUS.finditer(error):
        status = match["announced"] or match["named"]
        pieces += [_masked(error[done : match.end() - len(status)]), status]
        done = match.end()
    return "".join([*pieces, _masked(error[done:])])


def _masked(text: str) -> str:
    for pattern in PATTERNS:
        text = re.sub(pattern, MASK, text, flags=re.ASCII)
    return text
