"""Writes a value as plain JSON."""

import json
from datetime import date, datetime, time
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec

from raftq.jobs.values.kinds import WRITTEN_AS_TEXT, fields_of, is_model, is_record
from raftq.jobs.values.models import write_model


def write(value: Any, *, is_exact: bool = True) -> Any:
    """The JSON form of a value. `is_exact` adds the names of time zones, and a model's unset fields.

    Raises:
        TypeError: It has no such form.
    """
    if isinstance(value, Enum):
        return write(value.value, is_exact=is_exact)
    if isinstance(value, str | int | float | None):
        return value
    if isinstance(value, WRITTEN_AS_TEXT):
        return _text(value, is_exact=is_exact)
    if isinstance(value, list | tuple | set | frozenset):
        items = [write(item, is_exact=is_exact) for item in value]
        return sorted(items, key=repr) if isinstance(value, set | frozenset) else items
    if is_model(type(value)):
        return write_model(value, is_exact=is_exact)
    entries = _entries(value).items()
    return {
        key_text(write(key, is_exact=is_exact)): write(item, is_exact=is_exact)
        for key, item in entries
    }


def key_text(data: Any) -> str:
    """The JSON form of a value as the key of an object."""
    return data if isinstance(data, str) else json.dumps(data)


def _text(value: Any, *, is_exact: bool) -> str:
    if is_exact and isinstance(value, datetime) and isinstance(value.tzinfo, ZoneInfo):
        return f"{value.isoformat()}[{value.tzinfo.key}]"  # As in RFC 9557.
    if isinstance(value, date | time):
        return value.isoformat()
    return str(value if isinstance(value, UUID | Decimal) else msgspec.to_builtins(value))


def _entries(value: Any) -> dict[Any, Any]:
    if isinstance(value, dict):
        return value
    if not is_record(type(value)):
        raise TypeError(f"JSON cannot hold a value of the type {type(value).__name__}")
    entries = {name: item for name, item in fields_of(value).items() if item is not msgspec.UNSET}
    if isinstance(value, msgspec.Struct) and (tag_field := value.__struct_config__.tag_field):
        entries[tag_field] = value.__struct_config__.tag
    return entries
