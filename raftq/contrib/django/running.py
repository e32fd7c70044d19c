"""Runs the task of a message.

The handler is a plain function for async tasks too. Django gives each of those an event loop, and
runs its database calls on the handler's thread, whose connections the middleware looks after.
"""

import hashlib
import inspect
import logging
import os
import socket
import traceback
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any

import django
from asgiref.sync import async_to_sync, sync_to_async
from django import db
from django.apps import apps
from django.utils import timezone

from raftq.client.blocking.message import BlockingMessage
from raftq.contrib.django.api import base, normalize_json, signals, task_backends
from raftq.contrib.django.declared import find_task, import_tasks
from raftq.contrib.django.messages import Call, MalformedTask, decode, from_seconds
from raftq.worker.flags import parse_function
from raftq.worker.hooks import check_hook


class TaskHandler:
    """The handler of one backend's worker. Creating it prepares the process to run tasks.

    That includes unpickling it in a handler process, which so sets up Django before it imports hooks.
    `overrides` are the options from the command line, and also apply to what tasks enqueue.
    """

    def __init__(self, alias: str, overrides: dict[str, Any]) -> None:
        self._alias, self._overrides = alias, overrides
        if not apps.ready:
            django.setup()
        if overrides:
            params = task_backends.settings[alias]
            params["OPTIONS"] = {**params.get("OPTIONS", {}), **overrides}
            task_backends[alias] = task_backends.create_connection(alias)
        self.backend = task_backends[alias]
        self._worker_id = f"{socket.gethostname()[:50]}-{os.getpid()}"
        _log_to_stderr()
        import_tasks(self.backend.settings.imports)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._alias, self._overrides)

    def __call__(self, message: BlockingMessage) -> None:
        try:
            call = decode(message.body)
        except MalformedTask as error:
            message.nack(reject=True, reason=f"MalformedTask: {error}")
            raise
        result, sender = self._running(call, message), type(self.backend)
        context = [base.TaskContext(task_result=result)] if result.task.takes_context else []
        # A receiver's error is logged. It must not run a task again that has succeeded.
        signals.task_started.send_robust(sender, task_result=result)
        process = os.getpid()
        try:
            value = _completed(result.task.call(*context, *result.args, **result.kwargs))
        except BaseException as error:
            if os.getpid() != process:  # The task's own fork is exiting.
                raise
            path = f"{type(error).__module__}.{type(error).__qualname__}"
            trace = "".join(traceback.format_exception(error))
            result.errors.append(base.TaskError(exception_class_path=path, traceback=trace))
            _finish(result, base.TaskResultStatus.FAILED, None)
            signals.task_finished.send_robust(sender, task_result=result)
            raise
        if os.getpid() != process:
            return
        with suppress(TypeError, ValueError, RecursionError):  # It is not stored.
            value = normalize_json(value)
        _finish(result, base.TaskResultStatus.SUCCESSFUL, value)
        signals.task_finished.send_robust(sender, task_result=result)

    def _running(self, call: Call, message: BlockingMessage) -> Any:
        """The task's result as it starts. Raises: UnknownTask."""
        task = find_task(call.task)
        # The timestamp of a schedule's message is the time that it stands for.
        due = message.timestamp if "raftq-schedule" in message.headers else call.run_after
        variant = {
            "backend": self._alias,
            "queue_name": message.queue.removeprefix(self.backend.settings.queue_prefix),
            "priority": call.priority,
            "run_after": None if due is None else from_seconds(due),
        }
        if any(getattr(task, name) != value for name, value in variant.items()):
            task = replace(task, **variant)
        now = timezone.now()
        return base.TaskResult(
            task=task,
            id=call.id or _derived_id(message),
            status=base.TaskResultStatus.RUNNING,
            enqueued_at=from_seconds(message.timestamp),
            started_at=now,
            last_attempted_at=now,
            finished_at=None,
            args=call.args,
            kwargs=call.kwargs,
            backend=self._alias,
            errors=[],
            # Django counts attempts by this list. The earlier workers are not known.
            worker_ids=[*["unknown"] * (message.delivery_count - 1), self._worker_id],
        )


def _completed(value: object) -> object:
    """A call can return before the task's code has run, and that must not count as a success."""
    if inspect.isawaitable(value):  # A plain decorator around an async function.
        value = async_to_sync(_awaited)(value)
    if inspect.isgenerator(value) or inspect.isasyncgen(value):
        raise TypeError("a task cannot be a generator or return one: nothing would iterate over it")
    return value


async def _awaited(value: Awaitable[object]) -> object:
    return await value


def _derived_id(message: BlockingMessage) -> str:
    """A schedule's messages share one body. This id is the same for each attempt."""
    place = message.queue, message.partition, message.offset, message.timestamp
    return hashlib.sha256(repr(place).encode()).hexdigest()[:32]


def _finish(result: Any, status: Any, value: object) -> None:
    """A result is frozen for its users. Django's own backends update it in the same way."""
    changes = {"status": status, "finished_at": timezone.now(), "_return_value": value}
    for name, changed in changes.items():
        object.__setattr__(result, name, changed)


@contextmanager
def database_connections(_message: object) -> Iterator[None]:
    """Treat a job as Django treats a request, and test a kept connection before its first query.

    The test does not depend on `CONN_HEALTH_CHECKS`. Without it, each connection that the server
    has dropped would cost a task one of its deliveries.
    """
    _renew_connections()
    try:
        yield
    finally:
        db.close_old_connections()


def _renew_connections() -> None:
    db.reset_queries()
    db.close_old_connections()
    for connection in db.connections.all(initialized_only=True):
        connection.health_check_enabled = True


class DatabaseHook:
    """`on_start` or `on_stop`, whose database connections are treated like those of a job."""

    def __init__(self, name: str, flag: str) -> None:
        self._arguments = name, flag
        self._hook = parse_function(flag, is_needed_here=True)
        check_hook(self._hook, name)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), self._arguments

    def __call__(self) -> object:
        with database_connections(None):
            result = self._hook()
        return self._finish(result) if inspect.isawaitable(result) else result

    async def _finish(self, result: Awaitable[object]) -> None:
        await sync_to_async(_renew_connections)()
        try:
            await result
        finally:
            await sync_to_async(db.close_old_connections)()


def _log_to_stderr() -> None:
    """Django's default `LOGGING` would hide what the worker says."""
    logger = logging.getLogger("raftq")
    if not logging.getLogger("raftq.worker").hasHandlers():
        output = logging.StreamHandler()
        output.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(name)s: %(message)s"))
        logger.addHandler(output)
        logger.setLevel(logger.level or logging.INFO)
