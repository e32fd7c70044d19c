"""Compatibility: two functions of earlier releases that read a message as a task call.

They stay for programs that import them. raftq itself uses `raftq.jobs.calls.reading`.
"""

import json
import re
from contextlib import suppress
from typing import Final

from raftq.base.endings import REJECTED

_FIRST_FIELD: Final = re.compile(rb'\s*\{\s*"task"\s*:\s*("(?:[^"\\]|\\.)*")')
_SEARCHED_BYTES: Final = 1_024


def task_name(body: bytes) -> str | None:
    """Return the field "task", if a JSON object begins with it, as the call of a task does."""
    if found := _FIRST_FIELD.match(body, 0, _SEARCHED_BYTES):
        with suppress(ValueError):
            name: str = json.loads(found[1])
            return name if name and name.isprintable() else None
    return None


def reached_task_limit(body: bytes, reason: str, delivery_count: int) -> bool:
    """Whether a dead letter is a rejected call that was delivered as often as its task's `delivery_limit`.

    The queue does not know that limit, so a worker enforces it by rejecting the message.
    """
    if reason != REJECTED or task_name(body) is None:
        return False
    with suppress(ValueError, LookupError, TypeError, RecursionError):
        limit = json.loads(body)["options"]["delivery_limit"]
        return bool(0 < limit <= delivery_count)
    return False
