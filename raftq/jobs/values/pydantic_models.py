"""Converts the pydantic models among a task's arguments and results to JSON and back, by their own methods.

It also preserves which fields were never set, which JSON alone would lose.

It inspects their classes for fields, aliases, defaults, serializers and constraints, and never imports pydantic.
"""

import inspect
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from types import NoneType
from typing import Any, Final, Literal, get_args, get_origin
from uuid import UUID

from raftq.jobs.values.misfits import CONVERT, MAKE_VALID, Misfit
from raftq.jobs.values.value_kinds import (
    JSON_SCALARS,
    WRITTEN_AS_TEXT,
    cached_by_class,
    field_names,
    fields_of,
    is_model,
    is_path_or_url,
    is_record,
)

_EMPTY_FACTORIES: Final = (list, dict, set, frozenset, tuple, str, int, float)
_SERIALIZERS: Final = frozenset({"PlainSerializer", "WrapSerializer", "Json"})
_CONVERTERS: Final = frozenset({"BeforeValidator", "PlainValidator", "WrapValidator"})
_BOUNDS: Final = (
    "gt", "ge", "lt", "le", "multiple_of", "min_length", "max_length", "pattern", "max_digits", "decimal_places",
)  # fmt: skip

UNSET_KEY: Final = "$unset"
"""Lists the fields that nobody has set. Without it, a task that applies `model_dump(exclude_unset=True)`
would overwrite data with defaults."""

_WITHOUT_PARTS: Final = JSON_SCALARS | {datetime, *WRITTEN_AS_TEXT}


def declared_fields(cls: Any) -> dict[str, Any]:
    """Return the `FieldInfo` of each field, resolving forward references, which pydantic does only on first use."""
    if not is_model(cls):  # One of pydantic's dataclasses has them too.
        return dict(getattr(cls, "__pydantic_fields__", {}))
    if not cls.__pydantic_complete__:
        cls.model_rebuild(raise_errors=False)
    return dict(cls.model_fields)


@cached_by_class
def reads_field_names(cls: Any) -> bool:
    """Return whether the model can be read by field names (pydantic 2.11), whatever its aliases are."""
    return "by_name" in inspect.signature(cls.model_validate_json).parameters


def is_table_row(cls: Any) -> bool:
    """Return whether the class is an SQLModel table, whose fields only `model_validate` converts."""
    return bool(cls.model_config.get("table"))


def json_key(cls: Any, name: str) -> str:
    """The key of a field in the model's JSON."""
    if not is_model(cls) or reads_field_names(cls):
        return name
    return cls.model_fields[name].serialization_alias or name


@cached_by_class
def constant_defaults(cls: Any) -> dict[str, Any]:
    """The defaults that a reader can supply by itself. A tag is not among them, because a union needs it."""
    defaults = {}
    for name, field in declared_fields(cls).items():
        factory = field.default_factory
        default = factory() if _is_pure(factory) else field.default
        is_tag = get_origin(field.annotation) is Literal and default in get_args(field.annotation)
        if _is_constant(default) and not is_tag and not field.exclude:
            defaults[name] = default
    return defaults


def _is_pure(factory: Any) -> bool:
    """Return whether a default factory surely has no effects and one result, like `list` or `lambda: ["a"]`."""
    code = getattr(factory, "__code__", None)
    if code is None:
        return factory in _EMPTY_FACTORIES
    has_inner_code = any(map(inspect.iscode, code.co_consts))
    return not (code.co_names or code.co_freevars or code.co_varnames or has_inner_code)


def _is_constant(value: Any) -> bool:
    if isinstance(value, Enum):
        return _is_constant(value.value)
    if isinstance(value, dict):
        return _is_constant(list(value.items()))
    if isinstance(value, (list, tuple, set, frozenset)):
        return all(map(_is_constant, value))
    if isinstance(value, bytes):  # pydantic writes any others in its own way.
        return not value
    # A date does not count: `= datetime.now()` gives each process a default of its own.
    is_text = isinstance(value, (UUID, Decimal, time, timedelta))
    return is_text or type(value) in JSON_SCALARS or is_path_or_url(type(value))


@cached_by_class
def serialized_fields(cls: Any) -> frozenset[str]:
    """The fields whose JSON the application's own serializers may write."""
    decorators = cls.__pydantic_decorators__
    named = {name for each in decorators.field_serializers.values() for name in each.info.fields}
    covers_all = "*" in named or decorators.model_serializers or cls.model_config.get("json_encoders")
    return frozenset(
        name
        for name, field in declared_fields(cls).items()
        if not field.exclude
        and (covers_all or name in named or _has_any([field.annotation, *field.metadata], _SERIALIZERS))
    )


def converted_fields(cls: Any) -> list[str]:
    """The fields whose JSON goes to the application's own validators first."""
    decorators = cls.__pydantic_decorators__
    early = [each for each in decorators.field_validators.values() if each.info.mode != "after"]
    named = {name for each in early for name in each.info.fields}
    covers_all = "*" in named or any(each.info.mode != "after" for each in decorators.model_validators.values())
    return [
        name
        for name, field in declared_fields(cls).items()
        if covers_all or name in named or _has_any([field.annotation, *field.metadata], _CONVERTERS)
    ]


@cached_by_class
def withheld_fields(cls: Any) -> frozenset[str]:
    """The excluded and the private fields."""
    excluded = [name for name, field in declared_fields(cls).items() if field.exclude]
    return frozenset([*excluded, *cls.__private_attributes__])


def _has_any(annotations: list[Any], class_names: frozenset[str]) -> bool:
    return any(
        type(each).__name__ in class_names or _has_any(list(get_args(each)), class_names) for each in annotations
    )


