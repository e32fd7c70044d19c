"""Converts a call to the form in which a flow's message (its plan) stores it, and back.

A flow is a workflow that enqueues each of its calls exactly once. Calls that would break this are refused.
"""

from collections.abc import Mapping
from typing import Any, Final

from msgspec.structs import replace

from raftq.base.env import ambient
from raftq.base.text.commands import queue_command
from raftq.base.text.parsing import parse_duration
from raftq.errors import InvalidArgument
from raftq.jobs.calls.flows.plan import CALLS_MAX, PlannedCall
from raftq.jobs.calls.format import Call, InFlow, encode
from raftq.jobs.core.queues import OutgoingCall, check_delay
from raftq.jobs.definitions import KEEP_RESULT, TaskDefinition
from raftq.jobs.sizes import check_call_size

_LONGEST_FLOW: Final = InFlow(id="x" * 140, step=CALLS_MAX)
"""A stand-in for size checks, because a call gets the id of its flow only when it is sent."""


def check_task(task: TaskDefinition) -> None:
    """Refuse a task whose job could be another call's. Raises: InvalidArgument."""
    for option, value in ("unique", task.unique), ("dedup_id", task.options.dedup_id):
        if value is not None:
            raise InvalidArgument(
                f"{task.name} cannot be part of a flow, because with {option} its job could be an "
                "earlier one; call it from a task without that option"
            )


def check_queue(outgoing: OutgoingCall, queue: str, options: Mapping[str, Any]) -> None:
    """Refuse a call that a queue with these options could not store exactly once.

    Raises: InvalidArgument, MessageTooLarge.
    """
    wanted = parse_duration(options.get("dedup_window") or 0, "dedup_window")
    if not options.get("dedup_window_us") and not wanted:
        raise InvalidArgument(lacks_window(queue))
    check_delay(outgoing, queue, options)
    call = replace(_keeping_result(outgoing.call), flow=_LONGEST_FLOW)
    check_call_size(outgoing._replace(call=call, body=encode(call)), options)


def lacks_window(queue: str) -> str:
    return (
        f"the queue {queue!r} has no dedup_window, so a crash could enqueue a flow's call twice; "
        f"run `{queue_command('update', queue, '--dedup-window', '1d')}`"
    )


def planned(outgoing: OutgoingCall) -> PlannedCall:
    """Return a call as a plan stores it."""
    call = _keeping_result(outgoing.call)
    if outgoing.delay is not None:
        call = replace(call, run_after=None)
    return PlannedCall(
        queue=outgoing.queue_name,
        body=encode(replace(call, argument_names=None, other_parameters=None)).decode(),
        key=outgoing.key,
        checks_key=outgoing.checks_key,
        delay=outgoing.delay,
        expires=outgoing.expires,
        argument_names=call.argument_names,
        other_parameters=call.other_parameters,
    )


def _keeping_result(call: Call) -> Call:
    """Make a call store its result. A queue may forget an old job at its ack, and only the result remains."""
    return replace(call, options={**(call.options or {}), KEEP_RESULT: True})


def outgoing_of(
    planned_call: PlannedCall, call: Call, *, dedup_id: str | None, headers: dict[str, str] | None
) -> OutgoingCall:
    """Return a planned call, ready to be sent now."""
    if planned_call.delay is not None:
        call = replace(call, run_after=ambient.wall_seconds() + planned_call.delay)
    return OutgoingCall(
        queue_name=planned_call.queue,
        call=call,
        body=encode(call),
        key=planned_call.key,
        checks_key=planned_call.checks_key,
        may_get_own_key=True,
        dedup_id=dedup_id,
        delay=planned_call.delay,
        expires=planned_call.expires,
        headers=headers,
        acks="quorum",
        is_stored_work=True,
    )
