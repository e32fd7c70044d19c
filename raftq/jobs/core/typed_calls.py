"""Writes the typed arguments of a call at its sender, and reads them at its worker.

A call lists the arguments that were not plain JSON, and only those are converted. So a program that passes
text for a `UUID` gets text.
"""

import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from raftq.calls.format import Call
from raftq.errors import InvalidCall
from raftq.jobs.core.binding import argument_hints
from raftq.jobs.values.comparing import check_no_field_dropped, check_same, check_without_annotation
from raftq.jobs.values.hints import Hint
from raftq.jobs.values.kinds import HINTED, PLAIN, TYPED, kind_of
from raftq.jobs.values.reading import read_one_of
from raftq.jobs.values.writing import write

_Functions = Sequence[Callable[..., Any]]
"""Those whose annotations apply to a call."""

_Place = int | str
"""The position or the keyword of an argument."""


def write_arguments(call: Call, functions: _Functions) -> Call:
    """The call with plain JSON for its arguments. A sender without the task's code has no `functions`.

    Raises:
        InvalidCall: An argument would not arrive as it is.
    """
    if _is_plain(call):
        return call
    values = _by_place(call)
    typed = []
    hinted = []
    for place, value in values.items():
        try:
            kind = kind_of(value)
            hints = _hints(functions, call, place)
            if kind == TYPED:
                values[place] = _write_checked(value, hints)
                typed.append(place)
            elif kind == HINTED and (not hints or _comes_back(value, hints)):
                hinted.append(place)
        except Exception as error:
            raise InvalidCall(
                f"{_named(call, place)} cannot be sent: {_problem(error)}. Annotate the parameter "
                "with the value's own type, or pass plain JSON, such as an object's id"
            ) from None
    marked = replace(call, typed_arguments=typed or None, hinted_arguments=hinted or None)
    return _with_values(marked, values)


def read_arguments(call: Call, functions: _Functions) -> Call:
    """The call with the values that its sender passed.

    Raises:
        InvalidCall: The call was meant for another version of the task.
    """
    typed = call.typed_arguments or []
    values = _by_place(call)
    for place in [*typed, *(call.hinted_arguments or [])]:
        try:
            hints = _hints(functions, call, place)
            values[place] = _read_checked(values[place], hints, is_typed=place in typed)
        except Exception as error:
            raise InvalidCall(f"{_named(call, place)} does not fit: {_problem(error)}") from None
    return _with_values(call, values)


def _is_plain(call: Call) -> bool:
    try:
        return kind_of([*call.args, *call.kwargs.values()]) == PLAIN
    except RecursionError:
        return False


def _write_checked(value: Any, hints: Sequence[Hint]) -> Any:
    data = write(value)
    if not hints:
        check_without_annotation(value)
    else:
        check_same(value, _read_checked(_through_json(data), hints, is_typed=False))
    return data


def _comes_back(value: Any, hints: Sequence[Hint]) -> bool:
    with suppress(Exception):
        received = _read_checked(_through_json(value), hints, is_typed=True)
        check_same(value, received)
        return True
    return False


def _read_checked(data: Any, hints: Sequence[Hint], *, is_typed: bool) -> Any:
    value = read_one_of(data, hints)
    if is_typed and kind_of(value) == PLAIN:
        raise TypeError("it is a typed value, and the parameter's annotation names no such type")
    check_no_field_dropped(data, write(value))
    return value


def _through_json(data: Any) -> Any:
    return json.loads(json.dumps(data))


def _hints(functions: _Functions, call: Call, place: _Place) -> Sequence[Hint]:
    shape = len(call.args), tuple(call.kwargs)
    return [hint for function in functions for hint in argument_hints(function, *shape)[place]]


def _by_place(call: Call) -> dict[_Place, Any]:
    return dict([*enumerate(call.args), *call.kwargs.items()])


def _with_values(call: Call, values: dict[_Place, Any]) -> Call:
    args = [values[position] for position in range(len(call.args))]
    return replace(call, args=args, kwargs={keyword: values[keyword] for keyword in call.kwargs})


def _named(call: Call, place: _Place) -> str:
    name = place + 1 if isinstance(place, int) else place
    return f"argument {name!r} of {call.task}"


def _problem(error: Exception) -> str:
    return "it is nested too deeply" if isinstance(error, RecursionError) else str(error)[:200]
