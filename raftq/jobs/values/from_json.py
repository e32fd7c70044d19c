"""Converts the JSON of a task's argument or result to the type that its annotation names.

`is_extended` selects the format that also converts paths, URLs and pydantic's times.

Each annotation is compiled into a function once, when the first value reaches it.

JSON stores times, UUIDs, decimals, bytes, paths and URLs as text, which is parsed here. A pydantic model can be rebuilt
although its class would reject its JSON: pydantic does not validate a default that a factory computes, and a valid
model can become invalid while its job waits.

`translating.py` puts markers into the JSON to say how a part is to be read.
They are needed when the sender's types differ from the worker's, and the JSON alone would be ambiguous. They
exist only in memory: no message contains them.
"""

import dataclasses
import json
from collections import abc
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import date, datetime, time
from enum import Enum
from functools import cached_property, lru_cache, partial
from types import GenericAlias, NoneType, UnionType
from typing import Any, Final, Literal, get_args
from zoneinfo import ZoneInfo

import msgspec

from raftq.jobs.values.hints import ANY, TypeHint
from raftq.jobs.values.misfits import USE_UTC, Misfit
from raftq.jobs.values.pydantic_models import (
    UNSET_KEY,
    InvalidModel,
    constant_defaults,
    declared_fields,
    is_table_row,
    json_key,
    mark_unset,
    model_reader,
    models_in,
)
from raftq.jobs.values.to_json import FormChecker, write
from raftq.jobs.values.value_kinds import (
    JSON_SCALARS,
    PLAIN,
    WRITTEN_AS_TEXT,
    cached_by_class,
    is_model,
    is_path_or_url,
    is_record,
    is_typed_dict,
    kind_of,
    time_class_behind,
)

_Read = Callable[[Any, TypeHint], Any]
"""Reads JSON by the types in an annotation, without their constraints."""

_COLLECTIONS: Final[dict[Any, type]] = {
    list: list,
    abc.Sequence: list,
    abc.MutableSequence: list,
    abc.Collection: list,
    abc.Iterable: list,
    set: set,
    abc.Set: set,
    abc.MutableSet: set,
    frozenset: frozenset,
}


@cached_by_class
def parser_of(cls: type) -> Callable[[str], Any]:
    """The function that makes a value of this class from its text. It raises ValueError."""
    if behind := time_class_behind(cls):
        return partial(_annotated_time, cls.__name__, parser_of(behind))
    if issubclass(cls, datetime):
        return partial(_datetime, cls)
    if issubclass(cls, (date, time)):
        return cls.fromisoformat
    if is_path_or_url(cls):
        return cls
    return lambda text: msgspec.convert(text, cls)


def _datetime(cls: type[datetime], text: str) -> datetime:
    if "[" not in text:
        return cls.fromisoformat(text)
    stamp, _, zone_name = text.removesuffix("]").partition("[")
    return cls.fromisoformat(stamp).astimezone(ZoneInfo(zone_name))


def _annotated_time(annotation: str, parse: Callable[[str], Any], text: str) -> Any:
    """Parse a time for an annotation such as pydantic's `AwareDatetime`, and check its time zone.

    Whether it lies in the past or the future is not checked, because that changes while a job waits.
    """
    value = parse(text)
    if annotation == "AwareDatetime" and value.tzinfo is None:
        raise Misfit("expected AwareDatetime, but it has no time zone", USE_UTC)
    if annotation == "NaiveDatetime" and value.tzinfo is not None:
        raise Misfit("expected NaiveDatetime, but it has a time zone")
    return value


def with_computed_defaults(data: Any, error: InvalidModel, validate: Callable[[Any], Any], read: _Read) -> Any:
    """Validate a model without the unset fields that it has refused, and then give them the sender's values.

    Raises:
        InvalidModel: Computed defaults are not the cause.
    """
    unset = data.get(UNSET_KEY, {}) if isinstance(data, dict) else {}
    refused = {path: error.field_names.intersection(names) for path, names in unset.items()}
    if not any(refused.values()):
        raise error
    removed: dict[tuple[str, str], Any] = {}
    model = validate(_without(data, "", refused, removed))
    owners = dict(models_in(model, "", []))
    for (path, name), item in removed.items():
        cls = type(owners.get(path))
        if name not in declared_fields(cls) or name in constant_defaults(cls):
            raise error
        vars(owners[path])[name] = _read_field(cls, name, item, read)
    return model


