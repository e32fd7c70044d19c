"""Parses the format strings that tasks give as `key`, `dedup_id` and `unique`, such as "order-{order.id}".

It also makes the id of a call from a `dedup_id` or `unique` template, so that different fields never give one id.
The text alone would not do: "{a}-{b}" gives "1-2-3" for ("1", "2-3") and for ("1-2", "3"), and the second call would
be dropped. So each text is split into fields again, in one fixed way. The call that has those fields gets the text
as its id. Any other gets its fields appended, with a byte between them that no text has.

Clusters store these ids, so the way of splitting must not change. It favors numbers, UUIDs, dates and times, whose
ids have been their text in every release.
"""

import itertools
import re
from collections.abc import Callable, Iterator, Mapping
from datetime import datetime
from functools import lru_cache
from string import Formatter
from typing import Any, Final, NamedTuple

from raftq.base.text.parsing import shown, text_bytes
from raftq.errors import InvalidArgument

_UUID: Final = r"[0-9a-fA-F]{8}(?:-?[0-9a-fA-F]{4}){3}-?[0-9a-fA-F]{12}"
_TIME: Final = r"\d\d:\d\d:\d\d(?:\.\d+)?(?:Z|[+-]\d\d:\d\d)?"
_DATE: Final = rf"\d{{4}}-\d\d-\d\d(?:[ T]{_TIME})?"
_NUMBER: Final = r"-?\d{1,40}(?:\.\d{1,40})?(?:[eE][+-]?\d{1,3})?"
_SCALAR: Final = f"{_UUID}|{_DATE}|{_TIME}|{_NUMBER}"
_SAMPLE_TIME: Final = datetime(2000, 11, 11, 11, 11, 11)  # noqa: DTZ001

_BOUNDARY: Final = "\ud800"
"""No valid text has a lone surrogate."""
_NOT_UTF8: Final = b"\xff"


def arguments_in(template: object, option: str) -> tuple[str, ...]:
    """Return the arguments that a template names. Raises: InvalidArgument."""
    if template is None or callable(template) or (template and isinstance(template, bytes)):
        return ()
    if not template or not isinstance(template, str):
        raise InvalidArgument(f'{option} is text such as "order-{{order_id}}", or a function, not {shown(template)}')
    try:
        return tuple(_fields(template).values())
    except ValueError as error:
        raise InvalidArgument(f"{option} {shown(template)} is not valid: {error}") from None


def numbered_values(values: Mapping[str, Any]) -> list[Any]:
    """Return the values whose names are numbers, as the positional arguments of `str.format`."""
    last = max((int(name) for name in values if name.isdecimal()), default=-1)
    return [values.get(str(position)) for position in range(last + 1)]


def field_values(template: str, values: Mapping[str, Any]) -> list[Any]:
    """Return what each field stands for, such as the id for "{order.id}"."""
    return [
        values[field] if field in values else Formatter().get_field(field, numbered_values(values), values)[0]
        for field in _fields(template)
    ]


def determines(template: object, other: object) -> bool:
    """Whether calls that agree in one template are sure to agree in the other."""
    if template == other or isinstance(other, bytes):
        return True
    if not isinstance(other, str):
        return False
    parts = Formatter().parse(template) if isinstance(template, str) else ()
    # A format can hide a difference, as "{day:%Y}" does.
    shown_whole = {field for _, field, format_spec, _ in parts if not format_spec}
    return _fields(other).keys() <= shown_whole


@lru_cache(1024)
def _fields(template: str) -> dict[str, str]:
    """Map each field to its argument, with a number in place of an empty name. Raises: ValueError."""
    positions = itertools.count()
    fields = {}
    for field in _replacement_fields(template):
        name = re.split(r"[.\[]", field)[0]
        argument = name or str(next(positions))
        fields[argument + field.removeprefix(name)] = argument
    return fields


def _replacement_fields(template: str) -> Iterator[str]:
    """Yield a template's fields, including those nested in a format, such as the width in "{id:0{width}}"."""
    for _, field, format_spec, _ in Formatter().parse(template):
        if field is not None:
            yield field
            yield from _replacement_fields(format_spec or "")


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
