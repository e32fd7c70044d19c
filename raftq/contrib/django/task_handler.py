"""The message handler of Django's `raftq_worker`: runs each message's task, and reports how it has ended.

The handler is a plain function for async tasks too. Django runs each of those on an event loop, and
its database calls on the handler's thread, whose connections `around_job` looks after.

Async tasks share the event loop of an async `on_start`, because what it has opened works only there. Without such a
hook each task has a loop of its own, so that one that blocks delays no other.

A `TaskAttempt` builds the `TaskResult` of one attempt, sends its signals, and stores it. Failures are visible in the
log whatever `LOGGING` leaves out.
"""

import asyncio
import inspect
import logging
import os
import socket
from collections.abc import Awaitable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, fields, replace
from functools import partial, wraps
from types import SimpleNamespace
from typing import Any, Final

import django
from asgiref.sync import SyncToAsync, async_to_sync, iscoroutinefunction, sync_to_async
from django import db
from django.apps import apps
from django.utils import timezone
from django.utils.log import AdminEmailHandler

from raftq import BlockingMessage, QueueClient
from raftq.base.env.threads import run_on_thread
from raftq.client.internal.client_thread import Settlement
from raftq.client.internal.control_requests import BaseClient
from raftq.client.internal.message_copies import BaseMessage
from raftq.contrib.django.api import base, normalize_json, signals, task_backends
from raftq.contrib.django.backend import RaftqBackend
from raftq.contrib.django.backend_queues import outbox_problem
from raftq.contrib.django.declared import JOB_WRAPPER_MARK, UnknownTask, find_task, import_tasks
from raftq.contrib.django.fates import TaskEnded, position_of
from raftq.contrib.django.outbox.relay import OutboxRelay
from raftq.contrib.django.task_records import encode_record, from_seconds, names_of, record_of, task_error
from raftq.errors import InvalidArgument
from raftq.federation.internal.worker_client import WorkerClient
from raftq.jobs.calls.format import Call, MalformedTask, call_id, decode, is_tick
from raftq.jobs.core.attempts import (
    call_or_reject,
    job_options,
    refuse_generator,
    unknown_task_delay,
    wait_for_newer_worker,
)
from raftq.jobs.core.call_verdicts import judge_call, misfit_behind
from raftq.jobs.core.job_monitor import ApplicationMonitor, FederatedMonitor
from raftq.jobs.core.note_writers import NoteWriters
from raftq.jobs.core.result_log import ResultLog
from raftq.jobs.core.startup import prepare_queues, prepare_results
from raftq.jobs.core.task_queues import TaskQueues
from raftq.jobs.core.time_limits import call_with_soft_limit, unenforced_limit
from raftq.jobs.core.workload import Workload
from raftq.worker.control import JobControl
from raftq.worker.flags import parse_function
from raftq.worker.hooks import check_hook
from raftq.worker.jobs import (
    JobEnding,
    JobOptions,
    JobReport,
    Postponed,
    SupervisedHandler,
    WorkerFacts,
    is_last_attempt,
)
from raftq.worker.worker_log import enable_loggers, log, stderr_handler

_shared: list[asyncio.Task[Any]] = []
"""The asyncio task that runs the hooks. It ends after `on_stop`."""

_BACKPORT: Final = "django_tasks"

_REPORT_SECONDS: Final = 10.0


