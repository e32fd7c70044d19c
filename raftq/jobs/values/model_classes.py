"""Inspects pydantic model classes: their fields, aliases, defaults, serializers and constraints.

The conversion of task arguments to JSON and back uses this. It never imports pydantic.
"""

import inspect
from collections.abc import Iterator
from datetime import time, timedelta
from decimal import Decimal
from enum import Enum
from types import NoneType
from typing import Any, Final, Literal, get_args, get_origin
from uuid import UUID

from raftq.jobs.values.kinds import JSON_SCALARS, cached_by_class, is_model, is_path_or_url

_EMPTY_FACTORIES: Final = (list, dict, set, frozenset, tuple, str, int, float)
_SERIALIZERS: Final = frozenset({"PlainSerializer", "WrapSerializer", "Json"})
_CONVERTERS: Final = frozenset({"BeforeValidator", "PlainValidator", "WrapValidator"})
_BOUNDS: Final = (
    "gt", "ge", "lt", "le", "multiple_of", "min_length", "max_length", "pattern", "max_digits", "decimal_places",
)  # fmt: skip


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
