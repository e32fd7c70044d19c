"""Encodes the typed arguments of a call (dataclasses, models, UUIDs...) at its sender, and decodes them again.

A call lists the arguments that were not plain JSON, and only those are converted. So a program that passes
text for a `UUID` gets text. Each such argument is sent with its shape: a description of its type in the
sender's code, by which a worker notices that a deploy has changed the type. `raftq.jobs.values` converts the
single values.

A program in another language can only write plain JSON, so the annotations alone decide what is converted in its calls.
"""

import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from itertools import chain, product
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from raftq.base.text.display import start_of
from raftq.errors import InvalidCall
from raftq.jobs.calls.format import Call, argument_names, joint_digest
from raftq.jobs.core.binding import parameters_of
from raftq.jobs.values.from_json import read, read_unvalidated
from raftq.jobs.values.hints import ANY, TypeHint
from raftq.jobs.values.misfits import UNDESCRIBED, Misfit, advice_for
from raftq.jobs.values.round_trip import check_no_field_dropped, check_same, check_without_annotation
from raftq.jobs.values.shapes import (
    Shape,
    inferred_shape,
    local_shape,
    remote_shape,
    shape_digest,
    shape_to_send,
    telling_hints,
)
from raftq.jobs.values.templates import format_typed
from raftq.jobs.values.to_json import write, write_all_fields
from raftq.jobs.values.translating import is_unchanged, read_changed
from raftq.jobs.values.value_free import class_names, value_free_text, with_value_free
from raftq.jobs.values.value_kinds import HINTED, PLAIN, TYPED, kind_of

_Functions = Sequence[Callable[..., Any]]
"""The functions whose annotations apply to a call."""

_Slot = int | str
"""The position or the keyword of an argument."""

_Hints = tuple[TypeHint, ...]
"""The annotations of one argument, one for each of the functions."""

_ShapeJson = dict[str, Any]


class InvalidValue(InvalidCall):
    """A class refuses a value although it has the sender's shape, so a newer worker would not help."""


class _Argument(NamedTuple):
    """One argument of a call, as errors name it."""

    call: Call
    slot: _Slot
    functions: _Functions

    def refusal(self, kind: type[InvalidCall], what: str, cause: Exception, advice: str = "") -> InvalidCall:
        """Return the error that says what is wrong with it, with the value-free text for an encrypted task."""
        name = self.slot + 1 if isinstance(self.slot, int) else self.slot
        subject = f"argument {name!r} of {self.call.task}"
        error = kind(f"{subject} {what}: {_problem(cause)}{advice}")
        value_free = f"{subject} ({self._declaration()}) {what}: {value_free_text(cause)}{advice}"
        return with_value_free(error, value_free)

    def _declaration(self) -> str:
        """Return its annotation, after the name of its parameter if the call does not give that."""
        call, slot = self.call, self.slot
        if slot not in _by_slot(call):  # Another program has listed it as typed.
            return "missing"
        classes = class_names(_joined(_choices(self.functions, call, slot)))
        names = argument_names(call)
        return f"{names[slot]}: {classes}" if isinstance(slot, int) and slot < len(names) else classes


def write_arguments(call: Call, functions: _Functions, *, is_remote: bool = False) -> Call:
    """Return the call with plain JSON arguments. A sender without the task's code has no `functions`.

    A remote `on_failure` has those of the failed task. They check the values, but are not its worker's annotations.

    Raises:
        InvalidCall: An argument would not arrive as it is.
    """
    if _is_plain(call):
        return call
    values = _by_slot(call)
    typed: dict[_Slot, _ShapeJson] = {}
    hinted: dict[_Slot, _ShapeJson] = {}
    for slot, value in values.items():
        try:
            kind = kind_of(value)
            choices = _choices(functions, call, slot)
            if kind == TYPED:  # It needs conversion, and only an annotation restores it.
                values[slot], typed[slot] = _write_typed(value, choices, is_remote=is_remote)
            # JSON keeps all but its class.
            elif kind == HINTED and (shape := _hinted_shape(value, choices, is_remote=is_remote)):
                hinted[slot] = shape
        except Exception as error:
            argument = _Argument(call, slot, functions)
            advice = f". {advice_for(error)}"
            raise argument.refusal(InvalidCall, "cannot be sent", error, advice) from None
    marked = replace(
        call,
        typed_arguments=list(typed) or None,
        hinted_arguments=list(hinted) or None,
        shapes=[*typed.values(), *hinted.values()] or None,
    )
    return _with_values(marked, values)


