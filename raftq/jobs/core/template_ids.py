"""Makes the id of a call from a `dedup_id` or `unique` template, so that different fields never give one id.

The text alone would not do: "{a}-{b}" gives "1-2-3" for ("1", "2-3") and for ("1-2", "3"), and the second call would
be dropped. So each text is split into fields again, in one fixed way. The call that has those fields gets the text
as its id. Any other gets its fields appended, with a byte between them that no text has.

Clusters store these ids, so the way of splitting must not change. It favors numbers, UUIDs, dates and times, whose
ids have been their text in every release.
"""

import re
from collections.abc import Callable
from datetime import datetime
from functools import lru_cache
from string import Formatter
from typing import Final, NamedTuple

from raftq.base.text.parsing import text_bytes

_UUID: Final = r"[0-9a-fA-F]{8}(?:-?[0-9a-fA-F]{4}){3}-?[0-9a-fA-F]{12}"
_TIME: Final = r"\d\d:\d\d:\d\d(?:\.\d+)?(?:Z|[+-]\d\d:\d\d)?"
_DATE: Final = rf"\d{{4}}-\d\d-\d\d(?:[ T]{_TIME})?"
_NUMBER: Final = r"-?\d{1,40}(?:\.\d{1,40})?(?:[eE][+-]?\d{1,3})?"
_SCALAR: Final = f"{_UUID}|{_DATE}|{_TIME}|{_NUMBER}"
_SAMPLE_TIME: Final = datetime(2000, 11, 11, 11, 11, 11)  # noqa: DTZ001

_BOUNDARY: Final = "\ud800"
"""No valid text has a lone surrogate."""
_NOT_UTF8: Final = b"\xff"


class _Splitter(NamedTuple):
    only_fields: str
    """The template with `_BOUNDARY` in place of its fixed text."""
    patterns: tuple[re.Pattern[str], ...]
    """The first that matches a text gives its fields."""

    def split(self, text: str) -> list[str]:
        matches = (pattern.fullmatch(text) for pattern in self.patterns)
        return list(next(filter(None, matches)).groups())


def template_id(template: str, fill: Callable[[str], str], option: str) -> bytes:
    """Return the id of the call whose arguments `fill` puts into a template. Raises: InvalidArgument."""
    text = fill(template)
    encoded = text_bytes(text, option)
    splitter = _splitter(template)
    fields = fill(splitter.only_fields).split(_BOUNDARY)
    if splitter.split(text) == fields:
        return encoded
    return _NOT_UTF8.join([encoded, *map(str.encode, fields)])


@lru_cache(1024)
def _splitter(template: str) -> _Splitter:
    fixed = [""]  # The text before, between and after the fields.
    fields = []
    specs = []
    for literal, name, spec, conversion in Formatter().parse(template):
        fixed[-1] += re.escape(literal)
        if name is not None:
            fixed.append("")
            fields.append(f"{{{name}!{conversion}:{spec}}}" if conversion else f"{{{name}:{spec}}}")
            specs.append(spec or "")
    separators = "|".join(filter(None, fixed[1:-1])) or "$"
    word = f"(?:(?!{separators}).)*+"
    ordinary = [_formatted_pattern(spec) or f"{_SCALAR}|{word}" for spec in specs]
    anything = [f"{pattern}|.*?" for pattern in ordinary]
    patterns = tuple(_joined(fixed, each) for each in (ordinary, anything))
    return _Splitter(_BOUNDARY.join(fields), patterns)


def _formatted_pattern(spec: str) -> str:
    """Return what a time or a number looks like in a format such as "%Y-%m" or "04", or "" for another format."""
    if re.search("%[a-zA-Z]", spec):
        return r"\w".join(map(re.escape, re.split(r"\w", format(_SAMPLE_TIME, spec))))
    if width := re.fullmatch(r"0(\d+)[dxX]?", spec):
        return rf"[-\w]\w{{{max(int(width[1]) - 1, 0)}}}"  # A sign counts towards the width.
    return ""


def _joined(fixed: list[str], fields: list[str]) -> re.Pattern[str]:
    rest = (f"({field}){after}" for field, after in zip(fields, fixed[1:], strict=True))
    return re.compile(fixed[0] + "".join(rest), re.DOTALL | re.ASCII)
