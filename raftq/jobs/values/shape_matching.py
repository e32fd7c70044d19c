"""Matches JSON values against shapes, without having the classes, after a deploy has changed a task's types.

`translating.py` asks which member of a union some JSON stands for, and whether a single value keeps its meaning under
its new type. It does if it stays equal, as an `int` does for a `float`, or keeps its text, as a `UUID` does for a
`str`. A `ShapeNode` (`shapes.py`) describes the type on one side.
"""

import json
import sys
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime, time, timedelta
from decimal import Decimal
from functools import reduce
from operator import or_
from pathlib import PurePath
from typing import Any, Final

from raftq.jobs.values.from_json import ChosenUnionMember, FieldsByName, parser_of
from raftq.jobs.values.misfits import Misfit
from raftq.jobs.values.pydantic_models import UNSET_KEY
from raftq.jobs.values.shapes import (
    ARRAYS,
    ENUMS,
    LEAF_CLASSES,
    MODEL_BYTES,
    OBJECTS,
    UNREAD,
    UNTYPED,
    Ref,
    Shape,
    ShapeNode,
)
from raftq.jobs.values.to_json import write
from raftq.jobs.values.value_kinds import JSON_SCALARS, WRITTEN_AS_TEXT

PLAIN_LEAVES: Final = frozenset({"str", "int", "float", "bool", "Literal", UNTYPED, UNREAD})
PLAIN_KINDS: Final = PLAIN_LEAVES | {"list", "tuple", "dict", "TypedDict", "union"}

_NOT: Final = 0
_LOOSELY: Final = 1
"""A partial match, as 0 fits `Decimal`, or an object fits a class that has more fields."""
_EXACTLY: Final = 2

_TEXTUAL: Final = frozenset({"UUID", "Decimal", "date", "time", "datetime", "PurePath", "URL"})
"""The types whose JSON is their usual text. Bytes and durations are missing, because theirs is an encoding."""


class ShapeMatcher:
    """Scores how well the parts of one value's JSON fit the types in one shape."""

    def __init__(self, shape: Shape) -> None:
        self._shape = shape
        self._known: dict[tuple[int, Ref], tuple[Any, int]] = {}
        """Cached scores. Keeping the JSON here prevents the reuse of its `id`."""

    def best_members(self, data: Any, ref: Ref, *, is_in_model: bool) -> list[Ref]:
        """The members of a union that a reader may choose, in their order.

        `from_json` prefers one that converts the JSON. pydantic's choice depends on its version and its
        settings, so it is predicted only among enums.
        """
        members = self._shape.alternatives(ref)
        if len(members) == 1:
            return members
        best = self.fit(data, ref)
        fitting = [each for each in members if self.fit(data, each) == best != _NOT]
        converting = [each for each in fitting if not self._is_plain(each)]
        if not converting:
            return fitting[:1]
        if not is_in_model:
            return converting
        are_enums = all(self._shape.node(each).kind in ENUMS for each in fitting)
        return fitting[:1] if are_enums else fitting

    def parse_key(self, text: str, ref: Ref) -> Any:
        """The JSON that the key of an object was made from."""
        with suppress(ValueError, TypeError):
            parsed = json.loads(text)
            if self.fit(parsed, ref) > self.fit(text, ref):
                return parsed
        return text

    def fit(self, data: Any, ref: Ref) -> int:
        """How well the JSON fits a type. More is better."""
        key = id(data), ref
        if key not in self._known:
            self._known[key] = data, self._fit(data, self._shape.node(ref))
        return self._known[key][1]

    def _is_plain(self, ref: Ref) -> bool:
        return all(self._shape.node(each).kind in PLAIN_KINDS for each in self._shape.reachable(ref))

    def _fit(self, data: Any, node: ShapeNode) -> int:
        if data is None or isinstance(data, ChosenUnionMember) or node.kind in {UNTYPED, UNREAD}:
            return _EXACTLY
        if node.kind in {"union", "RootModel"}:
            return max(self.fit(data, part) for part in node.parts)
        if node.kind in ENUMS or node.kind == "Literal":
            return _EXACTLY if _is_choice(data, node) else _NOT
        if node.kind in OBJECTS or isinstance(data, FieldsByName):
            return self._fit_object(data, node) if isinstance(data, dict) else _NOT
        if node.kind in ARRAYS:
            refs = item_refs(node, len(data)) if isinstance(data, list) else None
            if refs is None or len(refs) != len(data):
                return _NOT
            return _worst(map(self.fit, data, refs))
        if isinstance(data, (dict, list)) and node.kind != "other":
            return _NOT
        return _EXACTLY if is_form_of_leaf(data, node.kind) else _LOOSELY

    def _fit_object(self, data: dict[str, Any], node: ShapeNode) -> int:
        if node.kind == "dict":
            key_ref, item_ref = node.parts
            fits = [self.fit(self.parse_key(key, key_ref), key_ref) for key in data]
            return _worst(fits + [self.fit(item, item_ref) for item in data.values()])
        fits = [self.fit(data[name], ref) for name, ref in node.fields.items() if name in data]
        if data.keys() - node.fields.keys() - {UNSET_KEY} and not node.allows_extra:
            fits.append(_LOOSELY if node.kind == "TypedDict" else _NOT)
        if node.fields.keys() - data.keys() - node.defaults.keys() and node.kind != "TypedDict":
            fits.append(_LOOSELY)
        return _worst(fits)


