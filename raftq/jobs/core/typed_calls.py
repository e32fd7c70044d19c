"""Writes the typed arguments of a call at its sender, and reads them at its worker.

A call lists the arguments that were not plain JSON, and only those are converted. So a program that passes
text for a `UUID` gets text.
"""

import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import msgspec
from msgspec.structs import replace

from raftq.calls.format import Call, joint_digest
from raftq.errors import InvalidCall
from raftq.jobs.core.binding import argument_hints
from raftq.jobs.values.comparing import check_no_field_dropped, check_same, check_without_annotation
from raftq.jobs.values.hints import Hint
from raftq.jobs.values.kinds import HINTED, PLAIN, TYPED, kind_of
from raftq.jobs.values.reading import read, read_unvalidated
from raftq.jobs.values.refusals import UNDESCRIBED, Misfit, advice_for
from raftq.jobs.values.sent_shapes import inferred_shape, shape_to_send
from raftq.jobs.values.shapes import Shape, local_shape, telling_hints
from raftq.jobs.values.translating import is_unchanged, read_changed
from raftq.jobs.values.writing import write, write_all_fields

_Functions = Sequence[Callable[..., Any]]
"""Those whose annotations apply to a call."""

_Place = int | str
"""The position or the keyword of an argument."""

_ShapeJson = dict[str, Any]


class InvalidValue(InvalidCall):
    """A class refuses a value although it has the sender's shape, so a newer worker would not help."""


def write_arguments(call: Call, functions: _Functions) -> Call:
    """The call with plain JSON for its arguments. A sender without the task's code has no `functions`.

    Raises:
        InvalidCall: An argument would not arrive as it is.
    """
    if _is_plain(call):
        return call
    values = _by_place(call)
    typed: dict[_Place, _ShapeJson] = {}
    hinted: dict[_Place, _ShapeJson] = {}
    for place, value in values.items():
        try:
            kind = kind_of(value)
            hints = _hints(functions, call, place)
            if kind == TYPED:
                values[place], typed[place] = _write_typed(value, hints)
            elif kind == HINTED and (shape := _hinted_shape(value, hints)):
                hinted[place] = shape
        except Exception as error:
            raise InvalidCall(
                f"{_named(call, place)} cannot be sent: {_problem(error)}. {advice_for(error)}"
            ) from None
    marked = replace(
        call,
        typed_arguments=list(typed) or None,
        hinted_arguments=list(hinted) or None,
        shapes=[*typed.values(), *hinted.values()] or None,
    )
    return _with_values(marked, values)


def read_arguments(call: Call, functions: _Functions) -> Call:
    """The call with the values that its sender passed.

    Raises:
        InvalidValue: A value has become invalid.
        InvalidCall: The call was meant for another version of the task.
    """
    typed = call.typed_arguments or []
    values = _by_place(call)
    places = [*typed, *(call.hinted_arguments or [])]
    shapes = dict(zip(places, call.shapes or [], strict=False))
    if call.types is not None and call.types != _own_digest(functions, call, places):
        raise InvalidCall(f"the call of {call.task} does not fit: {UNDESCRIBED}")
    read_one = _read_checked if call.annotated_by is None else _read_for_on_failure
    for place in places:
        try:
            hints = _hints(functions, call, place)
            values[place] = read_one(
                values[place], shapes.get(place), hints, is_typed=place in typed
            )
        except InvalidValue as error:
            raise InvalidValue(f"{_named(call, place)} is no longer valid: {error}") from None
        except Exception as error:
            raise InvalidCall(f"{_named(call, place)} does not fit: {_problem(error)}") from None
    return _with_values(call, values)


def _own_digest(functions: _Functions, call: Call, places: Sequence[_Place]) -> str:
    """Return the `types` that this version of the task would give the call."""
    shapes = [local_shape(_hints(functions, call, place), is_extended=False) for place in places]
    return joint_digest(each.shape.digest for each in shapes)


def _is_plain(call: Call) -> bool:
    try:
        return kind_of([*call.args, *call.kwargs.values()]) == PLAIN
    except RecursionError:
        return False


def _write_typed(value: Any, hints: Sequence[Hint]) -> tuple[Any, _ShapeJson]:
    """The JSON of a value and its shape, in the basic format if that brings it back."""
    with suppress(Exception):
        return _write_checked(value, hints, is_extended=False)
    return _write_checked(value, hints, is_extended=True)


def _write_checked(
    value: Any, hints: Sequence[Hint], *, is_extended: bool
) -> tuple[Any, _ShapeJson]:
    data = write(value, is_extended=is_extended)
    if not hints:
        check_without_annotation(value, is_extended=is_extended)
        return data, inferred_shape(data, value, is_extended=is_extended)
    received = read(data, *hints, is_extended=is_extended)
    try:
        check_same(value, received)
    except Misfit:
        check_no_field_dropped(data, write_all_fields(received))  # It names the cause better.
        raise
    return data, shape_to_send(data, hints, is_extended=is_extended)


def _hinted_shape(value: Any, hints: Sequence[Hint]) -> _ShapeJson | None:
    """The shape of a value that JSON holds without its class. None if the annotation does not bring it back."""
    if not hints:
        return inferred_shape(value, value, is_extended=False)
    with suppress(Exception):
        received = read(json.loads(json.dumps(value)), *hints)
        if kind_of(received) != PLAIN:
            check_same(value, received)
            return shape_to_send(value, hints, is_extended=False)
    return None


def _read_checked(
    data: Any, shape: _ShapeJson | None, hints: Sequence[Hint], *, is_typed: bool
) -> Any:
    """Read one argument. That of release 0.7.0 has no shape."""
    sent = None if shape is None else msgspec.convert(shape, Shape)
    if sent is None:
        value = read(data, *hints)
        check_no_field_dropped(data, write(value))
    elif is_unchanged(sent, hints):
        value = _read_unchanged(data, sent, hints)
    else:
        value = read_changed(data, sent, hints)
    if is_typed and kind_of(value) == PLAIN:
        raise TypeError("it is a typed value, and the parameter's annotation names no such type")
    return value


def _read_for_on_failure(
    data: Any, shape: _ShapeJson | None, hints: Sequence[Hint], *, is_typed: bool
) -> Any:
    """Read one argument, also a model that has become invalid. Otherwise that failure would go unreported."""
    try:
        return _read_checked(data, shape, hints, is_typed=is_typed)
    except Exception:
        if shape is None:
            raise
        sent = msgspec.convert(shape, Shape)
        # A call that was passed on as it is has the shape of the failed task alone.
        for own in (hints, hints[-1:]):
            if is_unchanged(sent, own):
                with suppress(Exception):
                    return read_unvalidated(data, *telling_hints(own), is_extended=sent.is_extended)
        raise


def _read_unchanged(data: Any, sent: Shape, hints: Sequence[Hint]) -> Any:
    try:
        return read(data, *telling_hints(hints), is_extended=sent.is_extended)
    except Exception as error:
        raise InvalidValue(_problem(error)) from None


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
