"""Reduces an error's text to what its occurrences have in common, by masking ids and numbers.

Spark applies the patterns, so they use only syntax that means the same in Java and in Python.
"""

import re
from typing import Final

MASK: Final = "#"

PATTERNS: Final = (
    # An email address. The lookbehind keeps a long word from being scanned once for each letter.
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


def error_group(error: str) -> str:
    """The group of an error: "order 17 timed out after 2.5s" is in "order # timed out after #"."""
    for pattern in PATTERNS:
        error = re.sub(pattern, MASK, error, flags=re.ASCII)
    return error
