"""Gives a result that is stored as plain JSON the keys that its annotation names, such as those of `dict[int, int]`.

Workers of 0.9.0 store every such result so, and today's do if another part contradicts the annotation.
A key stays text wherever the annotation allows text, and no other part changes.
"""

import json
from collections import abc
from contextlib import suppress
from typing import Any, Final

from raftq.jobs.values.hints import ANY, TypeHint
from raftq.jobs.values.kinds import JSON_SCALARS, is_typed_dict

_OTHER_THAN_TEXT: Final = JSON_SCALARS - {str}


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
