"""Settles a Celery task's message where Celery's own ack would come too late or too early, or would lose work.

Only tasks that raftq has delivered are affected.
"""

from collections.abc import Callable
from functools import cache, partial, wraps
from typing import Any

from celery import signals
from celery.exceptions import Reject
from celery.worker import state
from celery.worker.request import Request

from raftq.base.redaction import printable
from raftq.contrib.kombu import celery_worker
from raftq.contrib.kombu.broker import Unavailable
from raftq.contrib.kombu.channel import Channel
from raftq.contrib.kombu.logger import log


def install() -> None:
    signals.task_received.connect(_time_early_ack, weak=False)
    Request.on_failure = _requeuing(Request.on_failure)


def _time_early_ack(sender: Any, request: Any, **_: Any) -> None:
    message = request.message
    if request.task.acks_late or not isinstance(message.channel, Channel):
        return
    if message.channel.is_limited(message.delivery_tag):
        _hold_early_ack(request)
    else:
        _commit_early_ack(sender.pool, request)


def _hold_early_ack(request: Any) -> None:
    """Acknowledge a task only when it has ended. Otherwise it would not count against its queue's limit while it runs.

    Celery takes the task for acknowledged from its start, so it treats failures as it does with any early ack.
    """
    on_accepted = request.on_accepted
    ack_once = cache(partial(request.on_ack, log, request.connection_errors))

    def accept(*arguments: Any, **options: Any) -> Any:
        request.acknowledged = True
        return on_accepted(*arguments, **options)

    def end(step: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        try:
            return step(*arguments, **options)
        finally:
            if request not in state.active_requests:  # After a soft time limit, it still runs.
                ack_once()

    request.on_accepted = accept
    for name in ("on_success", "on_failure", "on_timeout"):
        setattr(request, name, partial(end, getattr(request, name)))


def _commit_early_ack(pool: Any, request: Any) -> None:
    """Have the early ack of a redelivered task committed before the task starts.

    Celery acks while the task already runs, so one that kills its worker would start again with each worker.
    A first delivery does not wait for the commit, unless that blocks only its own greenlet.
    """
    message = request.message
    if not (message.delivery_info["redelivered"] or pool.is_green):
        return
    # A pool of processes gets a task when one is free, and reports that it has accepted it only after the start.
    step = "execute_using_pool" if pool.uses_semaphore else "on_accepted"

    def commit_first(*arguments: Any, **options: Any) -> Any:
        delattr(request, step)
        message.channel.ack_and_wait(message.delivery_tag)
        return getattr(request, step)(*arguments, **options)

    setattr(request, step, commit_first)


def _requeuing(on_failure: Callable[..., Any]) -> Callable[..., Any]:
    """Have a task with late acks run again if it has failed because it could not publish to the worker's cluster.

    Otherwise its retry, its result or the rest of its chain would be lost. With RabbitMQ the outage also loses the
    task's ack. Here the ack would arrive afterwards.
    """

    @wraps(on_failure)
    def requeue_after_outage(request: Any, failure: Any, *arguments: Any, **options: Any) -> Any:
        message, error = request.message, getattr(failure.exception, "exc", failure.exception)
        if isinstance(error, Reject):  # `retry` reports a failed publish so.
            error = error.reason
        is_outage = (
            isinstance(error, Unavailable) and celery_worker.current and error.cluster == celery_worker.current.cluster
        )
        if is_outage and request.task.acks_late and isinstance(message.channel, Channel):
            log.warning("task %s could not publish during an outage, and is requeued", printable(request.id))
            message.channel.requeue_later(message.delivery_tag)
            failure.exception = Reject(error, requeue=True)
        return on_failure(request, failure, *arguments, **options)

    return requeue_after_outage
