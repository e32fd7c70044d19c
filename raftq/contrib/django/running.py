"""The message handler of Django's `raftq_worker`: runs each message's task, and reports how it has ended.

The handler is a plain function for async tasks too. Django runs each of those on an event loop, and
its database calls on the handler's thread, whose connections `around_job` looks after.
"""

import asyncio
import inspect
import os
import socket
from collections.abc import Awaitable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import django
from asgiref.sync import async_to_sync, sync_to_async
from django import db
from django.apps import apps

from raftq import BlockingMessage, QueueClient
from raftq.base.env.threads import run_on_thread
from raftq.client.internal.messages import BaseMessage
from raftq.client.internal.requests import BaseClient
from raftq.client.internal.threads import Settlement
from raftq.contrib.django.api import base, task_backends
from raftq.contrib.django.attempts import TaskAttempt
from raftq.contrib.django.declared import UnknownTask, import_tasks
from raftq.contrib.django.fates import TaskEnded
from raftq.contrib.django.logs import prepare_logging
from raftq.contrib.django.outbox.relay import OutboxRelay
from raftq.contrib.django.queues import outbox_problem
from raftq.contrib.django.records import names_of
from raftq.contrib.django.shared_loop import is_abandoned, share_running_loop, use_shared_loop
from raftq.contrib.django.time_limits import call_within
from raftq.errors import InvalidArgument
from raftq.federation.internal.workers import WorkerClient
from raftq.jobs.calls.format import Call, MalformedTask, call_id, decode
from raftq.jobs.core.arguments import judge_call, misfit_behind
from raftq.jobs.core.attempts import call_or_reject, job_options, refuse_generator, wait_for_newer_worker
from raftq.jobs.core.federated_monitor import FederatedMonitor
from raftq.jobs.core.monitor import ApplicationMonitor
from raftq.jobs.core.note_writers import NoteWriters
from raftq.jobs.core.queues import TaskQueues
from raftq.jobs.core.result_log import ResultLog
from raftq.jobs.core.startup import prepare_queues, prepare_results
from raftq.jobs.core.time_limits import unenforced_limit
from raftq.jobs.core.workload import Workload
from raftq.worker.control import JobControl
from raftq.worker.flags import parse_function
from raftq.worker.hooks import check_hook
from raftq.worker.jobs import JobEnding, JobOptions, JobReport, Postponed, SupervisedHandler, WorkerFacts
from raftq.worker.logs import log

_REPORT_SECONDS: Final = 10.0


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
