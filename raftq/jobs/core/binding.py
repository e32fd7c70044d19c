"""Maps a call's arguments to its task's parameters, also under decorators, without making the call.

Templates such as `key="order-{order_id}"` need a parameter's value, and typed arguments need its annotation.
A decorator can make the mapping ambiguous. The functions then return every candidate instead of guessing,
because a dedup id that is made from the wrong argument drops other people's jobs.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache, partial
from inspect import Parameter, unwrap
from typing import Any, NamedTuple

from raftq.jobs.core.decorators import SUPPLIED, CallArguments, innermost_calls, may_change_keywords
from raftq.jobs.values.hints import ANY, TypeHint
from raftq.worker.loading import signature_of


@dataclass(frozen=True, slots=True)
class _CallerArgument:
    """A placeholder for the caller's argument at this position, or with this keyword."""

    slot: int | str


class SuppliedArgument(TypeError):
    """The call leaves a parameter to its default, which a decorator may replace."""


def named_values(
    function: Callable[..., Any],
    names: tuple[str, ...],
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    *,
    takes_context: bool,
) -> dict[str, Any] | None:
    """Return the values of the named parameters, or None if a decorator leaves them in doubt.

    A name that is a number counts the call's own arguments.

    Raises:
        TypeError: The call does not fit, or gives one of these parameters no value.
    """

    def value_of(source: Any) -> Any:
        if isinstance(source, _CallerArgument):
            return args[source.slot] if isinstance(source.slot, int) else kwargs[source.slot]
        if type(source) is tuple:
            return tuple(map(value_of, source))
        if type(source) is dict:
            return {name: value_of(each) for name, each in source.items()}
        return source

    readings = _readings(function, names, len(args), tuple(kwargs), takes_context)
    return value_of(readings[0]) if len(readings) == 1 else None


@lru_cache(4096)
def argument_hints(
    function: Callable[..., Any], positional_count: int, keywords: tuple[str, ...]
) -> dict[int | str, list[TypeHint]]:
    """Return the annotations of the parameters that each argument may reach, by position or keyword."""
    found: dict[int | str, dict[str, TypeHint]] = {slot: {} for slot in (*range(positional_count), *keywords)}
    with suppress(TypeError, ValueError):  # The call does not fit, or there is no signature.
        for inner, call in innermost_calls(function, _call_of_shape(positional_count, keywords)):
            for slot, parameter in _parameters_reached(inner, call):
                found[slot][parameter.name] = _hint(parameter.annotation, inner)
    return {slot: list(hints.values()) or [ANY] for slot, hints in found.items()}


@lru_cache(4096)
def parameters_reached(
    function: Callable[..., Any], count: int, keywords: tuple[str, ...], *, takes_context: bool
) -> tuple[str, ...]:
    """Return the parameter of each positional argument, such as "user" or "*rest", up to the first in doubt."""
    call = _call_of_shape(count, keywords)
    outermost = call.after(SUPPLIED) if takes_context else call
    reached: dict[int | str, set[str]] = {}
    with suppress(TypeError, ValueError):  # The call does not fit, or there is no signature.
        for inner, inner_call in innermost_calls(function, outermost):
            for slot, parameter in _parameters_reached(inner, inner_call):
                reached.setdefault(slot, set()).add(_listed_name(parameter))
    names: list[str] = []
    for position in range(count):
        candidates = reached.get(position, set())
        if len(candidates) != 1 or "" in candidates:
            break
        names += candidates
    return tuple(names)


@lru_cache(1024)
def parameter_names(function: Callable[..., Any]) -> tuple[str, ...]:
    """Return the parameters that a positional argument could be meant for, in this or another version."""
    try:
        parameters = signature_of(function, follow_wrapped=True).parameters.values()
    except ValueError:  # Some built-in functions have no signature.
        return ()
    return tuple(filter(None, map(_listed_name, parameters)))


class SentParameters(NamedTuple):
    """The names that a sender adds to a call, as in `Call`."""

    argument_names: tuple[str, ...]
    other_parameters: tuple[str, ...]


@lru_cache(4096)
def sent_parameters(
    function: Callable[..., Any], count: int, keywords: tuple[str, ...], *, takes_context: bool
) -> SentParameters:
    """Return the names for a call of this shape. It has no `other_parameters` if an argument is in doubt."""
    reached = parameters_reached(function, count, keywords, takes_context=takes_context)
    named = tuple(name for name in reached if not name.startswith("*"))
    if not count or len(reached) < count:
        return SentParameters(named, ())
    others = tuple(name for name in parameter_names(function) if name not in named)
    return SentParameters(named, others)


def _listed_name(parameter: Parameter) -> str:
    if parameter.kind is Parameter.VAR_KEYWORD:
        return ""
    return f"*{parameter.name}" if parameter.kind is Parameter.VAR_POSITIONAL else parameter.name


def binding_error(
    function: Callable[..., Any], positional: int, keywords: Iterable[str], *, is_partial: bool
) -> str | None:
    """Return why the function's own signature refuses such a call. A partial call may lack arguments."""
    try:
        signature = signature_of(function, follow_wrapped=False)
        bind = signature.bind_partial if is_partial else signature.bind
        bind(*[None] * positional, **dict.fromkeys(keywords))
    except ValueError:  # Some built-in functions have no signature.
        return None
    except TypeError as error:
        return str(error)[:200]
    return None


