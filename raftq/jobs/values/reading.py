"""Reads plain JSON as the type that an annotation names. Its errors quote no values, which may be secret."""

import dataclasses
import json
from collections import abc
from contextlib import suppress
from datetime import date, datetime, time
from enum import Enum
from types import NoneType, UnionType
from typing import Any, Final, Literal, Union, get_args
from zoneinfo import ZoneInfo

import msgspec

from raftq.jobs.values.hints import ANY, Hint
from raftq.jobs.values.kinds import (
    JSON_SCALARS,
    PLAIN,
    WRITTEN_AS_TEXT,
    is_model,
    is_record,
    kind_of,
)
from raftq.jobs.values.models import read_model
from raftq.jobs.values.writing import write

_COLLECTIONS: Final[dict[Any, type]] = {
    list: list,
    abc.Sequence: list,
    abc.MutableSequence: list,
    abc.Collection: list,
    abc.Iterable: list,
    set: set,
    abc.Set: set,
    abc.MutableSet: set,
    frozenset: frozenset,
}


def read(data: Any, hint: Hint) -> Any:
    """The value that `data` stands for. Under an annotation that names no known type, that is `data`.

    Raises:
        Exception: It does not fit. The application's constructors and validators can raise anything.
    """
    try:
        hint = hint.resolved()
    except TypeError:
        if data is None:  # An optional field may name a package that is not installed.
            return None
        raise
    origin = hint.origin
    if origin in (Union, UnionType):
        members = [each for each in hint.arguments() if each.annotation is not NoneType]
        return None if data is None else read_one_of(data, members)
    if origin is Literal:
        return _choice(data, get_args(hint.annotation), "the Literal")
    if not isinstance(origin, type):
        return data
    if issubclass(origin, Enum):
        return _member(data, origin)
    return None if data is None else _instance(data, hint)


def read_one_of(data: Any, hints: abc.Sequence[Hint]) -> Any:
    """Read a union. A member that keeps all of `data` wins, and among those one that converts it."""
    values = []
    errors = []
    for hint in hints:
        try:
            values.append(read(data, hint))
        except Exception as error:
            errors.append(error)
    if not values:
        raise errors[0]
    if len(values) == 1:
        return values[0]
    return max(values, key=lambda value: (_is_form_of(value, data), kind_of(value) != PLAIN))


def _is_form_of(value: Any, data: Any) -> bool:
    return any(write(value, is_exact=is_exact) == data for is_exact in (True, False))


def _instance(data: Any, hint: Hint) -> Any:
    cls = hint.origin
    if cls in JSON_SCALARS:
        _expect(data, str if cls is str else int | float, cls)
    elif issubclass(cls, WRITTEN_AS_TEXT):
        return _from_text(data, cls)
    elif is_record(cls):
        return read_model(data, cls) if is_model(cls) else _record(data, hint)
    elif issubclass(cls, abc.Mapping):
        return _mapping(data, hint)
    elif issubclass(cls, tuple):
        return _tuple(data, hint)
    elif cls in _COLLECTIONS:
        _expect(data, list, cls)
        [item_hint] = hint.arguments() or [ANY]
        return _COLLECTIONS[cls](read(item, item_hint) for item in data)
    return data


def _expect(data: Any, form: type | UnionType, cls: type) -> None:
    if not isinstance(data, form):
        raise TypeError(f"expected {cls.__name__}, but the JSON has {type(data).__name__}")


def _member(data: Any, cls: type[Enum]) -> Any:
    with suppress(ValueError, TypeError):
        return cls(data)
    return _choice(data, cls, cls.__name__)


def _choice(data: Any, choices: abc.Iterable[Any], name: str) -> Any:
    for choice in (*choices, None):
        if write(choice) == data:
            return choice
    raise ValueError(f"{name} has no such value")


def _from_text(data: Any, cls: type) -> Any:
    if isinstance(data, int | float):  # It was a number, such as the sum of no decimals.
        return data
    _expect(data, str, cls)
    try:
        if issubclass(cls, datetime):
            return _datetime(data, cls)
        return (
            cls.fromisoformat(data) if issubclass(cls, date | time) else msgspec.convert(data, cls)
        )
    except ValueError:
        raise ValueError(f"expected {cls.__name__}, but the JSON has other text") from None


def _datetime(text: str, cls: type[datetime]) -> datetime:
    stamp, _, zone_name = text.removesuffix("]").partition("[")
    moment = cls.fromisoformat(stamp)
    return moment.astimezone(ZoneInfo(zone_name)) if zone_name else moment


def _record(data: Any, hint: Hint) -> Any:
    cls, hints = hint.origin, hint.fields()
    _expect(data, dict, cls)
    values = {name: read(item, hints[name]) for name, item in data.items() if name in hints}
    if issubclass(cls, msgspec.Struct):
        config = cls.__struct_config__
        if data.get(config.tag_field, config.tag) != config.tag:
            raise ValueError(f"expected {cls.__name__}, but the JSON has another tag")
        return cls(**values)
    late = {field.name for field in dataclasses.fields(cls) if not field.init}
    record = cls(**{name: value for name, value in values.items() if name not in late})
    for name in late & values.keys():
        object.__setattr__(record, name, values[name])  # The class may be frozen.
    return record


def _mapping(data: Any, hint: Hint) -> dict[Any, Any]:
    _expect(data, dict, hint.origin)
    if hasattr(hint.origin, "__total__"):  # A TypedDict, also that of typing_extensions.
        hints = hint.fields()
        return {name: read(item, hints.get(name, ANY)) for name, item in data.items()}
    key_hint, item_hint, *_ = [*hint.arguments(), ANY, ANY]
    return {_key(key, key_hint): read(item, item_hint) for key, item in data.items()}


def _key(text: str, hint: Hint) -> Any:
    try:
        return read(text, hint)
    except (TypeError, ValueError):
        with suppress(json.JSONDecodeError):
            return read(json.loads(text), hint)
        raise


def _tuple(data: Any, hint: Hint) -> Any:
    cls, hints = hint.origin, hint.arguments()
    _expect(data, list, cls)
    is_named = hasattr(cls, "_fields")
    if is_named:
        fields = hint.fields()
        hints = [fields.get(name, ANY) for name in cls._fields[: len(data)]]
    elif not hints or hints[-1].annotation is Ellipsis:
        hints = (hints[:1] or [ANY]) * len(data)
    if len(hints) != len(data):
        raise ValueError(f"expected {len(hints)} items in {cls.__name__}, not {len(data)}")
    items = map(read, data, hints)
    return cls(*items) if is_named else tuple(items)