def constraints_of(cls: Any) -> list[list[str]]:
    """Return what each field demands beside its type, as text that is equal in every process."""
    return [
        [f"required={field.is_required()}", *sorted(_constraints_in(field.annotation, field))]
        for field in declared_fields(cls).values()
    ]


def _constraints_in(*parts: Any) -> Iterator[str]:
    """Yield the bounds, the patterns and each None in these parts of an annotation, at any depth."""
    for part in parts:
        if part is NoneType:
            yield "None"
        elif type(part).__name__ == "FieldInfo":
            yield from _constraints_in(*part.metadata)
        elif arguments := get_args(part):
            yield from (f"[{each}]" for each in _constraints_in(*arguments))
        elif not isinstance(part, (type, Enum)):
            for name in _BOUNDS:
                bound = getattr(part, name, None)
                if isinstance(bound, (int, float, str, Decimal)):
                    yield f"{name}={bound}"


class InvalidModel(Misfit):
    """A model's validation has failed. `field_names` has the names on the path to each refused part."""

    def __init__(self, problem: str, field_names: Iterable[str] = ()) -> None:
        super().__init__(problem, MAKE_VALID)
        self.field_names = set(field_names)


def model_writer(cls: Any, *, is_exact: bool, omits_defaults: bool) -> Callable[[Any], Any]:
    """The function that gives the JSON form of this class's models.

    pydantic does not validate a default, but would validate its JSON. `omits_defaults` avoids that.
    """
    by_alias = not reads_field_names(cls)
    dump = partial(cls.model_dump, mode="json", by_alias=by_alias, round_trip=True, warnings=False)

    def write_model(model: Any) -> Any:
        try:
            data = dump(model, exclude=_unset_defaults(model)) if omits_defaults else dump(model)
        except ValueError as error:
            raise Misfit(str(error), CONVERT) from error
        if is_exact and isinstance(data, dict):
            for path, inner in models_in(model, "", []):
                if unset := _declared(type(inner)) - inner.__pydantic_fields_set__:
                    data.setdefault(UNSET_KEY, {})[path] = sorted(unset)
        return data

    return write_model


def model_reader(cls: Any, *, is_json: bool) -> Callable[[Any], Any]:
    """The function that validates this class's models. Without `is_json`, some parts are values already."""
    from pydantic_core import ValidationError, to_json  # noqa: PLC0415 - it comes with the model.

    options = {"by_name": True} if reads_field_names(cls) else {}
    validate_json = partial(cls.model_validate_json, **options)
    parameters = inspect.signature(cls.model_validate).parameters.values()
    if not any(each.name == "by_name" or each.kind is each.VAR_KEYWORD for each in parameters):
        options = {}  # SQLModel overrides the method without that parameter.
    validate = partial(cls.model_validate, strict=False, **options)

    def read_model(data: Any) -> Any:
        unset = None
        if isinstance(data, dict) and UNSET_KEY in data:
            data = data.copy()
            unset = data.pop(UNSET_KEY)
        try:
            model = validate_json(to_json(data).decode()) if is_json else validate(data)
        except ValidationError as error:
            first = error.errors()[0]
            location = ".".join(map(str, [cls.__name__, *first["loc"]]))
            names = [str(step) for each in error.errors() for step in each["loc"]]
            raise InvalidModel(f"{location}: {first['msg']}", names) from None
        if unset:
            mark_unset(model, unset)
        return model

    return read_model


def mark_unset(model: Any, unset: dict[str, list[str]]) -> None:
    """Make the fields unset that are listed under the paths of their models."""
    is_only_outermost = len(unset) == 1 and "" in unset
    for path, inner in [("", model)] if is_only_outermost else models_in(model, "", []):
        inner.__pydantic_fields_set__.difference_update(unset.get(path, ()))


@cached_by_class
def _declared(cls: type) -> frozenset[str]:
    return frozenset(field_names(cls))


@cached_by_class
def _may_hold_model(cls: type) -> bool:
    return is_model(cls) or issubclass(cls, (list, tuple, dict))


def _entries(value: Any) -> Iterable[tuple[Any, Any]]:
    if is_record(type(value)):
        return fields_of(value).items()
    return value.items() if isinstance(value, dict) else enumerate(value)


def models_in(value: Any, path: str, found: list[tuple[str, Any]]) -> list[tuple[str, Any]]:
    """Add the models in a value to `found`, with their paths, and return it."""
    if is_model(type(value)):
        found.append((path, value))
        is_flat = _WITHOUT_PARTS.issuperset(map(type, value.__dict__.values()))
        if is_flat and not value.__pydantic_extra__:
            return found
    for key, item in _entries(value):
        if _may_hold_model(type(item)):
            models_in(item, f"{path}/{key}", found)
    return found


def _unset_defaults(value: Any) -> dict[Any, Any]:
    """The unset fields that still have their constant default, at any depth, as `exclude` takes them."""
    found: dict[Any, Any] = {}
    for key, item in _entries(value):
        has_parts = _may_hold_model(type(item)) or is_record(type(item))
        if has_parts and (inner := _unset_defaults(item)):
            found[key] = inner
    if getattr(value, "__pydantic_root_model__", False):
        return dict(found.get("root", {}))
    return found | dict.fromkeys(fields_at_default(value), True)


def fields_at_default(value: Any) -> list[str]:
    """The unset fields that have their constant default. A dataclass of pydantic does not know which are set."""
    given = getattr(value, "model_fields_set", ())
    defaults = constant_defaults(type(value))
    return [name for name in defaults if name not in given and getattr(value, name) == defaults[name]]
