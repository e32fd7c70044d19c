"""Compatibility: loads the values that earlier releases pickled."""

from collections.abc import Callable
from dataclasses import MISSING, Field, fields
from typing import Any, TypeVar

Class = TypeVar("Class", bound=type)


def added_fields(*names: str) -> Callable[[Class], Class]:
    """Let a slotted dataclass load the pickles of releases that lacked these fields, with their defaults.

    Such a pickle is a list of values without names, so give `names` in the order of their releases.
    """

    def restore(self: Any, state: list[object]) -> None:
        every = [each.name for each in fields(self)]
        lacking = names[len(names) - (len(every) - len(state)) :]
        stored = [name for name in every if name not in lacking]
        defaults = {each.name: _default(each) for each in fields(self) if each.name in lacking}
        for name, value in (defaults | dict(zip(stored, state, strict=True))).items():
            object.__setattr__(self, name, value)

    return _restoring_with(restore)


def added_fields_of(base: Any) -> Callable[[Class], Class]:
    """Apply a base class's `added_fields` to a subclass, in which `dataclass` overrides them."""
    return _restoring_with(base.__setstate__)


def _restoring_with(restore: Callable[[Any, list[object]], None]) -> Callable[[Class], Class]:
    def decorate(kind: Class) -> Class:
        setattr(kind, "__setstate__", restore)  # noqa: B010 - mypy refuses the assignment.
        return kind

    return decorate


def _default(field: Field[Any]) -> object:
    if field.default_factory is not MISSING:
        return field.default_factory()
    return None if field.default is MISSING else field.default
