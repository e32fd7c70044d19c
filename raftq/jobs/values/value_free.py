"""Gives raftq's errors about a task's arguments and results a second text, which quotes no value.

Such an error reaches logs and error trackers, and may be stored with a plain job of the same flow.
So for an encrypted task, only that text leaves raftq.

Rules:
1. An error has a value-free text only if `with_value_free` gave it one. So a new error, or one of pydantic or of a
   validator, hides its whole message instead of leaking a part.
2. Such a text has only names from the application's source: tasks, parameters and classes. A field's name, an
   enum's member and a `Literal`'s choice can each be the secret.
3. The replacement of an error has no cause and no context, because tracebacks and error trackers would show those.
"""

from collections.abc import Callable, Iterable
from types import NoneType
from typing import Final, Literal, TypeVar

from raftq.errors import InvalidArgument
from raftq.jobs.values.hints import TypeHint
from raftq.jobs.values.misfits import Misfit

Error = TypeVar("Error", bound=BaseException)
Result = TypeVar("Result")

_ATTRIBUTE: Final = "_value_free_text"
_HIDDEN: Final = "(values are hidden, because the task is encrypted)"
_LEVELS_MAX: Final = 4
"""An alias can contain itself."""


def with_value_free(error: Error, text: str) -> Error:
    """Return the error, which now has this value-free text."""
    setattr(error, _ATTRIBUTE, text)
    return error


def value_free_text(error: BaseException) -> str:
    """Return the error's value-free text, or else the name of its class (rule 1)."""
    if isinstance(error, RecursionError):
        return "it is nested too deeply"
    if isinstance(error, Misfit):
        return error.value_free or "its class does not accept it"
    return getattr(error, _ATTRIBUTE, type(error).__name__)


def describe_without_values(error: BaseException) -> str:
    """Return the text for a log line or a record about an encrypted task."""
    return f"{value_free_text(error)} {_HIDDEN}"


def hiding_values(work: Callable[[], Result], *, is_encrypted: Callable[[], bool]) -> Result:
    """Return what `work` returns. If it refuses the call of an encrypted task, raise the value-free error."""
    try:
        return work()
    except InvalidArgument as error:
        if not is_encrypted():
            raise
        replacement = type(error)(describe_without_values(error))
        with_value_free(replacement, value_free_text(error))
    raise replacement  # Outside the `except` block, so that it gets no context (rule 3).


def class_names(hints: Iterable[TypeHint]) -> str:
    """Return the classes that these annotations name, such as "list[Order] | None" (rule 2)."""
    return " | ".join(dict.fromkeys(_class_name(hint, _LEVELS_MAX) for hint in hints)) or "Any"


def _class_name(hint: TypeHint, levels: int) -> str:
    try:
        hint = hint.resolved()
    except TypeError, RecursionError:
        return "..."
    if hint.origin is NoneType or hint.origin is None:
        return "None"
    # pydantic puts the arguments of a generic model, with those of a `Literal`, into its name.
    name = str(getattr(hint.origin, "__name__", "...")).partition("[")[0]
    if hint.origin is Literal or not levels:
        return name
    arguments = [_class_name(each, levels - 1) for each in hint.arguments()]
    if hint.is_union:
        return " | ".join(arguments)
    return f"{name}[{', '.join(arguments)}]" if arguments else name
