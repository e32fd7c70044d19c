"""Compatibility: loads the values that earlier releases pickled."""

from collections.abc import Callable
from dataclasses import fields
from typing import Any, TypeVar

Class = TypeVar("Class", bound=type)


def added_fields(*names: str) -> Callable[[Class], Class]:
    """Let a slotted dataclass load the pickles of releases that lacked these fields, as None.

    Such a pickle is a list of values without names, so give `names` in the order of their releases.
    """

    def restore(self: Any, state: list[object]) -> None:
        every = [each.name for each in fields(self)]
        lacking = names[len(names) - (len(every) - len(state)) :]
        stored = [name for name in every if name not in lacking]
        for name, value in (dict.fromkeys(names) | dict(zip(stored, state, strict=True))).items():
            object.__setattr__(self, name, value)

    def decorate(kind: Class) -> Class:
        setattr(kind, "__setstate__", restore)  # noqa: B010 - mypy refuses the assignment.
        return kind

    return decorate
