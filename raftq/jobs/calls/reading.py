"""Reads any message as a job, for tools that lack the application's code.

Nothing here raises for a message that is not a job. `raftq.jobs` and Django's tasks share one format. Of a
Celery message, only the task's name is read.
"""

import json
import re
from collections.abc import Iterable
from contextlib import suppress
from typing import Annotated, Any, Final

import msgspec

from raftq.base.endings import DELIVERY_LIMIT, REJECTED
from raftq.base.limits import MAX_DECODED_VALUES, MAX_SHOWN_NAME
from raftq.base.text.display import is_plain, shortened
from raftq.jobs.calls.decoding import abridged, decode_record, is_large
from raftq.jobs.calls.flow_queues import holds_flows
from raftq.jobs.calls.format import Call, MalformedTask, decode, level_of

ATTEMPTS_SPENT: Final = "attempts spent"

_FIRST_FIELD: Final = re.compile(rb'\s*\{\s*"task"\s*:\s*("(?:[^"\\]|\\.)*")')
_SEARCHED_BYTES: Final = 1_024
_STEP_LIMIT: Final = 2**31


class _CeleryHeaders(msgspec.Struct):
    task: str


class _CeleryHead(msgspec.Struct):
    """The first line of a message that the kombu transport has stored."""

    headers: _CeleryHeaders
    delivery_info: msgspec.Raw


class _PlannedCall(msgspec.Struct):
    body: str


class _Plan(msgspec.Struct):
    calls: Annotated[list[_PlannedCall], msgspec.Meta(min_length=1)]


class _FlowBody(msgspec.Struct):
    """What a flow's name needs of its message, which `flows.plan` defines."""

    plan: _Plan


_CELERY_HEAD: Final = msgspec.json.Decoder(_CeleryHead)


def call_in(body: bytes) -> Call | None:
    """Return the call that a worker would find in a decrypted body, if any, within the tools' bounds.

    Very many or very large arguments are abridged, a very long name is cut, and an impossible step of a flow is left
    out.
    """
    if b'"task"' not in body:
        return None
    try:
        call = decode(abridged(body, Call))
    except ValueError:
        return None
    if len(call.task) > MAX_SHOWN_NAME:
        call = msgspec.structs.replace(call, task=shortened(call.task, MAX_SHOWN_NAME))
    if call.flow is not None and not 0 <= call.flow["step"] < _STEP_LIMIT:
        call = msgspec.structs.replace(call, flow=None)
    return call


def level_in(body: bytes, levels: int) -> int:
    """Return which of a queue's `levels` priorities the call in a body has, or 0 if the body is no call."""
    call = call_in(body) if levels > 1 else None
    return 0 if call is None else level_of(call.priority, levels)


def flows_in(bodies: Iterable[bytes]) -> list[str]:
    """Return the ids of the flows that the calls among these bodies claim to belong to."""
    return [call.flow["id"] for call in map(call_in, bodies) if call and call.flow]


def begins_like_call(body: bytes) -> bool:
    """Return whether a body was probably meant as a call, so that a list should say if it cannot be read."""
    return _FIRST_FIELD.match(body, 0, _SEARCHED_BYTES) is not None


def with_all_arguments(call: Call, body: bytes) -> Call:
    """Undo the abridging of `call_in`, for a command that prints one call at a time."""
    if is_large(body):
        with suppress(MalformedTask):
            whole = decode(body)
            return msgspec.structs.replace(call, args=whole.args, kwargs=whole.kwargs)
    return call


def task_name(body: bytes) -> str | None:
    """Return the task that a decrypted body calls, if any. Its sender chose the text, so escape it for display."""
    if b'"task"' not in body:
        return None
    head, separator, _ = body.partition(b"\n")
    if separator and (name := _celery_task_name(head)) is not None:
        return name
    call = call_in(body)
    return None if call is None else call.task


def job_name(call: Call, queue: str, body: bytes) -> str:
    """Return what the dashboard calls a job. All flows have one task, so their plans must tell them apart."""
    if holds_flows(queue):
        with suppress(ValueError, RecursionError):
            calls = msgspec.json.decode(body, type=_FlowBody).plan.calls
            ends = [call_in(each.body.encode()) for each in (calls[0], calls[-1])]
            if tasks := dict.fromkeys(f"{each.task:.90}" for each in ends if each):
                return "flow " + " → ".join(tasks)
    return call.task


def listed_task(body: bytes) -> str | None:
    """Return a printable task name for a list of messages, or None.

    Any JSON object whose first field is "task" has one, such as a stored result.
    """
    name = task_name(body)
    if name is None and (found := _FIRST_FIELD.match(body, 0, _SEARCHED_BYTES)):
        with suppress(ValueError):
            name = json.loads(found[1])
    return name if name and is_plain(name) else None


def cause_of_death(call: Call | None, reason: str, failures: int) -> str:
    """Return a dead letter's reason in words.

    A queue does not know a task's own `delivery_limit`, so a worker enforces it by rejecting the message.
    """
    if call is None:
        return reason.replace("_", " ")
    limit = (call.options or {}).get("delivery_limit")
    is_at_limit = isinstance(limit, int) and 0 < limit <= failures
    if reason == DELIVERY_LIMIT or (reason == REJECTED and is_at_limit):
        return ATTEMPTS_SPENT
    return reason.replace("_", " ")


def _celery_task_name(head: bytes) -> str | None:
    with suppress(ValueError, RecursionError):
        return _CELERY_HEAD.decode(head).headers.task
    # Only the slower `json` reads NaN and lone surrogates.
    with suppress(ValueError, LookupError):
        fields = decode_record(head, dict[str, Any], max_values=MAX_DECODED_VALUES)
        if "delivery_info" in fields:
            return msgspec.convert(fields["headers"], _CeleryHeaders).task
    return None