def with_classes_listed(call: Call, functions: _Functions) -> Call:
    """List the arguments of a foreign call that its sender has not listed, and whose annotations name classes."""
    listed = [*(call.typed_arguments or ()), *(call.hinted_arguments or ())]
    hinted = list(call.hinted_arguments or ())
    for slot in _by_slot(call):
        hints = _joined(_choices(functions, call, slot))
        if slot not in listed and local_shape(hints, is_extended=False).shape.needs_conversion():
            hinted.append(slot)
    return replace(call, hinted_arguments=hinted or None)


def read_arguments(call: Call, functions: _Functions) -> Call:
    """Return the call with the values that its sender passed.

    Raises:
        InvalidValue: A value has become invalid.
        InvalidCall: The call was meant for another version of the task.
    """
    typed = call.typed_arguments or []
    values = _by_slot(call)
    slots = [*typed, *(call.hinted_arguments or [])]
    shapes = dict(zip(slots, call.shapes or [], strict=False))
    if call.types is not None and call.types not in _own_digests(functions, call, slots):
        problem = f"the call of {call.task} does not fit: {UNDESCRIBED}"
        raise with_value_free(InvalidCall(problem), problem)
    # An `on_failure` call is `annotated_by` the task that has failed.
    read_one = _read_checked if call.annotated_by is None else _read_for_on_failure
    if call.is_foreign and not shapes:
        read_one = partial(_read_checked, is_extended=True)
    for slot in slots:
        try:
            hints = _hints_for(shapes.get(slot), _choices(functions, call, slot))
            values[slot] = read_one(values[slot], shapes.get(slot), hints, is_typed=slot in typed)
        except InvalidValue as error:
            argument = _Argument(call, slot, functions)
            raise argument.refusal(InvalidValue, "is no longer valid", error) from None
        except Exception as error:
            argument = _Argument(call, slot, functions)
            raise argument.refusal(InvalidCall, "does not fit", error) from None
    return _with_values(call, values)


def undescribed_class(call: Call, function: Callable[..., Any]) -> str | None:
    """Return a class that the call needs by its numbers or positions, if the call has no shapes to name them."""
    if call.shapes or call.types:
        return None
    for slot in [*(call.typed_arguments or ()), *(call.hinted_arguments or ())]:
        for node in local_shape(_joined(_choices([function], call, slot)), is_extended=False).shape.nodes:
            has_numbers = any(isinstance(each, int) for each in node.members.values())
            if has_numbers or node.kind == "NamedTuple":
                return node.name
    return None


@lru_cache(1024)
def types_digest(function: Callable[..., Any], positional: int, keywords: tuple[str, ...]) -> str:
    """Return a digest of the types that the function gives the arguments of such a call."""
    readings = _annotations((function,), positional, keywords, ())
    labeled = {f"{slot} {number}": hint for number, reading in enumerate(readings) for slot, (hint,) in reading.items()}
    return shape_digest(labeled)


def fill_template(template: str, numbered: list[Any], named: dict[str, Any], arguments: list[Any]) -> str:
    """Fill in a template. Only a typed argument changes the format: plain keys are equal in every release."""
    if kind_of(arguments) == TYPED:  # Some argument is not plain JSON.
        return format_typed(template, numbered, named)
    return template.format(*numbered, **named)


def _own_digests(functions: _Functions, call: Call, slots: Sequence[_Slot]) -> list[str]:
    """Return the `types` that this version of the task would give the call, for each of its readings."""
    return [
        joint_digest(local_shape(reading.get(slot, ()), is_extended=False).shape.digest for slot in slots)
        for reading in _annotations_of(functions, call)
    ]


def _is_plain(call: Call) -> bool:
    try:
        return kind_of([*call.args, *call.kwargs.values()]) == PLAIN
    except RecursionError:
        return False


def _write_typed(value: Any, choices: Sequence[_Hints], *, is_remote: bool) -> tuple[Any, _ShapeJson]:
    """Return a value's JSON and shape. The extended format is used only if the basic one does not round-trip."""
    errors = []
    for hints, is_extended in product(choices, (False, True)):
        try:
            return _write_checked(value, hints, is_remote=is_remote, is_extended=is_extended)
        except Exception as error:
            errors.append(error)
    raise errors[1]  # That of the first choice, in the format that takes more.