def item_refs(node: ShapeNode, count: int) -> list[Ref]:
    """The type of each item of an array. A tuple has its own number of them."""
    return node.refs if node.kind in {"tuple", "NamedTuple"} else (node.parts or [UNTYPED]) * count


def _worst(fits: Iterable[int]) -> int:
    return min(fits, default=_EXACTLY)


def _is_choice(data: Any, node: ShapeNode) -> bool:
    if node.kind == "flag" and not node.choices:
        return isinstance(data, int) and not data & ~reduce(or_, node.members.values(), 0)
    return data in (node.choices or node.members.values())


def is_form_of_leaf(data: Any, name: str) -> bool:
    """Whether a value of the type with this name could have been written as this JSON."""
    if name in PLAIN_LEAVES or not isinstance(data, str):
        return type(data).__name__ == name or (type(data) is int and name == "float")
    cls = LEAF_CLASSES.get(name, object)
    if not issubclass(cls, WRITTEN_AS_TEXT):
        return name in {"PurePath", MODEL_BYTES} or (name == "URL" and ":" in data)
    try:
        value = parser_of(cls)(data)
    except ValueError, KeyError:
        return False
    if cls in (datetime, time):  # pydantic spells these, and durations, in its own way.
        return ":" in data
    return cls is timedelta or write(value) == data


def retyped(data: Any, sent: ShapeNode, own: ShapeNode, *, is_in_model: bool) -> Any:
    """Return the JSON of the same value under the reader's type. Raises: Misfit."""
    if is_plain_value(data, sent):
        if _stays_equal(data, own) or _keeps_text(data, own, is_in_model=is_in_model):
            return data
        if own.kind == "int" and isinstance(data, (bool, float)) and float(data).is_integer():
            return int(data)
        if own.kind == "Literal":
            raise Misfit("the Literal has no such value")
    elif sent.kind in _TEXTUAL and is_form_of_leaf(data, sent.kind):
        names_zone = sent.kind == "datetime" and "[" in data  # No standard parser reads that.
        if own.kind == "str" and not names_zone:
            return data
        is_to_float = sent.kind == "Decimal" and own.kind == "float"
        if is_to_float and Decimal(str(float(data))) == Decimal(data):
            return float(data)
    raise Misfit(f"it was sent as {sent.label}, and is now {own.label}")


def is_plain_value(data: Any, sent: ShapeNode) -> bool:
    """Whether the JSON means the same without its type. The number of an ordinary `Enum` does not."""
    if sent.kind not in ENUMS:
        return sent.kind in PLAIN_LEAVES
    if isinstance(data, str):
        return data in sent.members.values()
    return sent.is_int


def may_be_coerced(data: Any, shape: Shape, ref: Ref) -> bool:
    """Whether pydantic may convert the JSON to this type by itself, as it does 20300102 to a time in 1970."""
    node = shape.node(ref)
    if type(data) not in JSON_SCALARS or node.kind == "PurePath":
        return True
    if node.kind in {"union", "RootModel"}:
        return any(may_be_coerced(data, shape, part) for part in node.parts)
    if node.kind == "enum":
        return str(data) in map(str, node.members.values())
    cls = int if node.kind == "flag" else LEAF_CLASSES.get(node.kind)
    if cls is None:
        return False
    from pydantic import TypeAdapter  # noqa: PLC0415 - it comes with the model.

    try:
        TypeAdapter(cls).validate_json(json.dumps(data))
    except ValueError:
        return False
    return True


def _stays_equal(data: Any, own: ShapeNode) -> bool:
    if own.kind == UNTYPED:
        return True
    if own.kind == "flag":
        return own.is_int and type(data) is int
    if own.kind == "enum":
        says_which = isinstance(data, str) or (own.is_int and type(data) is int)
        return says_which and (data in own.members.values() or own.allows_extra)
    if own.kind == "Decimal":
        return type(data) in {int, float}
    if own.kind == "float" and type(data) is int:
        return bool(abs(data) <= 2**sys.float_info.mant_dig)
    return (type(data) in JSON_SCALARS and own.kind == type(data).__name__) or data in own.choices


def _keeps_text(data: Any, own: ShapeNode, *, is_in_model: bool) -> bool:
    """Whether this is the text of a value of the reader's type. pydantic parses more types than raftq."""
    if not isinstance(data, str):
        return False
    if is_in_model and own.kind == "int":
        return data.isdecimal() and str(int(data)) == data  # A postal code would lose its zeros.
    if own.kind == "PurePath":
        return str(PurePath(data)) == data  # Empty text would become the current directory.
    if is_in_model and own.kind == "other":
        return True
    return own.kind in _TEXTUAL and is_form_of_leaf(data, own.kind)
