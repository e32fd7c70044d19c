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
from raftq.base.text.display import escape
from raftq.base.worker_errors import UNKNOWN_TASK
from raftq.client.internal.message_copies import BaseMessage, NackOptions
from raftq.jobs.calls.format import EXPIRES, Call, MalformedTask, decode, is_tick
from raftq.jobs.core.task_options import TaskOptions
from raftq.worker.jobs import JobOptions, Postponed
from raftq.worker.worker_log import log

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
    job = JobOptions(
        name=call.task,
        time_limit=options.max_handling_time,
        backoff=options.backoff,
        caps_queue_backoff=caps_queue_backoff,
        expires=expires if isinstance(expires, float) else None,
        due_at=call.run_after,
    )
    return job.limited_to(options.delivery_limit, message)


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