def _without(data: Any, path: str, refused: dict[str, set[str]], removed: dict[tuple[str, str], Any]) -> Any:
    """Return the JSON without the refused fields, and add those to `removed`."""
    if isinstance(data, list):
        return [_without(item, f"{path}/{index}", refused, removed) for index, item in enumerate(data)]
    if not isinstance(data, dict):
        return data
    kept = {}
    for name, item in data.items():
        if name in refused.get(path, ()):
            removed[path, name] = item
        else:
            kept[name] = _without(item, f"{path}/{name}", refused, removed)
    return kept


def constructed(cls: Any, data: Any, read: _Read) -> Any:
    """Build a model from its fields, without its validators."""
    if cls.__pydantic_root_model__:
        return cls.model_construct(_read_field(cls, "root", data, read))
    fields = dict(data)
    unset = fields.pop(UNSET_KEY, {})
    for name in declared_fields(cls):
        key = json_key(cls, name)
        if key in fields:
            fields[name] = _read_field(cls, name, fields.pop(key), read)
    model = cls.model_construct(**fields)
    mark_unset(model, unset)
    return model


def _read_field(cls: Any, name: str, data: Any, read: _Read) -> Any:
    """Read one field. pydantic comes first, because it has written the JSON and knows more types."""
    with suppress(Exception):
        return _list_adapter(cls, name).validate_json(json.dumps([data]))[0]
    return read(data, TypeHint(declared_fields(cls)[name].annotation, cls))


@lru_cache(1024)
def _list_adapter(cls: Any, name: str) -> Any:
    """Return the validator for a list of the field's type. One for a bare model would take no config."""
    from pydantic import TypeAdapter  # noqa: PLC0415 - it comes with the model.

    list_type: Any = GenericAlias(list, declared_fields(cls)[name].annotation)
    return TypeAdapter(list_type, config=cls.model_config)


@dataclass(frozen=True, slots=True)
class ChosenUnionMember:
    """Tells the reader to read `data` with these annotations, and not with the whole union that is declared."""

    data: Any
    hints: tuple[TypeHint, ...]


@dataclass(frozen=True, slots=True, eq=False)
class ParsedKey:
    """A dict key that is already parsed from its text into JSON data."""

    data: Any


class FieldsByName(dict[str, Any]):
    """The items of a named tuple, by the names of its fields."""


def read(data: Any, *hints: TypeHint, is_extended: bool = False) -> Any:
    """Return the value that `data` stands for, or `data` itself if the annotation names no known type.

    Several annotations count as a union.

    Raises:
        Exception: It does not fit. The application's constructors and validators can raise anything.
    """
    state = _ReadState(is_extended=is_extended, accepts_defaults=is_extended)
    return _one_of(_readers(hints), data, state)


def read_translated(data: Any, *hints: TypeHint, is_extended: bool, accepts_defaults: bool) -> Any:
    """Like `read`, for JSON in which `translating.py` may have put markers."""
    state = _ReadState(is_extended=is_extended, accepts_defaults=accepts_defaults, has_directions=True)
    return _one_of(_readers(hints), data, state)


def read_unvalidated(data: Any, *hints: TypeHint, is_extended: bool) -> Any:
    """Read like `read`, but build a pydantic model that its class refuses without its validators."""
    state = _ReadState(is_extended=is_extended, accepts_invalid=True)
    value = _one_of(_readers(hints), data, state)
    if not state.is_form_of(value, data):
        raise Misfit("only its validators can build it")
    return value


