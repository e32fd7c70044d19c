"""Writes and reads pydantic's models through their own methods."""

import inspect
import json
from collections.abc import Iterator
from functools import lru_cache
from typing import Any, Final

from raftq.jobs.values.kinds import fields_of, is_model

UNSET_KEY: Final = "$unset"
"""Lists the fields that nobody has set. Without it, a task that applies `model_dump(exclude_unset=True)`
would overwrite data with defaults."""


def write_model(model: Any, *, is_exact: bool) -> Any:
    by_alias = not _reads_field_names(model.__class__)
    data = model.model_dump(mode="json", by_alias=by_alias, round_trip=True, warnings=False)
    if is_exact and isinstance(data, dict):
        for path, inner in _models_in(model, ""):
            if unset := type(inner).model_fields.keys() - inner.model_fields_set:
                data.setdefault(UNSET_KEY, {})[path] = sorted(unset)
    return data


def read_model(data: Any, cls: Any) -> Any:
    """Raises: ValueError, without the values, because the error of a job is stored in the clear."""
    unset = {}
    if isinstance(data, dict):
        data = dict(data)
        unset = data.pop(UNSET_KEY, {})
    options = {"by_name": True} if _reads_field_names(cls) else {}
    try:
        model = cls.model_validate_json(json.dumps(data), **options)
    except ValueError as error:
        if not hasattr(error, "errors"):
            raise
        first = error.errors()[0]
        place = ".".join(map(str, [cls.__name__, *first["loc"]]))
        raise ValueError(f"{place}: {first['msg']}") from None
    if unset:
        for path, inner in _models_in(model, ""):
            inner.model_fields_set.difference_update(unset.get(path, ()))
    return model


@lru_cache(1024)
def _reads_field_names(cls: Any) -> bool:
    """Names are safer than aliases, which can differ for reading and writing. They need pydantic 2.11."""
    return "by_name" in inspect.signature(cls.model_validate_json).parameters


def _models_in(value: Any, path: str) -> Iterator[tuple[str, Any]]:
    if is_model(type(value)):
        yield path, value
        value = fields_of(value)
    if isinstance(value, list | tuple):
        value = dict(enumerate(value))
    if isinstance(value, dict):
        for key, item in value.items():
            yield from _models_in(item, f"{path}/{key}")
