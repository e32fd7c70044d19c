"""Converts a task's return value to JSON and back, using its return annotation.

The work is done by then, so this accepts lossy values that `enqueue` would refuse as arguments. A shape is a
JSON description of the annotation, stored so that a reader with changed types can still interpret the value.

A result that is stored as plain JSON gets the keys that its annotation names, such as those of `dict[int, int]`.
Workers of 0.9.0 store every such result so, and today's do if another part contradicts the annotation.
A key stays text wherever the annotation allows text, and no other part changes.
"""

import json
from collections import abc
from contextlib import suppress
from itertools import product
from typing import Any, Final, NamedTuple

import msgspec

from raftq.jobs.values.from_json import read
from raftq.jobs.values.hints import ANY, TypeHint
from raftq.jobs.values.misfits import UNDESCRIBED, Misfit
from raftq.jobs.values.round_trip import check_same
from raftq.jobs.values.shapes import Shape, local_shape, shape_to_send
from raftq.jobs.values.to_json import write
from raftq.jobs.values.translating import is_unchanged, read_changed
from raftq.jobs.values.value_kinds import JSON_SCALARS, PLAIN, TYPED, is_typed_dict, kind_of

_OTHER_THAN_TEXT: Final = JSON_SCALARS - {str}


class WrittenResult(NamedTuple):
    """The JSON form of a return value."""

    data: Any
    shape: dict[str, Any] | None = None
    """None if its reader does not convert it."""
    misfit: Exception | None = None
    """Why the annotation could not bring the value back, so that it stays in its JSON form."""


def write_result(value: Any, hint: TypeHint) -> WrittenResult:
    """Write a result in the first form that survives a round trip. Raises: Exception if each loses a part."""
    kind = kind_of(value)
    if kind == PLAIN:
        return WrittenResult(value)
    # The shorter form comes first, because a reader without the task sees it as it is.
    for is_extended, is_exact in product((False, True), repeat=2):
        with suppress(Exception):
            data = write(value, is_exact=is_exact, is_extended=is_extended)
            received = read(data, hint, is_extended=is_extended)
            check_same(value, received)
            if kind == TYPED or kind_of(received) != PLAIN:
                return WrittenResult(data, shape_to_send(data, [hint], is_extended=is_extended))
    if kind != TYPED:
        return WrittenResult(value)
    misfits = []
    for is_extended in (False, True):
        try:
            data = write(value, is_exact=False, is_extended=is_extended)
            check_same(value, read(data, hint, is_extended=is_extended), is_exact=False)
            return WrittenResult(data, shape_to_send(data, [hint], is_extended=is_extended))
        except Exception as misfit:  # Such as a database's `Decimal` under `-> float`.
            misfits.append(misfit)
    try:
        data = write(value, is_exact=False)
    except Misfit:
        data = write(value, is_exact=False, is_extended=True)
    check_same(value, data, is_exact=False)
    return WrittenResult(data, misfit=misfits[-1])


def read_result(data: Any, shape: dict[str, Any] | None, hint: TypeHint) -> Any:
    """Decode a typed result. A stored one may have no shape. Raises: Exception if it does not fit."""
    if shape is None:
        return read(data, hint)
    if shape.keys() == {"digest"}:
        is_same = shape["digest"] == local_shape([hint], is_extended=False).shape.digest
        if not is_same and hint != ANY:
            raise Misfit(UNDESCRIBED)
        return read(data, hint)
    sent = msgspec.convert(shape, Shape)
    if is_unchanged(sent, [hint]):
        return read(data, hint, is_extended=sent.is_extended)
    return read_changed(data, sent, [hint], is_result=True)


def with_annotated_keys(data: Any, hint: TypeHint) -> Any:
    """Return the JSON with numbers, booleans and None as keys where the annotation has only those."""
    if not isinstance(data, (dict, list)):
        return data
    with suppress(TypeError):  # The annotation cannot be evaluated.
        match [each for each in _members(hint) if each.origin not in JSON_SCALARS]:
            case [only] if isinstance(only.origin, type):
                return _in_dict(data, only) if isinstance(data, dict) else _in_list(data, only)
    return data


def _members(hint: TypeHint) -> list[TypeHint]:
    hint = hint.resolved()
    return [member for each in hint.arguments() for member in _members(each)] if hint.is_union else [hint]


def _in_dict(data: dict[str, Any], hint: TypeHint) -> dict[Any, Any]:
    if is_typed_dict(hint.origin):
        fields = hint.fields()
        return {name: with_annotated_keys(item, fields.get(name, ANY)) for name, item in data.items()}
    if not issubclass(hint.origin, abc.Mapping):
        return data
    key_hint, item_hint = [*hint.arguments(), ANY, ANY][:2]
    items = [with_annotated_keys(item, item_hint) for item in data.values()]
    if all(each.origin in _OTHER_THAN_TEXT for each in _members(key_hint)):
        with suppress(ValueError):  # A key contradicts the annotation, or two keys are equal.
            return dict(zip(dict.fromkeys(map(_parsed, data)), items, strict=True))
    return dict(zip(data, items, strict=True))


def _in_list(data: list[Any], hint: TypeHint) -> list[Any]:
    hints = hint.arguments()
    if not hints or not issubclass(hint.origin, abc.Iterable):
        return data
    if hint.origin is not tuple or hints[-1].annotation is Ellipsis:
        return [with_annotated_keys(item, hints[0]) for item in data]
    return list(map(with_annotated_keys, data, hints)) if len(data) == len(hints) else data


def _parsed(key: str) -> object:
    """Return the number, boolean or None that JSON writes as this key. Raises: ValueError if there is none."""
    value = key if key.startswith(("[", "{")) else json.loads(key)
    if isinstance(value, str) or json.dumps(value) != key:
        raise ValueError("the key is text")
    return value
