"""Parses the flags that `raftq worker` and `manage.py raftq_worker` share."""

import json
import os
import re
import shlex
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Final

from raftq.base.text.parsing import parse_duration_with_unit
from raftq.errors import InvalidArgument
from raftq.worker.loading import NamedHandler
from raftq.worker.schedule import Schedule


def _interval(text: str) -> str:
    """Check that the text of `every` has a unit, and return it. Raises: ValueError."""
    try:
        parse_duration_with_unit(text, "every")
    except InvalidArgument as error:
        raise ValueError(str(error)) from None
    return text


_SCHEDULE_FIELDS: Final[dict[str, Callable[[str], object]]] = {
    **dict.fromkeys(("name", "queue", "cron", "timezone", "catch_up"), str),
    "every": _interval,
    "body": os.fsencode,
    "key": os.fsencode,
    "priority": int,
}

_SPACE: Final = " \t\r\n"
_WORD: Final = re.compile(r"""(?:\\.|'[^']*'|"(?:\\.|[^"\\])*"|[^ \t\r\n])+""", re.DOTALL)
_BEFORE_JSON: Final = re.compile(r"(?:body|key)=(?=[{\[])")
_STRING_IN_BRACKETS: Final = re.compile(r"""[{\[(](?:.*[,:=])?\s*(["']).*\1""", re.DOTALL)


class BadFlag(ValueError):
    """A usage error, unlike the `InvalidArgument` for a well-formed value that cannot be used."""


def parse_function(text: str, *, is_needed_here: bool) -> Callable[..., Any]:
    module, _, function = (part.strip() for part in text.rpartition(":"))
    if not module or not function:
        raise BadFlag(f"expected MODULE:FUNCTION, such as tasks:resize, not {text!r}")
    named = NamedHandler(module, function)
    # An integration also reports what only the worker's own process sees, such as a handler's crash.
    is_integration = module.startswith("raftq.contrib.")
    return named.load() if is_needed_here or is_integration else named


def parse_schedules(text: str) -> list[Any]:
    if "=" not in text:
        found: object = parse_function(text, is_needed_here=True)
        return list(found) if isinstance(found, (list, tuple)) else [found]
    try:
        fields = _schedule_fields(text)
    except ValueError as error:
        raise BadFlag(f"""--schedule: {error}; write it like 'name=report queue=jobs cron="0 6 * * 1-5"'""") from None
    return [Schedule(**fields)]


def _schedule_fields(text: str) -> dict[str, Any]:
    """Parse the `name=value` words of `--schedule` into arguments of `Schedule`. Raises: ValueError."""
    fields = {}
    for word in _words(text):
        name, equals, value = word.partition("=")
        name = name.replace("-", "_")
        if not equals or name not in _SCHEDULE_FIELDS:
            raise ValueError(f"{word!r} does not set one of {', '.join(_SCHEDULE_FIELDS)}")
        fields[name] = _SCHEDULE_FIELDS[name](value)
    if not {"name", "queue"} <= fields.keys():
        raise ValueError("a schedule needs a name and a queue")
    return fields


def _words(text: str) -> Iterator[str]:
    """Split as a shell does, but keep a JSON object or array as written. Raises: ValueError."""
    end = 0
    while found := _WORD.search(text, end):
        if end := _json_end(text, found.start()):
            yield text[found.start() : end]
            continue
        [word], end = shlex.split(found[0]), found.end()
        if _STRING_IN_BRACKETS.search(found[0]) and not {"'", '"'} & set(word):
            raise ValueError(
                f"{found[0]} would lose its quotes: give valid JSON without quotes around it, "
                "or put a backslash before each quote"
            )
        yield word


def _json_end(text: str, start: int) -> int:
    """Where the field at `start` ends if its value is a JSON object or array, and otherwise 0."""
    if name := _BEFORE_JSON.match(text, start):
        with suppress(ValueError, RecursionError):
            _, end = json.JSONDecoder().raw_decode(text, name.end())
            if end == len(text) or text[end] in _SPACE:
                return end
    return 0