def _write_checked(
    value: Any, hints: Sequence[TypeHint], *, is_remote: bool, is_extended: bool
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
    if is_remote:
        return data, remote_shape(data, hints, is_extended=is_extended)
    return data, shape_to_send(data, hints, is_extended=is_extended)


def _hinted_shape(value: Any, choices: Sequence[_Hints], *, is_remote: bool) -> _ShapeJson | None:
    """Return the shape of a value that JSON keeps but for its class, such as a named tuple or an `IntEnum`.

    Returns None if no annotation can restore the class.
    """
    for hints in choices:
        if not hints:
            return inferred_shape(value, value, is_extended=False)
        with suppress(Exception):
            received = read(json.loads(json.dumps(value)), *hints)
            if kind_of(received) != PLAIN:
                check_same(value, received)
                describe = remote_shape if is_remote else shape_to_send
                return describe(value, hints, is_extended=False)
    return None


def _read_checked(
    data: Any, shape: _ShapeJson | None, hints: Sequence[TypeHint], *, is_typed: bool, is_extended: bool = False
) -> Any:
    """Decode one argument. Without a `shape`, as when its message had no room for one, `is_extended` is its format."""
    sent = None if shape is None else msgspec.convert(shape, Shape)
    if sent is None:
        value = read(data, *hints, is_extended=is_extended)
        check_no_field_dropped(data, write(value, is_extended=is_extended))
    elif is_unchanged(sent, hints):
        value = _read_unchanged(data, sent, hints)
    else:
        value = read_changed(data, sent, hints)
    if is_typed and kind_of(value) == PLAIN:
        problem = "it is a typed value, and the parameter's annotation names no such type"
        raise Misfit(problem, value_free=problem)
    return value


def _read_for_on_failure(data: Any, shape: _ShapeJson | None, hints: Sequence[TypeHint], *, is_typed: bool) -> Any:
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


def _read_unchanged(data: Any, sent: Shape, hints: Sequence[TypeHint]) -> Any:
    try:
        return read(data, *telling_hints(hints), is_extended=sent.is_extended)
    except Exception as error:
        raise with_value_free(InvalidValue(_problem(error)), value_free_text(error)) from None


def _hints_for(shape: _ShapeJson | None, choices: Sequence[_Hints]) -> _Hints:
    """Return the annotations by which the sender has written an argument, or else all that may apply."""
    if shape is not None and len(choices) > 1:
        sent = msgspec.convert(shape, Shape)
        choices = [hints for hints in choices if is_unchanged(sent, hints)][:1] or choices
    return _joined(choices)


def _joined(choices: Sequence[_Hints]) -> _Hints:
    return tuple(chain(*choices))


def _choices(functions: _Functions, call: Call, slot: _Slot) -> list[_Hints]:
    """Return the annotations that an argument may meet. Only a decorator can make them several."""
    return list(dict.fromkeys(reading[slot] for reading in _annotations_of(functions, call)))


def _annotations_of(functions: _Functions, call: Call) -> list[dict[_Slot, _Hints]]:
    return _annotations(tuple(functions), len(call.args), tuple(call.kwargs), tuple(argument_names(call)))


@lru_cache(4096)
def _annotations(
    functions: tuple[Callable[..., Any], ...], count: int, keywords: tuple[str, ...], names: tuple[str, ...]
) -> list[dict[_Slot, _Hints]]:
    """Return the annotations of each argument, once for each reading of the call that agrees with its `names`."""
    by_function = []
    for own in map(parameters_of, functions):
        readings = own.readings(count, keywords)
        named = [each for each in readings if each.names[: len(names)] == names]
        by_function.append([own.hints(each, keywords) for each in named or readings])
    slots: list[_Slot] = [*range(count), *keywords]
    return [{slot: tuple(each.get(slot, ANY) for each in hints) for slot in slots} for hints in product(*by_function)]


def _by_slot(call: Call) -> dict[_Slot, Any]:
    return dict([*enumerate(call.args), *call.kwargs.items()])


def _with_values(call: Call, values: dict[_Slot, Any]) -> Call:
    args = [values[position] for position in range(len(call.args))]
    return replace(call, args=args, kwargs={keyword: values[keyword] for keyword in call.kwargs})


def _problem(error: Exception) -> str:
    return "it is nested too deeply" if isinstance(error, RecursionError) else start_of(str(error), 200)
