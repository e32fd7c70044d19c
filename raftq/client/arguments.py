"""Copies the arguments of a call that reads them only after it has suspended, when its caller may have reused them."""

from collections.abc import Mapping, MutableSequence, MutableSet
from typing import Final, TypeVar, cast

from raftq.base.labels import OwnLabels

Argument = TypeVar("Argument")

_DEPTH_MAX: Final = 3
"""No valid argument is nested deeper than a filter among keyword arguments. An invalid one may contain itself."""


def own_argument(argument: Argument) -> Argument:
    """Copy the containers and buffers in an argument. It is not validated, and stays invalid if it was."""
    return cast("Argument", _copied(argument, _DEPTH_MAX))


def _copied(value: object, depth: int) -> object:
    if isinstance(value, bytes | str | int | None):
        return value
    if isinstance(value, bytearray):
        return bytearray(value)
    if isinstance(value, memoryview):
        return memoryview(bytes(value))
    if not depth:
        return value
    if isinstance(value, OwnLabels):
        return OwnLabels(value)
    if isinstance(value, Mapping):
        return {name: _copied(item, depth - 1) for name, item in value.items()}
    if isinstance(value, MutableSequence):
        return [_copied(item, depth - 1) for item in value]
    if isinstance(value, MutableSet):
        return set(value)
    if type(value) is tuple:  # A subclass, such as `Receipt`, is a value.
        return tuple(_copied(item, depth - 1) for item in value)
    return value
