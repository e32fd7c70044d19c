"""Writes and reads pydantic's models through their own methods."""

import json
from collections.abc import Iterable
from typing import Any, Final

from raftq.jobs.values.kinds import cached_by_class, field_names, fields_of, is_model, is_record
from raftq.jobs.values.model_classes import constant_defaults, reads_field_names
from raftq.jobs.values.refusals import CONVERT, MAKE_VALID, Misfit

UNSET_KEY: Final = "$unset"
"""Lists the fields that nobody has set. Without it, a task that applies `model_dump(exclude_unset=True)`
would overwrite data with defaults."""

_ENCODER: Final = json.JSONEncoder(check_circular=False)


def write_model(model: Any, *, is_exact: bool, omits_defaults: bool) -> Any:
    """The JSON form of a model.

    pydantic does not validate a default, but would validate its JSON. `omits_defaults` avoids that.
    """
    options = {"exclude": _unset_defaults(model)} if omits_defaults else {}
    by_alias = not reads_field_names(type(model))
    try:
        data = model.model_dump(
            mode="json", by_alias=by_alias, round_trip=True, warnings=False, **options
        )
    except ValueError as error:
        raise Misfit(str(error), CONVERT) from error
    if is_exact and isinstance(data, dict):
        for path, inner in _models_in(model, "", []):
            if unset := _declared(type(inner)) - inner.model_fields_set:
                data.setdefault(UNSET_KEY, {})[path] = sorted(unset)
    return data


def read_model(data: Any, cls: Any, *, is_json: bool = True) -> Any:
    """Validate a model. Without `is_json`, some parts of `data` are values already.

    Raises:
        Misfit: It quotes no values, because the error of a job is stored in the clear.
    """
    unset = {}
    if isinstance(data, dict) and UNSET_KEY in data:
        data = dict(data)
        unset = data.pop(UNSET_KEY)
    options = {"by_name": True} if reads_field_names(cls) else {}
    try:
        if is_json:
            model = cls.model_validate_json(_ENCODER.encode(data), **options)
        else:
            model = cls.model_validate(data, strict=False, **options)
    except ValueError as error:
        if not hasattr(error, "errors"):
            raise
        first = error.errors()[0]
        place = ".".join(map(str, [cls.__name__, *first["loc"]]))
        raise Misfit(f"{place}: {first['msg']}", MAKE_VALID) from None
    if len(unset) == 1 and "" in unset:
        model.model_fields_set.difference_update(unset[""])
    elif unset:
        for path, inner in _models_in(model, "", []):
            inner.model_fields_set.difference_update(unset.get(path, ()))
    return model


@cached_by_class
def _declared(cls: type) -> frozenset[str]:
    return frozenset(field_names(cls))


@cached_by_class
def _may_hold_model(cls: type) -> bool:
    return is_model(cls) or issubclass(cls, list | tuple | dict)


def _entries(value: Any) -> Iterable[tuple[Any, Any]]:
    if is_record(type(value)):
        return fields_of(value).items()
    return value.items() if isinstance(value, dict) else enumerate(value)


def _models_in(value: Any, path: str, found: list[tuple[str, Any]]) -> list[tuple[str, Any]]:
    """Add the models in a value to `found`, with their paths, and return it."""
    if is_model(type(value)):
        found.append((path, value))
    for key, item in _entries(value):
        if _may_hold_model(type(item)):
            _models_in(item, f"{path}/{key}", found)
    return found


def _unset_defaults(value: Any) -> dict[Any, Any]:
    """The unset fields that still have their constant default, at any depth, as `exclude` takes them."""
    found: dict[Any, Any] = {}
    for key, item in _entries(value):
        has_parts = _may_hold_model(type(item)) or is_record(type(item))
        if has_parts and (inner := _unset_defaults(item)):
            found[key] = inner
    if not is_model(type(value)):
        return found
    if value.__pydantic_root_model__:
        return dict(found.get("root", {}))
    for name, default in constant_defaults(type(value)).items():
        if name not in value.model_fields_set and getattr(value, name) == default:
            found[name] = True
    return found
