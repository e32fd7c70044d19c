"""Maps a call's arguments to its task's parameters, without making the call.

A signature tells which parameter each positional argument reaches. Behind a decorator it does not: one that passes
its arguments on looks like one that puts a database session before them. A call then has several *readings*, one
for each number of arguments that the decorator could add, or keep for its own parameters. Nothing here chooses
among them, because a dedup id that is made from the wrong argument drops other people's jobs.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from inspect import Parameter, Signature, isroutine, unwrap
from itertools import takewhile
from operator import eq
from typing import Any, Final, NamedTuple

from raftq.base.text.display import start_of
from raftq.jobs.values.hints import ANY, TypeHint
from raftq.worker.loading import signature_of

_ANY_ARGUMENTS: Final = Signature(
    [Parameter("args", Parameter.VAR_POSITIONAL), Parameter("kwargs", Parameter.VAR_KEYWORD)]
)


class Reading(NamedTuple):
    """One way in which a call's positional arguments may reach the parameters."""

    names: tuple[str, ...]
    """The parameter of each argument, such as "user" or "*rest". It ends early if there are too many arguments."""
    supplied: tuple[str, ...] = ()
    """The parameters that a decorator would then fill."""


class SentNames(NamedTuple):
    """The names that a sender stores with a call, as in `Call`."""

    argument_names: tuple[str, ...] | None
    other_parameters: tuple[str, ...] | None


@dataclass(frozen=True, slots=True)
class _Slot:
    """Stands for the caller's argument at this position, or with this keyword."""

    place: int | str


