"""Converts a task's argument or result to plain JSON data, by the value's class. `from_json.py` reverses it.

`is_extended` selects the format that also writes paths and URLs, and omits unset defaults.
"""

import json
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from types import NoneType
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec

from raftq.jobs.values.misfits import unsupported
from raftq.jobs.values.pydantic_models import constant_defaults, fields_at_default, model_writer
from raftq.jobs.values.value_kinds import JSON_SCALARS, field_names, is_model, is_path_or_url, is_record


def write(value: Any, *, is_exact: bool = True, is_extended: bool = False) -> Any:
    """The JSON form of a value. `is_exact` adds the names of time zones, and a model's unset fields.

    Raises:
        TypeError: It has no such form.
    """
    return _WRITERS[is_exact, is_extended].write(value)


def write_all_fields(value: Any) -> Any:
    """The JSON form of a value of either format, without leaving out a default."""
    return _FULL_WRITER.write(value)


def key_text(data: Any) -> str:
    """The JSON form of a value as the key of an object."""
    return data if isinstance(data, str) else json.dumps(data)


class ValueWriter:
    """Writes values in one form. It chooses a function once for each class."""

    def __init__(self, *, is_exact: bool, is_extended: bool, keeps_defaults: bool = False) -> None:
        self._omits_defaults = is_extended and not keeps_defaults
        self._is_exact = is_exact
        self._is_extended = is_extended
        self._function_for: Callable[[type], Callable[[Any], Any]] = lru_cache(4096)(self._choose)

    def write(self, value: Any) -> Any:
        return self._function_for(type(value))(value)

    def _choose(self, cls: type) -> Callable[[Any], Any]:
        functions: list[tuple[Any, Callable[[Any], Any]]] = [
            (Enum, lambda member: self.write(member.value)),
            (str | int | float | NoneType, lambda value: value),
            (datetime, self._datetime),
            (date | time, lambda value: value.isoformat()),
            (UUID, msgspec.to_builtins if cls is UUID else str),  # The same text, but faster.
            (Decimal, str),
            (timedelta | bytes, msgspec.to_builtins),
            (list | tuple, lambda items: list(map(self.write, items))),
            (set | frozenset, lambda items: sorted(map(self.write, items), key=repr)),
            (dict, self._dict),
        ]
        for base, function in functions:
            if issubclass(cls, base):
                return function
        if is_model(cls):
            return model_writer(cls, is_exact=self._is_exact, omits_defaults=self._omits_defaults)
        if is_record(cls) and self._omits_defaults and constant_defaults(cls):
            return self._without_defaults
        if is_record(cls):
            return self._struct if issubclass(cls, msgspec.Struct) else self._record
        if is_path_or_url(cls) and self._is_extended:
            return str
        raise unsupported(cls)

    def _datetime(self, value: datetime) -> str:
        if self._is_exact and isinstance(value.tzinfo, ZoneInfo):
            return f"{value.isoformat()}[{value.tzinfo.key}]"  # As in RFC 9557.
        return value.isoformat()

    def _dict(self, entries: dict[Any, Any]) -> dict[str, Any]:
        data = {}
        for key, item in entries.items():
            text = key if type(key) is str else key_text(self.write(key))
            data[text] = item if type(item) in JSON_SCALARS else self.write(item)
        return data

    def _record(self, record: Any) -> dict[str, Any]:
        data = {}
        for name in field_names(type(record)):
            item = getattr(record, name)
            if type(item) in JSON_SCALARS:
                data[name] = item
            elif item is not msgspec.UNSET:
                data[name] = self.write(item)
        return data

    def _without_defaults(self, record: Any) -> dict[str, Any]:
        data = self._record(record)
        for name in fields_at_default(record):
            del data[name]
        return data

    def _struct(self, struct: msgspec.Struct) -> dict[str, Any]:
        data = self._record(struct)
        config = struct.__struct_config__
        if config.tag_field:
            data[config.tag_field] = config.tag
        return data


class FormChecker(ValueWriter):
    """Tells whether values would be written as given JSON. It writes no value twice, however deep it lies."""

    def __init__(self, *, is_exact: bool, is_extended: bool) -> None:
        super().__init__(is_exact=is_exact, is_extended=is_extended)
        self._known: dict[int, tuple[Any, Any]] = {}
        """By id, a value and its JSON. Holding the value keeps its id from being used again."""

    def write(self, value: Any) -> Any:
        known = self._known.get(id(value))
        return super().write(value) if known is None else known[1]

    def is_written_as(self, value: Any, data: Any) -> bool:
        written = self.write(value)
        is_equal = bool(written == data)
        # The comparison of an outer value does not descend into a part that is the same object.
        self._known[id(value)] = value, data if is_equal else written
        return is_equal


_FULL_WRITER: Final = ValueWriter(is_exact=True, is_extended=True, keeps_defaults=True)
_WRITERS: Final = {
    (is_exact, is_extended): ValueWriter(is_exact=is_exact, is_extended=is_extended)
    for is_exact in (False, True)
    for is_extended in (False, True)
}