@dataclasses.dataclass(kw_only=True)
class _ReadState:
    """The options and the memo of reading one value."""

    is_extended: bool
    has_directions: bool = False
    accepts_defaults: bool = False
    """A model keeps a computed default that it would refuse."""
    accepts_invalid: bool = False
    """A model that refuses its JSON is built without its validators."""
    checks_zones: bool = True
    tried: dict[tuple[int, "_AnnotationReader"], tuple[Any, Any, Exception | None]] = dataclasses.field(
        default_factory=dict
    )
    """What a member of a union has made of a part of the JSON: that part, and a value or an error.
    Without it, each level of a recursive union would double the time."""

    @property
    def was_sent_extended(self) -> bool:
        """Whether the sender chose the extended format. A translation also uses it for the other one."""
        return self.accepts_defaults if self.has_directions else self.is_extended

    def read_in_model(self, data: Any, hint: TypeHint) -> Any:
        """Read a field of a model by its type alone. There, either format can have paths and URLs."""
        state = dataclasses.replace(self, is_extended=True, checks_zones=False, tried={})
        return _one_of([_reader(hint)], data, state)

    def is_form_of(self, value: Any, data: Any) -> bool:
        return any(checker.is_written_as(value, data) for checker in self._checkers)

    @cached_property
    def _checkers(self) -> list[FormChecker]:
        return [FormChecker(is_exact=each, is_extended=self.is_extended) for each in (True, False)]


_Function = abc.Callable[[Any, _ReadState], Any]


class _AnnotationReader:
    """Reads values of one annotation."""

    def __init__(self, hint: TypeHint) -> None:
        self._hint = hint
        self.read: _Function = self._compile_and_read
        self.unchanged: frozenset[type] = frozenset()
        """The classes of JSON that `read` returns as it is, so that a loop can save the call."""

    def _compile_and_read(self, data: Any, state: _ReadState) -> Any:
        try:
            hint = self._hint.resolved()
        except TypeError:
            if data is None:  # An optional field may name a package that is not installed.
                return None
            raise
        self.read = _compile(hint)
        if hint.is_union:
            self.unchanged = frozenset({NoneType})
        elif isinstance(hint.origin, type) and hint.origin in JSON_SCALARS:
            self.unchanged = frozenset({hint.origin})
        return self.read(data, state)


_reader: Final = lru_cache(4096)(_AnnotationReader)


def _readers(hints: abc.Iterable[TypeHint]) -> list[_AnnotationReader]:
    return list(map(_reader, hints))


def _compile(hint: TypeHint) -> _Function:
    cls = hint.origin
    if hint.is_union:
        members = _readers(each for each in hint.arguments() if each.annotation is not NoneType)
        return lambda data, state: None if data is None else _one_of(members, data, state)
    if cls is Literal:
        return partial(_literal, get_args(hint.annotation))
    if not isinstance(cls, type):
        return _as_it_is
    if issubclass(cls, Enum):
        return partial(_member, cls)
    if cls in JSON_SCALARS:
        return _expecting(str if cls is str else int | float, cls, _as_it_is)
    if issubclass(cls, WRITTEN_AS_TEXT):
        return _text(cls)
    if is_path_or_url(cls) or time_class_behind(cls):
        return _extended_text(cls)
    return _compile_composite(hint)


def _compile_composite(hint: TypeHint) -> _Function:
    cls = hint.origin
    if is_model(cls):
        return _model(cls)
    if is_record(cls):
        return _expecting(dict, cls, _record(hint))
    if issubclass(cls, abc.Mapping):
        return _expecting(dict, cls, _typed_dict(hint) if is_typed_dict(cls) else _mapping(hint))
    if issubclass(cls, tuple):
        is_named = hasattr(cls, "_fields")
        return _expecting(list | FieldsByName, cls, _named_tuple(hint) if is_named else _tuple(hint))
    if cls in _COLLECTIONS:
        [item_hint] = hint.arguments() or [ANY]
        return _expecting(list, cls, _collection(_COLLECTIONS[cls], item_hint))
    return _as_it_is


def _as_it_is(data: Any, _state: _ReadState) -> Any:
    return data