class TaskParameters:
    """The parameters of a task's function, without the context that a worker may pass first."""

    def __init__(self, function: Callable[..., Any], *, takes_context: bool) -> None:
        self._function = function
        self.is_decorated = _is_decorated(function)
        self.by_name = _parameters(function, follow_wrapped=True, takes_context=takes_context)
        self.context_name = next(iter(_signature(function, follow_wrapped=True).parameters.keys() - self.by_name), None)
        self.positional = _positional_names(self.by_name)
        # A signature that a decorator has copied from the function says nothing about the decorator.
        has_own = self.is_decorated and not hasattr(function, "__signature__")
        self._outer = _parameters(function, follow_wrapped=False, takes_context=takes_context) if has_own else {}
        # Only the number of arguments and their keywords matter, so the common path is a lookup.
        self.readings = lru_cache(256)(self._readings)
        self.sent_names = lru_cache(256)(self._sent_names)
        self._sources = lru_cache(256)(self._find_sources)

    def _readings(self, count: int, keywords: tuple[str, ...]) -> tuple[Reading, ...]:
        """Return each way in which a call with `count` positional arguments may arrive. There is at least one."""
        plain = Reading(_reached(self.positional, count))
        if not self.is_decorated:
            return (plain,)
        outer = tuple(name for name in _positional_names(self._outer) if not is_collector(name))
        if 0 < count <= len(outer) and all(name in self.by_name for name in outer[:count]):
            return (Reading(outer[:count]),)
        own_count = sum(name not in self.by_name for name in outer)
        # A decorator adds its arguments after those that it names as the function does.
        start = len(list(takewhile(bool, map(eq, outer, self.positional))))
        candidates = [
            Reading(_reached(self.positional[:start] + self.positional[end:], count), self.positional[start:end])
            for end in range(start, len(self.positional))
        ]
        for kept in range(1, own_count + 1):
            candidates.append(Reading(_reached(outer[: start + kept] + self.positional[start:], count)))
        by_keyword = {name for name in keywords if self._has_kind(name, Parameter.POSITIONAL_OR_KEYWORD)}
        complete = [each for each in candidates if len(each.names) == count]
        possible = [each for each in complete if by_keyword.isdisjoint(each.supplied + each.names)]
        return tuple(possible) or (plain,)

    def _sent_names(self, count: int, keywords: tuple[str, ...]) -> SentNames:
        """Return the names to store with such a call."""
        if not count and not self.is_decorated:
            return SentNames(None, None)
        reached, *rivals = {each.names for each in self.readings(count, keywords)}
        keyword_only = [name for name in self.by_name if self._has_kind(name, Parameter.KEYWORD_ONLY)]
        if rivals or len(reached) < count:
            return SentNames(None, (*self.positional, *(name for name in keyword_only if name in keywords)))
        names = tuple(name for name in reached if not is_collector(name))
        return SentNames(names or None, (*self.positional, *keyword_only))

    def values(self, fields: tuple[str, ...], args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any] | None:
        """Return the values of the named parameters, or None if a decorator leaves them in doubt.

        A field that is a number counts the call's positional arguments, and then the remaining parameters.

        Raises:
            TypeError: The call gives one of these parameters no value.
        """

        def value_of(source: Any) -> Any:
            if isinstance(source, _Slot):
                return args[source.place] if isinstance(source.place, int) else kwargs[source.place]
            if isinstance(source, Parameter):
                return source.default
            if isinstance(source, tuple):
                return tuple(map(value_of, source))
            return {name: value_of(each) for name, each in source.items()}

        sources = self._sources(fields, len(args), tuple(kwargs))
        return None if sources is None else value_of(sources)

    def _find_sources(self, fields: tuple[str, ...], count: int, keywords: tuple[str, ...]) -> dict[str, Any] | None:
        """Return where the fields' values come from, if the readings agree.

        A template cannot name what a decorator supplies. That rules out a reading in which a field has no value.
        """
        everything = [self._sources_in(each, count, keywords) for each in self.readings(count, keywords)]
        found = [{name: each[name] for name in fields} for each in everything if each.keys() >= set(fields)]
        if not found:
            missing = next(name for name in fields if name not in everything[0])
            raise TypeError(f"the call has no argument {missing!r}")
        return found[0] if all(each == found[0] for each in found[1:]) else None

    def _sources_in(self, reading: Reading, count: int, keywords: tuple[str, ...]) -> dict[str, Any]:
        """Map each name and number that has a value to its `_Slot`, to several, or to a parameter with a default."""
        slots = [_Slot(position) for position in range(count)]
        reached = list(zip(reading.names, slots, strict=False))
        extra = {name: _Slot(name) for name in keywords if self._keyword_parameter(name) is None}
        sources: dict[str, Any] = {name: slot for name, slot in extra.items() if name not in self.by_name}
        for name, parameter in self.by_name.items():
            if parameter.kind is Parameter.VAR_POSITIONAL:
                sources[name] = tuple(slot for each, slot in reached if is_collector(each))
            elif parameter.kind is Parameter.VAR_KEYWORD:
                sources[name] = extra
            elif name in keywords and name not in extra:
                sources[name] = _Slot(name)
            elif parameter.default is not Parameter.empty and name not in reading.supplied:
                sources[name] = parameter
        sources.update(reached)
        remaining = [name for name in self.positional if name not in reading.supplied + reading.names]
        numbered = [*slots, *map(sources.get, remaining)]
        return sources | {str(number): source for number, source in enumerate(numbered) if source is not None}

    def hints(self, reading: Reading, keywords: Iterable[str]) -> dict[int | str, TypeHint]:
        """Return the annotation of each argument that reaches a parameter, by position or keyword."""
        reached: dict[int | str, Parameter | None] = {}
        for position, name in enumerate(reading.names):
            reached[position] = self.by_name.get(name.removeprefix("*"))
        for keyword in keywords:
            reached[keyword] = self._keyword_parameter(keyword) or self._keyword_collector()
        return {place: _hint(each.annotation, self._function) for place, each in reached.items() if each is not None}

    def takes_keyword(self, keyword: str) -> bool:
        """Whether the function takes this keyword, or its decorator names it."""
        return keyword in self._outer or bool(self._keyword_parameter(keyword) or self._keyword_collector())

    def is_required(self, name: str) -> bool:
        is_single = self._has_kind(name, Parameter.POSITIONAL_ONLY) or self._keyword_parameter(name) is not None
        return is_single and self.by_name[name].default is Parameter.empty

    def _has_kind(self, name: str, *kinds: object) -> bool:
        return name in self.by_name and self.by_name[name].kind in kinds

    def _keyword_parameter(self, keyword: str) -> Parameter | None:
        is_named = self._has_kind(keyword, Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)
        return self.by_name[keyword] if is_named else None

    def _keyword_collector(self) -> Parameter | None:
        return next((each for each in self.by_name.values() if each.kind is Parameter.VAR_KEYWORD), None)


