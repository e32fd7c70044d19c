"""Implements Django's `get_result`: combines a task's stored record with its message's status in the queue.

Rules:
1. Only reading raises the errors of the store (a cache, or the result log).
2. A task that the queue drops as a duplicate never runs, so its record points to a copy of the original's.
3. `raftq.jobs.calls.job_state` decides a task's state. Django has fewer states, so an unfinished task has the
   status that a worker has reported for its present delivery, or else READY.
"""

import re
from collections.abc import Callable
from copy import copy
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import Any, Final, NamedTuple
from weakref import WeakValueDictionary

import msgspec

from raftq import MessageStatus, Receipt
from raftq.base.endings import TTL_EXPIRED
from raftq.client.internal.call_results import UNKNOWN
from raftq.contrib.django import legacy
from raftq.contrib.django.api import TaskResultDoesNotExist, base
from raftq.contrib.django.backend_options import BackendOptions
from raftq.contrib.django.declared import UnknownTask, find_task
from raftq.contrib.django.fates import FORGOTTEN, TaskEnded, TaskPosition
from raftq.contrib.django.task_records import TIMES, RecordStore, TaskRecord, from_seconds, record_of, task_error
from raftq.jobs.calls.format import Call
from raftq.jobs.calls.job_state import job_state, state_of
from raftq.jobs.calls.result_records import django_state

_FINAL_STATUSES: Final = {
    "succeeded": str(base.TaskResultStatus.SUCCESSFUL),
    "dead": str(base.TaskResultStatus.FAILED),
    "cancelled": str(base.TaskResultStatus.FAILED),
    "discarded": str(base.TaskResultStatus.FAILED),
}
"""The status of a task that has ended, by its state."""

_unwritten: Final = WeakValueDictionary[tuple[str, str], TaskRecord]()
"""By queue prefix and id, this process's records that wait for a commit or a write. A rollback drops them."""


class _LostValue:
    """Stands for a return value that is not stored. `refresh` copies it like any other."""


class RaftqTaskResult(base.TaskResult):
    """Django's `TaskResult`, which does not pass off a missing return value as None."""

    __slots__ = ()

    @property
    def return_value(self) -> Any:
        value = super().return_value
        if isinstance(value, _LostValue):
            raise ValueError("Task succeeded, but its return value is not stored; see `errors`")  # noqa: TRY004
        return value


class ResultStore:
    """The results of one backend. Without `records` it stores nothing."""

    def __init__(
        self,
        alias: str,
        options: BackendOptions,
        records: RecordStore | None,
        status_at: Callable[..., MessageStatus],  # Asks the queue about the message at a position.
    ) -> None:
        self.records = records
        self._alias = alias
        self._options = options
        self._status_at = status_at

    def prepare(self, result: Any, call: Call) -> TaskRecord | None:
        """Return the record of a task that has yet to be sent, and let this process's `get` find it meanwhile."""
        if self.records is None:
            return None
        record = _unwritten[self._options.queue_prefix, result.id] = record_of(result, call)
        return record

    def add_sent(self, record: TaskRecord, call: Call, receipt: Receipt) -> None:
        """Store the record of a task that has been sent, with its position if that is known."""
        queue_id = receipt.queue_id
        # A federated client has no `message_status`.
        if queue_id is not None and receipt.offset >= 0 and not self._options.federation:
            record.position = TaskPosition(
                queue=self._options.queue(record.queue_name),
                queue_id=queue_id,
                partition=receipt.partition,
                offset=receipt.offset,
                batch=receipt.sent_batch,  # Identifies the send: a restore can reuse the offset.
            )
        # `shared_id` is the key of the original's record (rule 2).
        record.original = call.shared_id(receipt.offset) if receipt.duplicate else None
        assert self.records is not None
        forget = partial(_unwritten.pop, (self._options.queue_prefix, record.id), None)
        self.records.add_enqueued(record, forget)

    def get(self, result_id: object) -> Any:
        """Return the `TaskResult` with this id. Raises: TaskResultDoesNotExist, or the store's error."""
        name = str(result_id)
        record = self._find(name) if re.fullmatch(r"[\w.-]{1,64}", name, re.ASCII) else None
        if record is None:
            raise TaskResultDoesNotExist(result_id)
        status = UNKNOWN if record.position is None else self._status_at(record.position)
        final_status = _FINAL_STATUSES.get(state_of(status))
        if final_status is not None and final_status != record.status:
            # The worker may have stored the outcome and settled since the first read.
            record = self._find(name) or record
        return self.result_of(_with_state(record, status), name)

    def result_of(self, record: TaskRecord, name: str) -> Any:
        """Turn a record into a `TaskResult`. Raises: TaskResultDoesNotExist if its task is unknown here."""
        try:
            return _result_of(record, name, self._alias)
        except UnknownTask as error:
            raise TaskResultDoesNotExist(f"{name}: {error}") from None

    def _find(self, name: str) -> TaskRecord | None:
        """The latest record, with what the sender knows of its position."""
        assert self.records is not None
        unwritten = _unwritten.get((self._options.queue_prefix, name))
        latest, enqueued = self.records.read(name)
        enqueued = enqueued or unwritten
        if enqueued is None:
            return latest
        if latest is None and enqueued.original:
            latest = self.records.read(enqueued.original).latest
            if latest is not None and not self._may_be_original(latest, enqueued):
                latest = None
        record = copy(latest or enqueued)
        sent_to = enqueued.position
        position = record.position or sent_to
        if position is not None and sent_to is not None and position.is_same_message(sent_to):
            position = msgspec.structs.replace(position, batch=sent_to.batch)
        record.position = position
        return record

    def _may_be_original(self, shared: TaskRecord, duplicate: TaskRecord) -> bool:
        """Return whether the record `shared` is that of the task which `duplicate` repeats.

        A deleted queue may have had the same dedup id at the same offset, for another task.
        But a restore changes the queue's id too. So a record of another queue counts once the
        duplicate's own queue reports the same end, or has forgotten the task.
        """
        sent_to = duplicate.position
        if sent_to is None or shared.position is None or shared.position.is_same_message(sent_to):
            return True
        status = self._status_at(sent_to, detects_forgotten=True)
        return status is FORGOTTEN or _FINAL_STATUSES.get(state_of(status)) == shared.status


