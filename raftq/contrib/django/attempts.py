"""Tracks one attempt of a Django task in a worker: builds its `TaskResult`, sends its signals, and stores it."""

from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

from django.utils import timezone

from raftq.client.internal.messages import BaseMessage
from raftq.client.internal.threads import Settlement
from raftq.contrib.django.api import base, normalize_json, signals
from raftq.contrib.django.backend import RaftqBackend
from raftq.contrib.django.declared import UnknownTask, find_task
from raftq.contrib.django.fates import position_of
from raftq.contrib.django.messages import from_seconds
from raftq.contrib.django.records import encode_record, names_of, record_of, task_error
from raftq.jobs.calls.format import Call, call_id, is_tick
from raftq.jobs.core.attempts import unknown_task_delay
from raftq.worker.jobs import JobReport, is_last_attempt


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
