"""Builds the description of its type (the shape) that is sent with a task's typed argument or result.

To keep messages small, a large shape is pruned of the fields and enum members that the value does not use.
`shapes.py` defines the format.
"""

import json
import re
from collections.abc import Iterable, Sequence
from enum import Enum
from functools import lru_cache, reduce
from operator import or_
from types import GenericAlias
from typing import Any, Final, TypedDict

import msgspec
from msgspec.structs import replace

from raftq.jobs.values.hints import TypeHint
from raftq.jobs.values.kinds import cached_by_class, field_names, is_model, is_record
from raftq.jobs.values.model_classes import serialized_fields
from raftq.jobs.values.shapes import (
    ENUMS,
    RECORDS,
    UNTYPED,
    LocalShape,
    Observed,
    Ref,
    Shape,
    ShapeNode,
    field_hints,
    local_shape,
)

_WHOLE_BYTES_MAX: Final = 512
"""A shape up to this size is not worth the search for what is unused."""
_NEGLIGIBLE_SHARE: Final = 0.01
"""A shape that adds no more than this fraction to its value's size is not pruned either."""
_PLACES_MAX: Final = 64
"""An inferred shape describes a larger dict or list by one union of all its items' types."""
_COLLECTIONS: Final = (dict, list, tuple, set, frozenset)
_WORD: Final = re.compile(r"\w+")


def shape_to_send(
    data: Any, hints: Sequence[TypeHint], *, is_extended: bool, keeps_numbering: bool = False
) -> dict[str, Any]:
    """The shape of the annotations by which `data` was written, as JSON.

    With `keeps_numbering`, numbered enums keep their unused members, by which a worker of 0.9.0 notices a renumbering.
    """
    local = local_shape(hints, is_extended=is_extended)
    # A serializer may write a member or a field in a way that the search would miss.
    if local.size_bytes <= _WHOLE_BYTES_MAX or local.has_serializers:
        return local.as_json
    text = json.dumps([data, [node.defaults for node in local.shape.nodes]])
    if local.size_bytes <= len(text) * _NEGLIGIBLE_SHARE:
        return local.as_json
    words = _vocabulary(local).intersection(_WORD.findall(text))
    return _pruned(local, words, keeps_numbering=keeps_numbering)


def inferred_shape(data: Any, value: Any, *, is_extended: bool) -> dict[str, Any]:
    """The shape of a value whose sender has no annotation for it."""
    hint = TypeHint(_annotation_of([value]))
    shape = remote_shape(data, [hint], is_extended=is_extended)
    if _has_fields(type(value)):
        # A worker with the same class has nothing to translate, whatever its untyped fields hold.
        declared = local_shape([TypeHint(type(value))], is_extended=is_extended)
        shape["digest"] = declared.shape.digest
    return shape


def remote_shape(data: Any, hints: Sequence[TypeHint], *, is_extended: bool) -> dict[str, Any]:
    """The shape of a value whose worker may have other annotations than these."""
    shape = shape_to_send(data, hints, is_extended=is_extended, keeps_numbering=True)
    return shape | {"is_inferred": True}


def _annotation_of(values: Iterable[Any]) -> Any:
    """An annotation that covers all these values."""
    by_class: dict[type, list[Any]] = {}
    for value in values:
        if value is not None:
            by_class.setdefault(type(value), []).append(value)
    members = {cls: _annotation_of_instances(cls, each) for cls, each in by_class.items()}
    enums = [cls for cls in by_class if issubclass(cls, Enum)]
    if len(enums) > 1 or by_class.keys() & {int, float, bool}:
        members |= {cls: _annotation_of_members(cls, by_class[cls]) for cls in enums}
    return reduce(or_, members.values()) if members else Any


def _annotation_of_members(cls: type[Enum], instances: list[Enum]) -> Any:
    """Name the members in use, which tells them from plain numbers and from another enum in the same union."""
    return GenericAlias(cls, Observed(members=frozenset(instances)))


def _annotation_of_instances(cls: type, instances: list[Any]) -> Any:
    if _has_fields(cls):
        return _annotation_of_records(cls, instances)
    if issubclass(cls, Enum) or not issubclass(cls, _COLLECTIONS):
        return cls
    if _has_names(instances) and (by_place := _annotation_by_place(cls, instances)) is not None:
        return by_place
    items = _annotation_of(item for each in instances for item in each)
    if issubclass(cls, dict):
        values = _annotation_of(item for each in instances for item in each.values())
        return GenericAlias(dict, (items, values))
    return GenericAlias(set if issubclass(cls, (set, frozenset)) else list, items)


def _has_fields(cls: type) -> bool:
    is_named_tuple = issubclass(cls, tuple) and hasattr(cls, "_fields")
    return (is_named_tuple or is_record(cls)) and not issubclass(cls, Enum)


def _annotation_of_records(cls: type, instances: list[Any]) -> Any:
    """Describe untyped fields by their values. Otherwise the worker would read a member there by its number."""
    fields: list[tuple[str, Any]] = []
    for name in _untyped_fields(cls):
        values = [getattr(each, name) for each in instances]
        if _has_names(values, in_any_field=True):
            fields.append((name, _annotation_of(values)))
    return GenericAlias(cls, Observed(fields=tuple(fields))) if fields else cls


