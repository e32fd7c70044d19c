"""Sorts values by what they need to pass through JSON."""

import dataclasses
from collections.abc import Iterable
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, Final
from uuid import UUID

import msgspec

JSON_SCALARS: Final = frozenset({str, int, float, bool, type(None)})
WRITTEN_AS_TEXT: Final = (UUID, Decimal, date, time, timedelta, bytes)

PLAIN: Final = 0
"""JSON holds the value. It is never converted, whatever its annotation."""
HINTED: Final = 1
"""JSON holds it without its class: a named tuple, or an enum of text or numbers. Any worker may run it."""
TYPED: Final = 2
"""Only an annotation can bring it back."""


def kind_of(value: object, *, key_types: tuple[type, ...] = (str,)) -> int:
    """The highest kind of any part of a value. `key_types` are the plain keys. Raises: RecursionError."""
    if type(value) in JSON_SCALARS:
        return PLAIN
    kind = PLAIN
    items: Iterable[object]
    if isinstance(value, dict):
        for key in value:
            if type(key) is not str:
                if not isinstance(key, key_types):
                    return TYPED
                kind = max(kind, kind_of(key))
        items = value.values()
    elif isinstance(value, list):
        items = value
    elif isinstance(value, tuple):
        kind = HINTED if hasattr(value, "_fields") else PLAIN
        items = value
    elif isinstance(value, str | int | float):
        return HINTED if isinstance(value, Enum) else PLAIN
    else:
        return TYPED
    for item in items:
        if type(item) not in JSON_SCALARS and (inner := kind_of(item, key_types=key_types)) > kind:
            kind = inner
    return kind


def is_model(cls: type) -> bool:
    """Whether it is a model of pydantic 2, which raftq does not import."""
    return hasattr(cls, "model_validate_json")


def is_record(cls: type) -> bool:
    """Whether it is a dataclass, a struct or a model."""
    return dataclasses.is_dataclass(cls) or issubclass(cls, msgspec.Struct) or is_model(cls)


def fields_of(record: Any) -> dict[str, Any]:
    """The values of a record's fields, also of those that its `==` or its `repr` leaves out."""
    if is_model(type(record)):
        declared = {name: getattr(record, name) for name in type(record).model_fields}
        return declared | dict(record.model_extra or {})
    if isinstance(record, msgspec.Struct):
        return msgspec.structs.asdict(record)
    return {field.name: getattr(record, field.name) for field in dataclasses.fields(record)}
