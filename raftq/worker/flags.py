"""Parses the flags that `raftq worker` and `manage.py raftq_worker` share."""

import os
import shlex
from collections.abc import Callable
from typing import Any, Final

from raftq.worker.loading import NamedHandler
from raftq.worker.schedule import Schedule

_SCHEDULE_FIELDS: Final[dict[str, Callable[[str], object]]] = {
    **dict.fromkeys(("name", "queue", "cron", "every", "timezone", "catch_up"), str),
    "body": os.fsencode,
    "key": os.fsencode,
    "priority": int,
}


class BadFlag(ValueError):
    """A usage error, unlike the `InvalidArgument` for a well-formed value that cannot be used."""


def parse_function(text: str, *, is_needed_here: bool) -> Callable[..., Any]:
    module, _, function = (part.strip() for part in text.rpartition(":"))
    if not module or not function:
        raise BadFlag(f"expected MODULE:FUNCTION, such as tasks:resize, not {text!r}")
    named = NamedHandler(module, function)
    return named.load() if is_needed_here else named


def parse_schedules(text: str) -> list[Any]:
    if "=" not in text:
        found: object = parse_function(text, is_needed_here=True)
        return list(found) if isinstance(found, list | tuple) else [found]
    try:
        fields = _schedule_fields(text)
    except ValueError as error:
        raise BadFlag(
            f"""--schedule: {error}; write it like 'name=report queue=jobs cron="0 6 * * 1-5"'"""
        ) from None
    return [Schedule(**fields)]


def _schedule_fields(text: str) -> dict[str, Any]:
    """Raises: ValueError."""
    fields = {}
    for word in shlex.split(text):
        name, equals, value = word.partition("=")
        name = name.replace("-", "_")
        if not equals or name not in _SCHEDULE_FIELDS:
            raise ValueError(f"{word!r} does not set one of {', '.join(_SCHEDULE_FIELDS)}")
        fields[name] = _SCHEDULE_FIELDS[name](value)
    if not {"name", "queue"} <= fields.keys():
        raise ValueError("a schedule needs a name and a queue")
    return fields
