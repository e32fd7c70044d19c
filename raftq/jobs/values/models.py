"""Converts the pydantic models among a task's arguments and results to JSON and back, by their own methods.

It also preserves which fields were never set, which JSON alone would lose.
"""

import inspect
from collections.abc import Callable, Iterable
from datetime import datetime
from functools import partial
from typing import Any, Final

from raftq.jobs.values.kinds import (
    JSON_SCALARS,
    WRITTEN_AS_TEXT,
    cached_by_class,
    field_names,
    fields_of,
    is_model,
    is_record,
)
from raftq.jobs.values.model_classes import constant_defaults, reads_field_names
from raftq.jobs.values.refusals import CONVERT, MAKE_VALID, Misfit

UNSET_KEY: Final = "$unset"
"""Lists the fields that nobody has set. Without it, a task that applies `model_dump(exclude_unset=True)`
would overwrite data with defaults."""

_WITHOUT_PARTS: Final = JSON_SCALARS | {datetime, *WRITTEN_AS_TEXT}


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
