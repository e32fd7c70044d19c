"""Decides whether a single value of a waiting job keeps its meaning after a deploy has changed its type.

It does if it stays equal, as an `int` does for a `float`, or keeps its text, as a `UUID` does for a `str`.
`translating.py` is the caller, and a `ShapeNode` describes the type on one side.
"""

import json
import sys
from decimal import Decimal
from pathlib import PurePath
from typing import Any, Final

from raftq.jobs.values.kinds import JSON_SCALARS
from raftq.jobs.values.matching import PLAIN_LEAVES, is_form_of_leaf
from raftq.jobs.values.refusals import Misfit
from raftq.jobs.values.shapes import ENUMS, LEAF_CLASSES, UNTYPED, Ref, Shape, ShapeNode

_TEXTUAL: Final = frozenset({"UUID", "Decimal", "date", "time", "datetime", "PurePath", "URL"})
"""The types whose JSON is their usual text. Bytes and durations are missing, because theirs is an encoding."""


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
