"""Parses the format strings that tasks give as `key`, `dedup_id` and `unique`, such as "order-{order.id}"."""

import itertools
import re
from collections.abc import Iterator, Mapping
from functools import lru_cache
from string import Formatter
from typing import Any

from raftq.base.text.parsing import shown
from raftq.errors import InvalidArgument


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