@lru_cache(4096)
def parameters_of(function: Callable[..., Any], *, takes_context: bool = False) -> TaskParameters:
    return TaskParameters(function, takes_context=takes_context)


def is_collector(name: str) -> bool:
    """Whether it is a parameter like "*rest", which takes all further positional arguments."""
    return name.startswith("*")


@lru_cache(1024)
def binding_error(
    function: Callable[..., Any], positional: int, keywords: tuple[str, ...], *, is_partial: bool
) -> str | None:
    """Return why the function's own signature refuses such a call. A partial call may lack arguments."""
    if hasattr(function, "__signature__"):  # What a decorator declares need not be what it accepts.
        return None
    signature = _signature(function, follow_wrapped=False)
    bind = signature.bind_partial if is_partial else signature.bind
    try:
        bind(*[None] * positional, **dict.fromkeys(keywords))
    except TypeError as error:
        return start_of(str(error), 200)
    parameters = signature.parameters
    for name in keywords:  # `bind` accepts a positional-only one after an omitted default, but a call does not.
        is_positional_only = name in parameters and parameters[name].kind is Parameter.POSITIONAL_ONLY
        if is_positional_only and all(each.kind is not Parameter.VAR_KEYWORD for each in parameters.values()):
            return f"the positional-only argument {name!r} is passed as a keyword"
    return None


def result_hint(function: Callable[..., Any]) -> TypeHint:
    """Return the annotation of the function's return value."""
    return _hint(_signature(function, follow_wrapped=True).return_annotation, function)


def _hint(annotation: Any, function: Callable[..., Any]) -> TypeHint:
    owner = unwrap(function)
    if isinstance(owner, partial):
        return _hint(annotation, owner.func)
    return ANY if annotation is Parameter.empty else TypeHint(annotation, owner)


def _is_decorated(function: Any) -> bool:
    """Whether it shows the signature of a function inside it. A decorator that declares another one is believed."""
    if hasattr(function, "__wrapped__"):
        shown = _signature(function, follow_wrapped=True)
        inner = _signature(function.__wrapped__, follow_wrapped=True)
        return not hasattr(function, "__signature__") or list(shown.parameters) == list(inner.parameters)
    if isinstance(function, partial):
        return _is_decorated(function.func)
    return not isroutine(function) and _is_decorated(type(function).__call__)


def _signature(function: Callable[..., Any], *, follow_wrapped: bool) -> Signature:
    try:
        return signature_of(function, follow_wrapped=follow_wrapped)
    except ValueError:  # Some built-in functions have none.
        return _ANY_ARGUMENTS


def _parameters(function: Callable[..., Any], *, follow_wrapped: bool, takes_context: bool) -> dict[str, Parameter]:
    parameters = list(_signature(function, follow_wrapped=follow_wrapped).parameters.values())
    if takes_context and parameters and parameters[0].kind < Parameter.VAR_POSITIONAL:
        del parameters[0]
    return {each.name: each for each in parameters}


def _positional_names(parameters: Mapping[str, Parameter]) -> tuple[str, ...]:
    return tuple(
        f"*{name}" if each.kind is Parameter.VAR_POSITIONAL else name
        for name, each in parameters.items()
        if each.kind <= Parameter.VAR_POSITIONAL
    )


def _reached(names: tuple[str, ...], count: int) -> tuple[str, ...]:
    """Return the parameter of each of `count` arguments, as far as there is one."""
    collector = tuple(filter(is_collector, names))
    return (names + collector * count)[:count]
