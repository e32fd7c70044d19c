"""Rebuilds a pydantic model among a task's arguments, although its class would reject the model's JSON.

pydantic does not validate a default that a factory computes, and a valid model can become invalid
while its job waits.
"""

import json
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from types import GenericAlias
from typing import Any

from raftq.jobs.values.hints import TypeHint
from raftq.jobs.values.model_classes import constant_defaults, declared_fields, json_key
from raftq.jobs.values.models import UNSET_KEY, InvalidModel, mark_unset, models_in

_Read = Callable[[Any, TypeHint], Any]
"""Reads JSON by the types in an annotation, without their constraints."""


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