class TaskAttempt:
    """One run of a task, from `task_started` to `task_finished`.

    The error of a signal receiver is only logged, because it must not repeat a task that has succeeded.

    Raises: UnknownTask, or whatever importing the task's module raises.
    """

    def __init__(
        self,
        backend: RaftqBackend,
        call: Call,
        message: BaseMessage,
        job_report: JobReport,
        worker_id: str,
    ) -> None:
        self._backend, self._call, self._message = backend, call, message
        self._job_report = job_report  # Tells the worker more about the attempt.
        self._has_ended = False
        self.settlement = Settlement(message)  # Whether middleware has acked or rejected it.
        self.return_value: object = None
        """What the task has returned. It counts only once the middleware has ended too."""
        try:
            task = _variant(find_task(call.task), self._attributes())
        except Exception as error:
            delay = unknown_task_delay(call, message, backend.settings.unknown_task_timeout)
            waits_for_newer_worker = isinstance(error, UnknownTask) and delay is not None
            if backend.settings.results and not waits_for_newer_worker:
                # The site may have the task that this worker cannot load.
                task = SimpleNamespace(module_path=call.task, **self._attributes())
                self.result = replace(
                    self._running(task, worker_id),
                    status=base.TaskResultStatus.FAILED,
                    errors=[task_error(error)],
                    finished_at=timezone.now(),
                )
                self._store()
            raise
        self.result = self._running(task, worker_id)

    def _running(self, task: Any, worker_id: str) -> Any:
        call, message, now = self._call, self._message, timezone.now()
        return base.TaskResult(
            task=task,
            id=call_id(call, message),
            status=base.TaskResultStatus.RUNNING,
            enqueued_at=from_seconds(message.timestamp),
            started_at=now,
            last_attempted_at=now,
            finished_at=None,
            args=call.args,
            kwargs=call.kwargs,
            backend=self._backend.alias,
            errors=[],
            # Django counts attempts by this list. The earlier workers are not known.
            worker_ids=[*["unknown"] * message.failures, worker_id],
        )

    def _attributes(self) -> dict[str, Any]:
        call, message = self._call, self._message
        # A tick, the message that a recurring schedule sends, has its scheduled time as its timestamp.
        due = message.timestamp if is_tick(message) else call.run_after
        return {
            "backend": self._backend.alias,
            "queue_name": self._backend.settings.queue_name(message.queue),
            "priority": call.priority,
            "run_after": None if due is None else from_seconds(due),
        }

    def start(self) -> None:
        self._report(signals.task_started)

    def succeed(self) -> None:
        value = self.return_value
        with suppress(TypeError, ValueError, RecursionError):
            value = normalize_json(value)
        self._end(status=base.TaskResultStatus.SUCCESSFUL, _return_value=value)

    def fail(self, error: BaseException) -> None:
        self._end(status=base.TaskResultStatus.FAILED, errors=[task_error(error)])

    def lose(self, error: Exception, job_report: JobReport) -> None:
        """Fail the attempt from another thread, as after its time limit. `job_report` replaces the task's own."""
        self._job_report = job_report
        self.fail(error)

    def postpone(self) -> None:
        """End the attempt without a failure, because the task must wait for a newer worker."""
        self._end(status=base.TaskResultStatus.READY, finished_at=None)

    def _end(self, **changes: object) -> None:
        """Update the result and send `task_finished`, once: a thread that has run out of time ends it again."""
        had_ended, self._has_ended = self._has_ended, True
        if not had_ended:
            # A result is frozen for its users. Django's own backends update it in the same way.
            for name, value in {"finished_at": timezone.now(), **changes}.items():
                object.__setattr__(self.result, name, value)
            self._report(signals.task_finished)

    def _report(self, signal: Any) -> None:
        if self._backend.settings.results:
            self._store()
        signal.send_robust(type(self._backend), task_result=self.result)

    def _store(self) -> None:
        backend, message = self._backend, self._message
        options, record = backend.settings.of_call(self._call), record_of(self.result, self._call)
        record.delivery_count = message.delivery_count
        record.is_acked_early = self.settlement.is_acked
        if not backend.settings.federation:
            record.position = position_of(message)
        is_settled = self.settlement.is_acked or self.settlement.is_rejected
        may_be_retried = not is_settled and not self._job_report.control.is_aborted
        if record.status == base.TaskResultStatus.FAILED and may_be_retried:
            limits = options.delivery_limit, backend.cluster.delivery_limit(record.queue_name)
            if not any(is_last_attempt(message, limit) for limit in limits):
                record.status, record.finished_at = str(base.TaskResultStatus.READY), None
        if record.status == base.TaskResultStatus.RUNNING:
            assert backend.results.records is not None
            backend.results.records.add_started(record, names_of(self._call, message))
        else:
            self._job_report.details = encode_record(record).encode()  # The worker stores it before it settles.