class _MergedRecord(NamedTuple):
    """A task's one record as a `JobRecord`."""

    job_state: str
    delivery_count: int
    may_be_acked_early: bool
    queue_id: int = 0
    call_id: None = None
    sent_at: float = 0.0


def _with_state(stored: TaskRecord, status: MessageStatus) -> TaskRecord:
    """Return the record with the task's state as its status (rule 3)."""
    reported = django_state(stored.status, has_errors=bool(stored.errors))
    state = job_state(status, [_MergedRecord(reported, stored.delivery_count, stored.is_acked_early)])
    record = copy(stored)
    if state.name in _FINAL_STATUSES:
        record.status = _FINAL_STATUSES[state.name]
        record.finished_at = stored.finished_at or stored.last_attempted_at or stored.enqueued_at
        if state.record is None or status.reason == TTL_EXPIRED:
            record.errors = [*stored.errors, _queues_error(status)]
            record.lacks_value = True
    elif state.record is None or state.name == "retrying":
        record.status, record.finished_at = str(base.TaskResultStatus.READY), None
    return record


def _queues_error(status: MessageStatus) -> tuple[str, str]:
    text = ": ".join(filter(None, (f"the task is {status.state}", status.reason, status.error)))
    if status.state == "acked":
        text = "the task is acknowledged, but its return value is not stored"
    error = task_error(TaskEnded(text))
    return error.exception_class_path, error.traceback


def _result_of(record: TaskRecord, result_id: str, alias: str) -> Any:
    task = replace(
        find_task(record.task),
        backend=alias,
        queue_name=record.queue_name,
        priority=record.priority,
        run_after=_datetime_of(record.run_after),
    )
    errors = [
        base.TaskError(exception_class_path=legacy.current_class_path(path), traceback=text)
        for path, text in record.errors
    ]
    result = RaftqTaskResult(
        task=task,
        id=result_id,
        status=base.TaskResultStatus(record.status),
        args=record.args,
        kwargs=record.kwargs,
        backend=alias,
        errors=errors,
        worker_ids=record.worker_ids,
        **{name: _datetime_of(getattr(record, name)) for name in TIMES},
    )
    object.__setattr__(result, "_return_value", _LostValue() if record.lacks_value else record.return_value)
    return result


def _datetime_of(seconds: float | None) -> datetime | None:
    return None if seconds is None else from_seconds(seconds)
