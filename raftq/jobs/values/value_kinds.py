"""Classifies a task's arguments and results by the conversion that they need to pass through JSON.

It also recognizes the supported classes. A record is a dataclass, a msgspec struct or a pydantic model.
"""

import dataclasses
from collections.abc import Callable, Iterable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from pathlib import PurePath
from typing import Any, Final, TypeVar
from uuid import UUID

import msgspec

_Fact = TypeVar("_Fact")

JSON_SCALARS: Final = frozenset({str, int, float, bool, type(None)})
WRITTEN_AS_TEXT: Final = (UUID, Decimal, date, time, timedelta, bytes)

_PYDANTIC_TIMES: Final[dict[str, type]] = {
    "AwareDatetime": datetime,
    "NaiveDatetime": datetime,
    "PastDatetime": datetime,
    "FutureDatetime": datetime,
    "PastDate": date,
    "FutureDate": date,
}

PLAIN: Final = 0
"""The value is plain JSON. It is never converted, whatever its annotation."""
HINTED: Final = 1
"""JSON can store the value but loses its class: a named tuple, `StrEnum` or `IntEnum`. Any worker can run it."""
TYPED: Final = 2
"""The value needs conversion, and only an annotation can restore it."""


def kind_of(value: object) -> int:
    """Return `PLAIN`, `HINTED` or `TYPED`: the highest kind of any part of the value.

    A key other than text needs conversion. Raises: RecursionError.
    """
    if type(value) in JSON_SCALARS:
        return PLAIN
    kind = PLAIN
    items: Iterable[object]
    if isinstance(value, dict):
        for key in value:
            if type(key) is not str:
                if not isinstance(key, str):
                    return TYPED
                kind = max(kind, kind_of(key))
        items = value.values()
    elif isinstance(value, list):
        items = value
    elif isinstance(value, tuple):
        kind = HINTED if hasattr(value, "_fields") else PLAIN
        items = value
    elif isinstance(value, (str, int, float)):
        return HINTED if isinstance(value, Enum) else PLAIN
    else:
        return TYPED
    for item in items:
        if type(item) not in JSON_SCALARS and (inner := kind_of(item)) > kind:
            if inner == TYPED:
                return TYPED
            kind = inner
    return kind


def is_url(cls: type) -> bool:
    """Whether it is one of pydantic's classes of URLs."""
    return hasattr(cls, "unicode_string")


def is_path_or_url(cls: type) -> bool:
    return issubclass(cls, PurePath) or is_url(cls)


def time_class_behind(cls: type) -> type | None:
    """The class of the values of an annotation such as pydantic's `AwareDatetime`, which has no instances."""
    return _PYDANTIC_TIMES.get(cls.__name__) if cls.__module__ == "pydantic.types" else None


def is_typed_dict(cls: type) -> bool:
    """Whether it is a `TypedDict`, also that of typing_extensions."""
    return hasattr(cls, "__total__")


def cached_by_class(function: Callable[[Any], _Fact]) -> Callable[[Any], _Fact]:
    """Remember a fact about each class, so that it is not worked out for each value."""
    return lru_cache(4096)(function)


@cached_by_class
def is_model(cls: type) -> bool:
    """Whether it is a model of pydantic 2, which raftq does not import."""
    return hasattr(cls, "model_validate_json")


@cached_by_class
def is_record(cls: type) -> bool:
    """Whether it is a dataclass, a struct or a model."""
    return dataclasses.is_dataclass(cls) or issubclass(cls, msgspec.Struct) or is_model(cls)


@cached_by_class
def field_names(cls: Any) -> tuple[str, ...]:
    """The fields that the class of a record declares."""
    if is_model(cls):
        return tuple(cls.model_fields)
    if issubclass(cls, msgspec.Struct):
        return tuple(cls.__struct_fields__)
    return tuple(field.name for field in dataclasses.fields(cls))


def fields_of(record: Any) -> dict[str, Any]:
    """The values of a record's fields, also of those that its `==` or its `repr` leaves out."""
    fields = {name: getattr(record, name) for name in field_names(type(record))}
    if is_model(type(record)):
        fields.update(record.model_extra or {})
    return fields
