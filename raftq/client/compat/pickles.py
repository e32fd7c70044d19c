"""Compatibility: loads the values that earlier releases pickled."""

from collections.abc import Callable
from typing import Any, TypeVar

Class = TypeVar("Class", bound=type)


def added_fields_of(base: Any) -> Callable[[Class], Class]:
    """Apply a base class's `__setstate__` to a subclass, in which `dataclass` overrides it."""
    return _restoring_with(base.__setstate__)


def _restoring_with(restore: Callable[[Any, list[object]], None]) -> Callable[[Class], Class]:
    def decorate(kind: Class) -> Class:
        setattr(kind, "__setstate__", restore)  # noqa: B010 - mypy refuses the assignment.
        return kind

    return decorate