class InnerRefusal(NamedTuple):
    """Why a call would fail inside its task's decorators."""

    reason: str
    is_certain: bool


@lru_cache(1024)
def refusal_inside(function: Callable[..., Any], positional: int, keywords: tuple[str, ...]) -> InnerRefusal | None:
    """Return the refusal, if the function inside takes none of the calls that its decorators may make."""
    try:
        errors = [
            binding_error(inner, len(call.args), call.kwargs, is_partial=False)
            for inner, call in innermost_calls(function, _call_of_shape(positional, keywords))
        ]
    except TypeError as error:
        return InnerRefusal(f"a decorator does not take this call: {error}", is_certain=True)
    except ValueError:  # Some built-in functions have no signature.
        return None
    if not errors or not all(errors):
        return None
    is_certain = len(errors) == 1 and not may_change_keywords(function)
    return InnerRefusal(f"its function does not take this call: {errors[0]}", is_certain)


def result_hint(function: Callable[..., Any]) -> TypeHint:
    """Return the annotation of the function's return value."""
    try:
        return _hint(signature_of(function, follow_wrapped=True).return_annotation, function)
    except ValueError:  # Some built-in functions have no signature.
        return ANY


def _hint(annotation: Any, function: Callable[..., Any]) -> TypeHint:
    owner = unwrap(function)
    if isinstance(owner, partial):
        return _hint(annotation, owner.func)
    return ANY if annotation is Parameter.empty else TypeHint(annotation, owner)


def _parameters_reached(inner: Callable[..., Any], call: CallArguments) -> Iterator[tuple[int | str, Parameter]]:
    signature = signature_of(inner, follow_wrapped=True)
    passed = {name: value for name, value in call.kwargs.items() if value is not SUPPLIED}
    try:
        bound = signature.bind_partial(*call.args, **passed)
    except TypeError:
        return
    for name, value in bound.arguments.items():
        parameter = signature.parameters[name]
        sources = [value]
        if parameter.kind is Parameter.VAR_POSITIONAL:
            sources = list(value)
        elif parameter.kind is Parameter.VAR_KEYWORD:
            sources = list(value.values())
        yield from ((source.slot, parameter) for source in sources if isinstance(source, _CallerArgument))


def _call_of_shape(positional_count: int, keywords: tuple[str, ...]) -> CallArguments:
    return CallArguments(
        tuple(_CallerArgument(position) for position in range(positional_count)),
        {keyword: _CallerArgument(keyword) for keyword in keywords},
    )


@lru_cache(4096)
def _readings(
    function: Callable[..., Any],
    names: tuple[str, ...],
    positional_count: int,
    keywords: tuple[str, ...],
    takes_context: bool,
) -> list[dict[str, Any]]:
    """Return each possible mapping from `names` to the arguments of a call of this shape. Raises: TypeError."""
    call = _call_of_shape(positional_count, keywords)
    outermost = call.after(SUPPLIED) if takes_context else call
    readings = []
    errors = []
    for inner, inner_call in innermost_calls(function, outermost):
        try:
            reading = _reading(inner, inner_call, call, names)
        except TypeError as error:
            errors.append(error)
        else:
            if reading not in readings:
                readings.append(reading)
    if not readings:
        raise errors[0]
    return readings


def _reading(
    inner: Callable[..., Any], inner_call: CallArguments, call: CallArguments, names: tuple[str, ...]
) -> dict[str, Any]:
    """Map `names` to arguments, given that `call` reaches `inner` as `inner_call`. Raises: TypeError."""
    signature = signature_of(inner, follow_wrapped=True)
    # A decorator may supply a keyword only when the caller has not given that argument.
    passed = {name: value for name, value in inner_call.kwargs.items() if value is not SUPPLIED}
    bound = signature.bind_partial(*inner_call.args, **passed)
    supplied = inner_call.kwargs.keys() - passed.keys() - bound.arguments.keys()
    bound.apply_defaults()
    sources = passed | bound.arguments | dict.fromkeys(supplied, SUPPLIED)
    for keyword, given in call.kwargs.items():
        parameter = signature.parameters.get(keyword)
        if parameter is None or parameter.kind is not Parameter.POSITIONAL_ONLY:
            sources[keyword] = given
    # Numbered fields count the call's positional arguments, and then the remaining parameters.
    rest = [value for value in bound.args[: len(inner_call.args)] if _is_keyword(value)]
    rest += bound.args[len(inner_call.args) :]
    for position, source in enumerate([*call.args, *rest]):
        sources[str(position)] = source
    for name in names:
        source = sources.get(name, SUPPLIED)
        if source is SUPPLIED:
            parameter = signature.parameters.get(name)
            has_default = parameter is not None and parameter.default is not Parameter.empty
            error = SuppliedArgument if has_default else TypeError
            raise error(f"the call has no argument {name!r}; pass it by keyword")
        if type(source) is tuple:
            sources[name] = tuple(each for each in source if each is not SUPPLIED)
    return {name: sources[name] for name in names}


def _is_keyword(source: object) -> bool:
    return isinstance(source, _CallerArgument) and isinstance(source.slot, str)