def _variant(task: Any, attributes: dict[str, Any]) -> Any:
    is_same = all(getattr(task, name) == value for name, value in attributes.items())
    return task if is_same else replace(task, **attributes)


def call_within(seconds: float | None, task: Any, control: JobControl, /, *args: Any, **kwargs: Any) -> object:
    """Call the task with a soft limit of `seconds`. If the result is awaitable, the caller must await it."""
    call = partial(task.func, *args, **kwargs)
    is_async = iscoroutinefunction(task.func)
    if seconds is None:
        # By this test `Task.call` decides whether to await the function itself.
        called = _abortable(task, control) if inspect.iscoroutinefunction(task.func) else task
        return called.call(*args, **kwargs)
    return call_with_soft_limit(call, seconds, name=task.module_path, is_async=is_async)


def _abortable(task: Any, control: JobControl) -> Any:
    """Return a copy of an async task that an abort can cancel inside `Task.call`, which applications override."""

    @wraps(task.func)
    async def function(*args: Any, **kwargs: Any) -> object:
        return await control.wait_for(task.func(*args, **kwargs))

    setattr(function, JOB_WRAPPER_MARK, True)
    state = {field.name: getattr(task, field.name) for field in fields(task)}
    state.update(getattr(task, "__dict__", {}))
    state["func"] = function
    # The constructor would validate the task again for each job.
    copy = object.__new__(type(task))
    for name, value in state.items():
        object.__setattr__(copy, name, value)
    return copy


def share_running_loop() -> None:
    _shared[:] = filter(None, [asyncio.current_task()])


def is_abandoned(error: BaseException) -> bool:
    """Whether the shutdown has cancelled the task, which is no failure."""
    return isinstance(error, asyncio.CancelledError) and any(hooks.done() for hooks in _shared)


def use_shared_loop() -> None:
    """Make `async_to_sync` on this thread use that loop, as it uses the server's loop in an ASGI view.

    Database calls then still come back to this thread. asgiref has no argument for the loop.
    """
    for hooks in _shared:
        SyncToAsync.threadlocal.main_event_loop = None if hooks.done() else hooks.get_loop()
        SyncToAsync.threadlocal.main_event_loop_pid = os.getpid()


def prepare_logging() -> None:
    """Enable the loggers of tasks, and give raftq's a handler. Django and the tasks must be loaded first."""
    enable_loggers("django.tasks", _BACKPORT, "django.dispatch")
    if not log.hasHandlers():
        logger = logging.getLogger("raftq")
        logger.addHandler(stderr_handler())
        logger.setLevel(logger.level or logging.INFO)
    _mail_failures_of_backport()


def _mail_failures_of_backport() -> None:
    """Mail the errors of `django_tasks` to `ADMINS`. Unlike `django.tasks`, its logger is not below `django`."""
    logger = logging.getLogger(_BACKPORT)
    if logger.propagate and not _mailers(logger) and not _mailers(logging.root):
        for handler in _mailers(logging.getLogger("django")):
            logger.addHandler(handler)


def _mailers(logger: logging.Logger) -> list[logging.Handler]:
    return [each for each in logger.handlers if isinstance(each, AdminEmailHandler)]


@dataclass(slots=True)
class _RunningJob:
    """The state of one message while it passes through the middleware and the task."""

    settlement: Settlement
    """Whether middleware has acked or rejected the message itself."""
    report: JobReport
    """What the worker learns of the attempt. Its `details` are the encoded result, for `job_ended`."""
    has_passed_middleware: bool = False
    attempt: TaskAttempt | None = None
    """It is None until the task starts."""


