"""The options of one task, from `@task(...)` or from `OPTIONS["tasks"]`."""

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from inspect import Parameter, Signature, signature
from string import Formatter
from typing import Any, Final, Self

from raftq.client.options import check_names, duration_us, shown, text_bytes
from raftq.client.ports import SECOND_US
from raftq.contrib.django.api import base
from raftq.errors import InvalidArgument
from raftq.limits import MAX_DELIVERY_LIMIT
from raftq.queue_options import OPTIONS

_TEMPLATES: Final = ("key", "dedup_id")
WORKER_OPTIONS: Final = ("delivery_limit", "backoff", "max_handling_time")


@dataclass(frozen=True, kw_only=True)
class TaskOptions:
    """None leaves an option to the worker and the queue. `read` converts durations to seconds."""

    key: Any = None
    dedup_id: Any = None
    delivery_limit: int | None = None
    backoff: float | None = None
    max_handling_time: float | None = None
    soft_time_limit: float | None = None

    @classmethod
    def read(cls, given: Mapping[str, Any]) -> Self:
        """Raises: InvalidArgument."""
        check_names(given, TaskOptions)
        values = {name: value for name, value in given.items() if value is not None}
        for name, value in values.items():
            if name in _TEMPLATES:
                _fields(value, name)
            elif name != "delivery_limit":
                bounded_like = "max_handling_time" if name == "soft_time_limit" else name
                high_us = OPTIONS[bounded_like].values.high
                values[name] = duration_us(value, name, high_us=high_us) / SECOND_US
            elif type(value) is not int or not 1 <= value <= MAX_DELIVERY_LIMIT:
                raise InvalidArgument(f"{name} is 1 to {MAX_DELIVERY_LIMIT}, not {shown(value)}")
        if values.get("max_handling_time") == 0:
            raise InvalidArgument("max_handling_time is above 0 seconds, or None for the worker's")
        if values.get("soft_time_limit") == 0:
            raise InvalidArgument("soft_time_limit is above 0 seconds, or None for no limit")
        if values.get("soft_time_limit", 0) >= values.get("max_handling_time", math.inf):
            raise InvalidArgument(
                "soft_time_limit is below max_handling_time, so that the task has time to clean up"
            )
        return cls(**values)

    def for_worker(self) -> dict[str, Any]:
        return {
            name: value for name in WORKER_OPTIONS if (value := getattr(self, name)) is not None
        }


@dataclass(frozen=True, kw_only=True)
class RaftqTask(TaskOptions, base.Task):
    """Django passes the arguments of `@task` that it does not know to this class."""

    def __new__(cls, **given: Any) -> Self:
        """Unlike that of `__init__`, its TypeError lists the valid names."""
        if unknown := given.keys() - cls.__dataclass_fields__:
            known = ", ".join(each.name for each in fields(TaskOptions))
            raise TypeError(f"@task has no option {min(unknown)!r}; raftq adds {known}")
        return object.__new__(cls)


def declared_options(task: Any) -> dict[str, Any]:
    """A task that was declared for another backend has none."""
    names = fields(TaskOptions) if isinstance(task, RaftqTask) else ()
    return {each.name: getattr(task, each.name) for each in names}


def check_templates(options: TaskOptions, task: Any) -> None:
    """Raises: InvalidArgument if a template names an argument that the task does not take."""
    for name in _TEMPLATES:
        for field in _fields(getattr(options, name), name):
            known = _signature(task).parameters
            takes_any = any(each.kind is Parameter.VAR_KEYWORD for each in known.values())
            if field.isidentifier() and field not in known and not takes_any:
                raise InvalidArgument(f"{name} names {field!r}, which is no argument of the task")


def render(
    template: Any, name: str, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> bytes | None:
    """The key or the dedup id of one call. Raises: InvalidArgument."""
    value = template
    try:
        if callable(template):
            value = template(*args, **kwargs)
        elif _fields(template, name):
            bound = _signature(task).bind_partial(*args, **kwargs)
            bound.apply_defaults()
            value = template.format(*bound.args, **{**bound.arguments, **kwargs})
        elif isinstance(template, str):
            value = template.format()
    except (LookupError, AttributeError, TypeError, ValueError) as error:
        raise InvalidArgument(f"{name} does not fit the arguments: {error!r}") from error
    if value is None or isinstance(value, bytes):
        return value or None
    return text_bytes(str(value) if isinstance(value, int) else value, name) or None


def _signature(task: Any) -> Signature:
    return Signature(list(signature(task.func).parameters.values())[int(task.takes_context) :])


def _fields(template: object, name: str) -> list[str]:
    """The arguments that a template names. Raises: InvalidArgument."""
    if template is None or callable(template) or (template and isinstance(template, bytes)):
        return []
    if not template or not isinstance(template, str):
        raise InvalidArgument(
            f'{name} is text such as "order-{{order_id}}", or a function, not {shown(template)}'
        )
    try:
        found = [field for _, field, _, _ in Formatter().parse(template) if field is not None]
    except ValueError as error:
        raise InvalidArgument(f"{name} {shown(template)} is not valid: {error}") from None
    return [re.split(r"[.\[]", field)[0] for field in found]
