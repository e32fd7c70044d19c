"""Sets a context variable for the length of a block."""

from contextvars import ContextVar
from typing import Any, Generic, TypeVar

Value = TypeVar("Value")


class ContextAssignment(Generic[Value]):
    """A context manager that sets a context variable, and yields the value.

    It is a class because each job enters one, and `contextmanager` is much slower.
    """

    __slots__ = ("_token", "_value", "_variable")

    def __init__(self, variable: ContextVar[Any], value: Value) -> None:
        self._variable = variable
        self._value = value

    def __enter__(self) -> Value:
        self._token = self._variable.set(self._value)
        return self._value

    def __exit__(self, *_error: object) -> None:
        self._variable.reset(self._token)