def _expecting(form: type | UnionType, cls: type, function: _Function) -> _Function:
    def read_checked(data: Any, state: _ReadState) -> Any:
        if isinstance(data, form):
            return function(data, state)
        if data is None:
            return None
        raise _other_form(data, cls)

    return read_checked


def _other_form(data: Any, cls: type) -> Misfit:
    return Misfit(f"expected {cls.__name__}, but the JSON has {type(data).__name__}")


def _one_of(members: list[_AnnotationReader], data: Any, state: _ReadState) -> Any:
    """Read a union. A member that keeps all of `data` wins, and among those one that converts it."""
    if type(data) is ChosenUnionMember:
        return _chosen(data, state)
    if len(members) == 1:
        return members[0].read(data, state)
    values = []
    errors = []
    for member in members:
        key = id(data), member
        if key not in state.tried:
            try:
                state.tried[key] = data, member.read(data, state), None
            except Exception as failure:
                state.tried[key] = data, None, failure.with_traceback(None)
        # Equal scalars can be one object, and their values must not be.
        _, value, error = state.tried[key] if isinstance(data, (dict, list)) else state.tried.pop(key)
        if error is None:
            values.append(value)
        else:
            errors.append(error)
    if not values:
        raise errors[0]
    if len(values) == 1:
        return values[0]
    if state.accepts_invalid:
        classes = {type(value) for value in values if state.is_form_of(value, data)}
        if sum(map(is_model, classes)) > 1:
            raise Misfit("only their validators tell the members of its union apart")
    return max(values, key=lambda value: (state.is_form_of(value, data), kind_of(value) != PLAIN))


def _chosen(chosen: ChosenUnionMember, state: _ReadState) -> Any:
    return _one_of(_readers(chosen.hints), chosen.data, state)


def _literal(choices: tuple[Any, ...], data: Any, state: _ReadState) -> Any:
    if type(data) is ChosenUnionMember:
        return _chosen(data, state)
    return _choice(data, choices, "the Literal", state)


def _member(cls: type[Enum], data: Any, state: _ReadState) -> Any:
    try:
        return cls(data)
    except ValueError, TypeError:
        pass  # Its message quotes the value, so it must not become the context of ours.
    return _choice(data, cls, cls.__name__, state)


def _choice(data: Any, choices: abc.Iterable[Any], name: str, state: _ReadState) -> Any:
    for choice in (*choices, None):
        if write(choice, is_extended=state.is_extended) == data:
            return choice
    raise Misfit(f"{name} has no such value")


def _text(cls: type) -> _Function:
    parse = parser_of(cls)

    def read_text(data: Any, _state: _ReadState) -> Any:
        if isinstance(data, str):
            try:
                return parse(data)
            except Misfit:
                raise
            except ValueError:
                raise Misfit(f"expected {cls.__name__}, but the JSON has other text") from None
        if isinstance(data, int | float | None):  # It was a number, such as the sum of no decimals.
            return data
        raise _other_form(data, cls)

    return read_text


def _extended_text(cls: type) -> _Function:
    checked = _text(cls)
    unchecked = _text(time_class_behind(cls) or cls)

    def read_extended(data: Any, state: _ReadState) -> Any:
        if type(data) is ChosenUnionMember:
            return _chosen(data, state)
        if not state.is_extended:
            return data
        return checked(data, state) if state.checks_zones else unchecked(data, state)

    return read_extended


def _model(cls: type) -> _Function:
    from_json = model_reader(cls, is_json=True)
    from_values = model_reader(cls, is_json=False)
    from_extended = from_values if is_table_row(cls) else from_json

    def validate(data: Any, state: _ReadState) -> Any:
        if state.has_directions and (followed := _follow_directions(data, state)) != data:
            return from_values(followed)
        if data is None:
            return None
        return from_extended(data) if state.was_sent_extended else from_json(data)

    def read_model(data: Any, state: _ReadState) -> Any:
        try:
            return validate(data, state)
        except Exception as error:  # pydantic passes on most errors of a validator as they are.
            if state.accepts_invalid:
                return constructed(cls, data, state.read_in_model)
            if state.accepts_defaults and isinstance(error, InvalidModel):
                validate_rest = partial(validate, state=state)
                return with_computed_defaults(data, error, validate_rest, state.read_in_model)
            raise

    return read_model


