"""Fills in a task's `key`, `dedup_id` or `unique` template for a call with arguments such as dataclasses.

The text must be equal for equal values in every process, and differ for different ones.
"""

from collections.abc import Mapping, Sequence
from enum import Enum
from string import Formatter
from typing import Any

from raftq.jobs.values.to_json import write
from raftq.jobs.values.value_kinds import JSON_SCALARS, TYPED, fields_of, is_record, kind_of


class _Formatter(Formatter):
    def convert_field(self, value: Any, conversion: str | None) -> Any:
        is_collection = isinstance(value, (dict, list, tuple, set, frozenset))
        has_parts = is_collection or is_record(type(value))
        format_method: object = type(value).__format__
        has_own_text = format_method is not object.__format__
        if has_parts and not has_own_text and kind_of(value) == TYPED:
            return _contents(value)
        return super().convert_field(value, conversion)


def format_typed(template: str, numbered: Sequence[Any], named: Mapping[str, Any]) -> str:
    """As `str.format`, but records and collections are shown by their contents.

    A `repr` can leave out fields, which would drop another call as a duplicate. It can also have an
    address, or the order of a set, which differ between processes.
    """
    return _Formatter().vformat(template, numbered, named)


def numbered_enum(value: object, *, is_nested: bool = False) -> type[Enum] | None:
    """Return an enum whose member the value's text would show as a number, which a deploy can give to another.

    A plain enum is shown by its name, unless it is part of a record or a collection.
    """
    if type(value) in JSON_SCALARS:
        return None
    if isinstance(value, Enum):
        is_numbered = isinstance(value.value if is_nested else value, int)
        return type(value) if is_numbered else None
    if is_record(type(value)):
        value = fields_of(value)
    if isinstance(value, dict):
        value = list(value.items())
    parts = value if isinstance(value, (list, tuple, set, frozenset)) else ()
    return next(filter(None, (numbered_enum(part, is_nested=True) for part in parts)), None)


def _contents(value: Any) -> str:
    if is_record(type(value)):
        return type(value).__name__ + _contents(fields_of(value))
    if isinstance(value, dict):
        parts = sorted(f"{_contents(key)}:{_contents(item)}" for key, item in value.items())
    elif isinstance(value, (set, frozenset)):
        parts = sorted(map(_contents, value))
    elif isinstance(value, (list, tuple)):
        parts = list(map(_contents, value))
    else:
        try:
            return repr(write(value))
        except TypeError:  # Only its model can write it, as with a URL.
            return repr(str(value))
    return f"({','.join(parts)})"