@cached_by_class
def _untyped_fields(cls: Any) -> list[str]:
    """The fields with `Any` or a type variable in their annotations, whose JSON no serializer writes.

    A named tuple's field with several enums counts too, because the sender does not check it against its annotation.
    """
    names: list[str] = []
    for name, hint in field_hints(TypeHint(cls)).items():
        shape = local_shape([hint], is_extended=False).shape
        # The description of a tree would be as large as the tree.
        is_recursive = any(node.name == cls.__name__ for node in shape.nodes)
        is_serialized = is_model(cls) and name in serialized_fields(cls)
        enum_count = sum(node.kind in ENUMS for node in shape.nodes)
        is_unchecked = issubclass(cls, tuple) and enum_count > 1
        is_untyped = is_unchecked or UNTYPED in shape.reachable(shape.root)
        if is_untyped and not is_recursive and not is_serialized:
            names.append(name)
    return names


def _has_names(value: Any, *, in_any_field: bool = False) -> bool:
    """Whether the value is or contains a member of an enum or a named tuple.

    Without `in_any_field`, it skips the fields that a record's class describes.
    """
    if isinstance(value, Enum) or hasattr(type(value), "_fields"):
        return True
    if isinstance(value, _COLLECTIONS):
        parts = [*value, *value.values()] if isinstance(value, dict) else list(value)
        return any(_has_names(part, in_any_field=in_any_field) for part in parts)
    cls = type(value)
    if not is_record(cls):
        return False
    names = list(field_names(cls)) if in_any_field else _untyped_fields(cls)
    return any(_has_names(getattr(value, name), in_any_field=True) for name in names)


def _annotation_by_place(cls: type, instances: list[Any]) -> Any:
    """Return an annotation with a type for each key or position, or None if one type has to do for all.

    Under one union, a plain 1 would pass for the member with that number beside it, and be translated like it.
    """
    columns: dict[Any, list[Any]] = {}
    for each in instances:
        for place, item in each.items() if isinstance(each, dict) else enumerate(each):
            columns.setdefault(place, []).append(item)
    if issubclass(cls, dict):
        has_places = all(type(key) is str for key in columns)
    else:
        has_places = issubclass(cls, (list, tuple)) and len(set(map(len, instances))) == 1
    if not has_places or len(columns) > _PLACES_MAX:
        return None
    annotations = tuple(map(_annotation_of, columns.values()))
    is_uniform = len(set(annotations)) == 1
    if not issubclass(cls, dict):
        return GenericAlias(list, annotations[0]) if is_uniform else GenericAlias(tuple, annotations)
    if is_uniform:
        return GenericAlias(dict, (str, annotations[0]))
    return _typed_dict(tuple(columns), annotations)


@lru_cache(1024)
def _typed_dict(keys: tuple[str, ...], annotations: tuple[Any, ...]) -> Any:
    create: Any = TypedDict
    return create("", dict(zip(keys, annotations, strict=True)))


def _words(data: Any) -> frozenset[str]:
    return frozenset(_WORD.findall(json.dumps(data)))


@lru_cache(256)
def _vocabulary(local: LocalShape) -> frozenset[str]:
    """The words in JSON that show the use of a field, a member or a choice."""
    return _words([[*node.fields, *node.members.values(), *node.choices] for node in local.shape.nodes])


@lru_cache(1024)
def _pruned(local: LocalShape, words: frozenset[str], *, keeps_numbering: bool) -> dict[str, Any]:
    nodes = [
        node if keeps_numbering and _is_numbered(node) else _pruned_node(node, words) for node in local.shape.nodes
    ]
    return dict(msgspec.to_builtins(_without_unreachable(replace(local.shape, nodes=nodes))))


def _is_numbered(node: ShapeNode) -> bool:
    return not all(isinstance(data, str) for data in node.members.values())


def _pruned_node(node: ShapeNode, words: frozenset[str]) -> ShapeNode:
    if node.kind == "enum":
        members = {name: data for name, data in node.members.items() if _words(data) <= words}
        return replace(node, members=members)
    if node.kind in RECORDS:  # The names stay, because they tell the classes of a union apart.
        fields = {name: ref if _words(name) <= words else UNTYPED for name, ref in node.fields.items()}
        return replace(node, fields=fields)
    return replace(node, choices=[data for data in node.choices if _words(data) <= words])


def _without_unreachable(shape: Shape) -> Shape:
    kept = [ref for ref in shape.reachable(shape.root) if isinstance(ref, int)]
    moved: dict[Ref, Ref] = {old: new for new, old in enumerate(kept)}
    nodes = [
        replace(
            node,
            parts=[moved.get(ref, ref) for ref in node.parts],
            fields={name: moved.get(ref, ref) for name, ref in node.fields.items()},
        )
        for node in map(shape.node, kept)
    ]
    return replace(shape, root=moved.get(shape.root, shape.root), nodes=nodes)