def _follow_directions(data: Any, state: _ReadState) -> Any:
    """Replace the markers in a model's JSON by values, because pydantic does not know them."""
    if isinstance(data, ChosenUnionMember):
        return _chosen(data, state)
    if isinstance(data, ParsedKey):
        return _follow_directions(data.data, state)
    if isinstance(data, list):
        return [_follow_directions(item, state) for item in data]
    if isinstance(data, dict):
        return {_follow_directions(key, state): _follow_directions(item, state) for key, item in data.items()}
    return data


def _field_readers(hint: TypeHint) -> dict[str, _AnnotationReader]:
    return {name: _reader(each) for name, each in hint.fields().items()}


def _record(hint: TypeHint) -> _Function:
    cls, readers = hint.origin, _field_readers(hint)
    config = cls.__struct_config__ if issubclass(cls, msgspec.Struct) else None
    late = [] if config else [field.name for field in dataclasses.fields(cls) if not field.init]

    def read_record(data: dict[str, Any], state: _ReadState) -> Any:
        if config and data.get(config.tag_field, config.tag) != config.tag:
            raise Misfit(f"expected {cls.__name__}, but the JSON has another tag")
        values = {}
        for name, item in data.items():
            if (reader := readers.get(name)) is not None:
                values[name] = item if type(item) in reader.unchanged else reader.read(item, state)
        if not late:
            return cls(**values)
        late_values = {name: values.pop(name) for name in late if name in values}
        record = cls(**values)
        for name, value in late_values.items():
            object.__setattr__(record, name, value)  # The class may be frozen.
        return record

    return read_record


def _typed_dict(hint: TypeHint) -> _Function:
    readers, other = _field_readers(hint), _reader(ANY)
    return lambda data, state: {name: readers.get(name, other).read(item, state) for name, item in data.items()}


def _mapping(hint: TypeHint) -> _Function:
    keys, items = _readers([*hint.arguments(), ANY, ANY][:2])
    return lambda data, state: {_key(keys, key, state): items.read(item, state) for key, item in data.items()}


def _key(reader: _AnnotationReader, key: str | ParsedKey, state: _ReadState) -> Any:
    if isinstance(key, ParsedKey):
        return reader.read(key.data, state)
    try:
        return reader.read(key, state)
    except TypeError, ValueError:
        with suppress(json.JSONDecodeError):
            return reader.read(json.loads(key), state)
        raise


def _collection(cls: type, item_hint: TypeHint) -> _Function:
    reader = _reader(item_hint)
    return lambda data, state: cls(
        [item if type(item) in reader.unchanged else reader.read(item, state) for item in data]
    )


def _tuple(hint: TypeHint) -> _Function:
    hints = hint.arguments()
    if not hints or hints[-1].annotation is Ellipsis:
        return _collection(tuple, [*hints, ANY][0])
    cls, readers = hint.origin, _readers(hints)
    return lambda data, state: tuple(_by_position(cls, readers, data, state))


def _named_tuple(hint: TypeHint) -> _Function:
    cls, hints = hint.origin, hint.fields()
    readers = {name: _reader(hints.get(name, ANY)) for name in cls._fields}
    in_order = list(readers.values())

    def read_named_tuple(data: list[Any] | FieldsByName, state: _ReadState) -> Any:
        if isinstance(data, FieldsByName):
            return cls(**{name: readers[name].read(item, state) for name, item in data.items()})
        return cls(*_by_position(cls, in_order[: len(data)], data, state))

    return read_named_tuple


def _by_position(cls: type, readers: list[_AnnotationReader], data: list[Any], state: _ReadState) -> list[Any]:
    if len(readers) != len(data):
        raise Misfit(f"expected {len(readers)} items in {cls.__name__}, not {len(data)}")
    return [reader.read(item, state) for reader, item in zip(readers, data, strict=True)]