class TaskHandler(SupervisedHandler):
    """The handler of one backend's worker. Creating it prepares the process to run tasks.

    So does unpickling it: a handler process thereby sets up Django before it imports hooks.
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
        self._jobs: dict[BaseMessage, _RunningJob] = {}
        self._notes: NoteWriters | None = None  # Records schedules and failures for tools.
        self._has_processes = True  # A handler process never calls `open`.
        self.work: Workload | None = None
        """What the worker consumes and sends. A handler process has none."""
        self.is_burst = False
        self._relays = ExitStack()
        import_tasks(self.backend.settings.imports)
        prepare_logging()

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._alias, self._overrides)

    async def open(self, client: QueueClient[Any], facts: WorkerFacts) -> None:
        self._has_processes = facts.has_processes  # The command has checked the other facts.
        backend, work = self.backend, self.work
        settings = backend.settings
        assert work is not None
        queues = TaskQueues(client, settings, backend.cluster.project.new_queue)
        await prepare_queues(queues, work)
        if settings.outbox is not None:
            for queue in filter(None, map(queues.known, work.queue_names)):
                if problem := outbox_problem(queue):
                    raise InvalidArgument(problem)
        if isinstance(client, BaseClient):
            if settings.results is True:
                await prepare_results(queues, ResultLog(client, queues), work.queue_names)
            self._notes = NoteWriters(client, settings, work.queue_names, work.schedules)
            await self._notes.show_prefix()
            self.monitor = ApplicationMonitor(client, settings, work.queue_names)
        elif isinstance(client, WorkerClient):
            self.monitor = FederatedMonitor(client, settings, work.queue_names)
        for relay in backend.outbox_relays():
            if self.is_burst:  # Otherwise the queues could be empty while rows are due.
                await run_on_thread(partial(_relay_all, relay), name="raftq-outbox")
            self._relays.enter_context(relay.running())

    async def close(self, seconds: float) -> None:
        await run_on_thread(self._relays.close, name="raftq-outbox")
        if self._notes is not None:
            await self._notes.close(seconds)

    @contextmanager
    def around_job(self, message: BaseMessage, report: JobReport) -> Iterator[None]:
        """Manage database connections, and report the outcome. Only here is it final: middleware can still fail."""
        with database_connections(), Settlement(message) as settlement:
            job = self._jobs[message] = _RunningJob(settlement, report)
            try:
                yield
            except Postponed:  # The job is requeued without a failure.
                if job.attempt is not None:
                    job.attempt.postpone()
                raise
            except BaseException as error:
                if job.attempt is not None:
                    job.attempt.fail(error)
                elif not job.has_passed_middleware:
                    self._fail_unstarted(settlement, report, error)
                raise
            else:
                if job.attempt is not None and settlement.is_rejected:
                    job.attempt.fail(TaskEnded("the task is dead: middleware has rejected it"))
                elif job.attempt is not None:
                    job.attempt.succeed()
            finally:
                del self._jobs[message]

    def _fail_unstarted(self, settlement: Settlement, report: JobReport, error: BaseException) -> None:
        message = settlement.message
        with suppress(MalformedTask, UnknownTask):
            attempt = TaskAttempt(self.backend, decode(message.body), message, report, self._worker_id)
            attempt.settlement = settlement
            attempt.fail(error)

    def __call__(self, message: BlockingMessage) -> None:
        job = self._jobs[message]
        job.has_passed_middleware = True
        call = call_or_reject(message)
        try:
            attempt = TaskAttempt(self.backend, call, message, job.report, self._worker_id)
        except UnknownTask as error:
            self._wait_for_newer_worker(call, message, str(error))
            raise
        declaration = self.backend.settings.declaration(attempt.result.task)
        if unenforced := unenforced_limit(declaration, can_stop=self._has_processes):
            self._wait_for_newer_worker(call, message, unenforced)
        # Django does not check a call when it is enqueued, so a missing argument is most likely a bug.
        verdict = judge_call(declaration, call, may_lack_arguments=True)
        if verdict.wait_reason:
            self._wait_for_newer_worker(call, message, verdict.wait_reason)
        attempt.settlement = job.settlement
        job.attempt = attempt
        if unenforced:
            raise InvalidArgument(unenforced)
        self._run(attempt, verdict.accepted_call(), message)

    def _wait_for_newer_worker(self, call: Call, message: BlockingMessage, problem: str) -> None:
        wait_for_newer_worker(call, message, problem, self.backend.settings.unknown_task_timeout)

    def _run(self, attempt: TaskAttempt, call: Call, message: BlockingMessage) -> None:
        result, process = attempt.result, os.getpid()
        context = [base.TaskContext(task_result=result)] if result.task.takes_context else []
        soft_limit = self.backend.settings.of_call(call).soft_time_limit
        control = self._jobs[message].report.control
        task = partial(call_within, soft_limit, result.task, control, *context)
        use_shared_loop()
        attempt.start()
        try:
            returned = control.call(partial(task, *result.args, **result.kwargs))
            value = _completed(returned, control)
        except BaseException as error:
            if is_abandoned(error):  # The shutdown has cancelled it.
                self._jobs[message].attempt = None  # An abandoned task sends no signal.
                raise Postponed from error
            is_fork_exiting = os.getpid() != process
            declaration = self.backend.settings.declaration(result.task)
            # A misfit is a call whose arguments do not suit this version of the task.
            if not is_fork_exiting and (problem := misfit_behind(error, declaration, call)):
                self._wait_for_newer_worker(call, message, problem)
            raise
        attempt.return_value = value

    def job_options(self, message: BaseMessage) -> JobOptions:
        return job_options(message, self.backend.settings.of_call)

    def job_id(self, message: BaseMessage) -> str:
        try:
            return call_id(decode(message.body), message)
        except MalformedTask:
            return ""

    def job_ended(self, message: BaseMessage, ending: JobEnding) -> Awaitable[None] | None:
        if self._notes is not None:
            self._notes.job_ended(message, ending)
        # A loss is a crash or a time limit that the handler did not see.
        if ending.loss is None and ending.details is None:
            return None
        return self._store_ending(message, ending)

    async def _store_ending(self, message: BaseMessage, ending: JobEnding) -> None:
        """Store the attempt's end. After a crash or time limit, first report that, but wait only so long for it."""
        report = JobReport(details=ending.details)
        if ending.loss is not None:
            work = partial(self._report_loss, message, report, ending.loss)
            try:
                async with asyncio.timeout(_REPORT_SECONDS):
                    await run_on_thread(work, name="raftq-report")
            except TimeoutError:
                log.warning("still reporting the failure of %r; not waiting for that", message)
        if report.details is not None:
            await self.backend.results.records.add_ended(report.details, names_of(decode(message.body), message))

    def _report_loss(self, message: BaseMessage, report: JobReport, loss: Exception) -> None:
        try:
            try:
                raise loss  # Receivers of the signal expect it to be the current exception.
            except Exception:
                self._fail_lost(message, report, loss)
            finally:
                db.connections.close_all()
        except BaseException:
            log.exception("cannot report the failure of %r", message)

    def _fail_lost(self, message: BaseMessage, report: JobReport, loss: Exception) -> None:
        job = self._jobs.get(message) or _RunningJob(Settlement(message), report)
        if job.attempt is None:
            self._fail_unstarted(job.settlement, report, loss)
        else:
            job.attempt.lose(loss, report)


def _relay_all(relay: OutboxRelay) -> None:
    try:
        relay.relay_all()
    finally:
        db.connections.close_all()


def _completed(value: object, control: JobControl) -> object:
    if inspect.isawaitable(value):
        value = async_to_sync(control.wait_for)(value)
    refuse_generator(value)
    return value


@contextmanager
def database_connections() -> Iterator[None]:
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
    for connection in db.connections.all(initialized_only=True):
        connection.queries_log.clear()
        connection.close_if_unusable_or_obsolete()
        connection.health_check_enabled = True


class DatabaseHook:
    """Wraps `on_start` or `on_stop`, so that its database connections are managed like those of a job."""

    def __init__(self, name: str, flag: str) -> None:
        self._arguments = name, flag
        self._hook = parse_function(flag, is_needed_here=True)
        check_hook(self._hook, name)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), self._arguments

    def __call__(self) -> object:
        with database_connections():
            result = self._hook()
        return self._finish(result) if inspect.isawaitable(result) else result

    async def _finish(self, result: Awaitable[object]) -> None:
        share_running_loop()
        await sync_to_async(_renew_connections)()
        try:
            await result
        finally:
            await sync_to_async(db.close_old_connections)()
