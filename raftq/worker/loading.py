"""Imports a worker's handler or hook from a name such as `tasks:resize`, and checks that it can be called."""

import inspect
import sys
import traceback
from annotationlib import Format
from collections.abc import Callable
from dataclasses import dataclass
from importlib import import_module
from operator import attrgetter
from pathlib import Path
from types import ModuleType
from typing import Any

from raftq.base.text.display import escape
from raftq.errors import InvalidArgument

Handler = Callable[[Any], object]


def check_handler(handler: Handler) -> None:
    check_call(handler, "a handler", takes_message=True)


def check_call(function: Callable[..., object], role: str, *, takes_message: bool) -> None:
    """Refuse a function that would fail, or do nothing, each time it is called."""
    if not callable(function):
        raise InvalidArgument(f"{role} is a function, not {type(function).__name__}")
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise InvalidArgument(f"{role} cannot be a generator: remove its `yield`")
    try:
        signature_of(function, follow_wrapped=False).bind(*[None] * takes_message)
    except TypeError as error:
        wanted = "one argument, the message" if takes_message else "no arguments"
        raise InvalidArgument(f"{role} takes {wanted}: {error}") from None
    except ValueError:
        pass  # Some built-in functions have no signature.


def signature_of(function: Callable[..., object], *, follow_wrapped: bool) -> inspect.Signature:
    """Return a signature without evaluating annotations, which `inspect.signature` does by default.

    Their names may exist only for type checkers.
    """
    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)


def is_async(handler: Callable[..., object]) -> bool:
    return any(map(inspect.iscoroutinefunction, (handler, type(handler).__call__)))


@dataclass(frozen=True, slots=True)
class NamedHandler:
    """Stands for a function that is not imported yet. `module` is `package.module` or a .py file."""

    module: str
    function: str

    def __call__(self, *arguments: Any) -> Any:
        return self.load()(*arguments)

    def load(self) -> Callable[..., Any]:
        """Import the handler, searching the current directory first. Raises: InvalidArgument."""
        module = import_named(self.module)
        try:
            handler: Callable[..., Any] = attrgetter(self.function)(module)
        except AttributeError:
            raise InvalidArgument(f"{module!r} has no function {self.function!r}") from None
        return handler


def import_named(name: str) -> ModuleType:
    """Import `package.module` or a .py file. Raises: InvalidArgument."""
    sys.path.insert(0, str(Path.cwd()))
    if name.endswith(".py"):
        path = Path(name).expanduser().absolute()
        sys.path.insert(0, str(path.parent))
        name = path.stem
    try:
        return import_module(name)
    except Exception as error:
        is_missing = isinstance(error, ModuleNotFoundError) and f"{name}.".startswith(f"{error.name}.")
        if not is_missing:
            sys.stderr.write(escape(traceback.format_exc(), keep="\n"))
        raise InvalidArgument(f"cannot import {name!r} from {sys.path[0]}: {error}") from error


def loaded(function: Any) -> Any:
    """Import a `NamedHandler`, and return anything else as it is."""
    return function.load() if isinstance(function, NamedHandler) else function
