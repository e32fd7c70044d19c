"""Decides whether a worker runs a call, leaves it to a newer worker, or gives it its last attempt.

The handlers of `raftq.jobs` and of the Django backend both call these functions for each delivery.
"""

import inspect
from collections.abc import Callable
from functools import lru_cache
from typing import Final

from raftq import BlockingMessage
from raftq.base.env import ambient
from raftq.base.limits import SECOND
from raftq.client.internal.messages import BaseMessage, NackOptions
from raftq.jobs.calls.format import Call, MalformedTask, decode, is_tick
from raftq.jobs.core.task_options import TaskOptions
from raftq.worker.error_texts import UNKNOWN_TASK
from raftq.worker.jobs import JobOptions, Postponed, is_last_attempt
from raftq.worker.logs import escape, log

EXPIRES: Final = "expires"
"""The key of a call's `options` that has its time to live, in seconds."""

_UNKNOWN_DELAY_MAX: Final = 30.0


def call_or_reject(message: BlockingMessage) -> Call:
    """Decode the message's call. If it is malformed, dead-letter the message and raise `MalformedTask`."""
    try:
        return decode(message.body)
    except MalformedTask as error:
        message.nack(reject=True, reason=f"MalformedTask: {error}")
        raise


def job_options(
    message: BaseMessage, options_of: Callable[[Call], TaskOptions], *, caps_queue_backoff: bool = False
) -> JobOptions:
    try:
        call = decode(message.body)
    except MalformedTask:
        return JobOptions(caps_queue_backoff=caps_queue_backoff)
    options = options_of(call)
    expires = (call.options or {}).get(EXPIRES)
    return JobOptions(
        name=call.task,
        time_limit=options.max_handling_time,
        backoff=options.backoff,
        delivery_limit=options.delivery_limit,
        is_last_attempt=is_last_attempt(message, options.delivery_limit),
        caps_queue_backoff=caps_queue_backoff,
        is_lost=_has_no_attempt_left(message, options.delivery_limit),
        expires=expires if isinstance(expires, float) else None,
        due_at=call.run_after,
    )


def _has_no_attempt_left(message: BaseMessage, delivery_limit: int | None) -> bool:
    """Return whether the job's last allowed attempt ended with the death of its worker.

    A worker that dies cannot dead-letter its job, so the next one does. After such a death the node marks the
    message as a suspected poison message. Nodes do not count the first death as a failure, so such a message has
    an uncounted delivery. Without one, the nodes are too old to tell failures from deliveries.
    """
    has_uncounted_delivery = message.failures < message.delivery_count - 1
    is_suspect = message.source.suspicion > 0
    has_reached_limit = 0 < (delivery_limit or 0) <= message.failures
    return has_uncounted_delivery and is_suspect and has_reached_limit


def wait_for_newer_worker(call: Call, message: BlockingMessage, problem: str, timeout: float) -> None:
    """Raise `Postponed`, which requeues the call, unless it has waited long enough and must fail."""
    delay = unknown_task_delay(call, message, timeout)
    if delay is not None:
        _warn_of_unknown(problem, ambient.monotonic_seconds() // 60)
        reason = f"{UNKNOWN_TASK}{problem}"
        raise Postponed(requeue=NackOptions(delay=delay, reason=reason, count=False, reject=False))


def unknown_task_delay(call: Call, message: BaseMessage, timeout: float) -> float | None:
    """Return the delay before another worker tries a call that this worker cannot run; None after `timeout`."""
    sent = message.timestamp
    if is_tick(message):  # A scheduled run can be sent long after its nominal time.
        sent = message.source.log_time_us(message.offset) / SECOND
    age = ambient.wall_seconds() - max(sent, call.run_after or 0)
    if not timeout or age >= timeout:
        return None
    # Not by the age: a call that has waited in a backlog should find a newer worker soon.
    delay = min(message.delivery_count / 2, _UNKNOWN_DELAY_MAX)
    return delay * ambient.uniform(0.5, 1)


@lru_cache(256)
def _warn_of_unknown(problem: str, _minute: float) -> None:
    log.warning("a task waits for another worker. UnknownTask: %s", escape(problem))


def refuse_generator(value: object) -> None:
    """Raise `TypeError` if a task returned a generator: its code has not run, so the job has not succeeded."""
    if inspect.isgenerator(value) or inspect.isasyncgen(value):
        raise TypeError("a task cannot be a generator or return one: nothing would iterate over it")
