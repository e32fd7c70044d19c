"""Keeps the results of tasks in one of Django's caches.

Rules:
1. Only reading raises a cache's errors.
2. Writes of several processes can arrive in any order. That of `enqueue` has a key of its own, and
   only a success replaces a later delivery's state. Only a later success replaces a success.
3. A duplicate never runs, so its record points to a copy of the original's.
4. The queue decides a task's status, and the record only adds detail. A record alone would miss an
   expiry, a cancellation, a rejection by middleware and the death of a whole worker.
5. An ack by middleware is no sign of success: it can precede the task, or drop one that has failed.
   The record then decides.
"""

import json
import math
import re
import time
import traceback
from collections.abc import Callable
from copy import copy
from dataclasses import replace
from datetime import datetime
from itertools import islice
from typing import Any, Final
from weakref import WeakValueDictionary

import msgspec
from django.core.cache import caches
from django.core.cache.backends.db import DatabaseCache
from django.db import DatabaseError

from raftq.backoff import Backoff
from raftq.client.producing.receipts import Receipt
from raftq.client.results import MessageStatus
from raftq.contrib.django import cache_writer
from raftq.contrib.django.api import TaskResultDoesNotExist, base, normalize_json
from raftq.contrib.django.cache_writer import writer_of
from raftq.contrib.django.declared import UnknownTask, find_task
from raftq.contrib.django.fates import Position, TaskEnded
from raftq.contrib.django.messages import Call, from_seconds, to_seconds
from raftq.contrib.django.options import Options

_WAIT_SECONDS: Final = 1.0
"""The longest wait for the write of an enqueue or a start."""

_ERRORS_MAX: Final = 20
_WRITES_MAX: Final = 30
_TIMES: Final = ("enqueued_at", "started_at", "last_attempted_at", "finished_at")
_FINAL_STATUSES: Final = {
    "acked": str(base.TaskResultStatus.SUCCESSFUL),
    "dead": str(base.TaskResultStatus.FAILED),
    "discarded": str(base.TaskResultStatus.FAILED),
}
"""The status of a task whose message has ended, by the message's state."""


class Record(msgspec.Struct, kw_only=True, weakref=True):
    """A result as it is stored, in JSON. Times are seconds since 1970."""

    id: str
    task: str
    queue_name: str
    priority: int
    run_after: float | None
    args: list[Any]
    kwargs: dict[str, Any]
    status: str
    enqueued_at: float | None = None
    started_at: float | None = None
    last_attempted_at: float | None = None
    finished_at: float | None = None
    errors: list[tuple[str, str]] = []
    worker_ids: list[str] = []
    return_value: Any = None
    delivery_count: int = 0
    original: str | None = None
    position: Position | None = None
    """It is None before the send, in a federation, and in the records of older releases."""
    is_acked_early: bool = False
    """Middleware has acknowledged the message; see rule 5."""


_unwritten: Final = WeakValueDictionary[str, Record]()
"""This process's records that wait for a commit or for the cache. A rollback drops them."""


class ResultStore:
    """The results of one backend. Without `OPTIONS["results"]` it stores nothing."""

    def __init__(
        self, alias: str, options: Options, status_at: Callable[[Position], MessageStatus]
    ) -> None:
        self._status_at = status_at
        self._alias, self._options, self._cache = alias, options, options.results or ""

    def prepare(self, result: Any, call: Call) -> Record | None:
        """The record of a task that has yet to be sent."""
        if not self._cache:
            return None
        record = _unwritten[self._key(result.id)] = record_of(result, call)
        return record

    @property
    def is_enabled(self) -> bool:
        return bool(self._cache)

    def add_sent(self, record: Record, call: Call, receipt: Receipt) -> None:
        """Store the record of a task that has been sent, with its position if that is known."""
        queue_id = receipt.queue_id
        # A federated client has no `message_status`.
        if queue_id is not None and receipt.offset >= 0 and not self._options.federation:
            record.position = Position(
                queue=self._options.queue(record.queue_name),
                queue_id=queue_id,
                partition=receipt.partition,
                offset=receipt.offset,
                batch=receipt.sent_batch,
            )
        record.original = call.shared_id(receipt.offset) if receipt.duplicate else None
        writer = writer_of(self._cache)
        done = writer.submit(lambda: self._write(f"{record.id}:enqueued", record))
        writer.wait(done, _WAIT_SECONDS)

    def update(self, record: Record, shared_id: str | None, *, time_left: float | None) -> None:
        """Store the start or the end of an attempt. The wait comes out of the task's `time_left`."""

        def write() -> None:
            merged = _merged(self._read(record.id), copy(record))  # The write may be repeated.
            for name in filter(None, (record.id, shared_id)):
                self._write(name, merged)

        writer = writer_of(self._cache)
        done = writer.submit(write)
        if record.status != base.TaskResultStatus.RUNNING:
            patience = cache_writer.PATIENCE_SECONDS
            writer.wait(done, patience if time_left is None else min(time_left / 2, patience))
        elif time_left is None:
            writer.wait(done, _WAIT_SECONDS)
        else:
            done.wait(min(time_left / 4, _WAIT_SECONDS / 50))

    def flush(self, seconds: float) -> None:
        """Wait for this process's pending writes."""
        if self._cache:
            writer_of(self._cache).flush(seconds)

    def get(self, result_id: object) -> Any:
        """Raises: TaskResultDoesNotExist, or the cache's error."""
        name = str(result_id)
        record = self._find(name) if re.fullmatch(r"[\w.-]{1,64}", name, re.ASCII) else None
        if record is None:
            raise TaskResultDoesNotExist(result_id)
        if record.position is None or record.is_acked_early:
            return self.result_of(record, name)
        status = self._status_at(record.position)
        final_status = _FINAL_STATUSES.get(status.state)
        if final_status is not None and final_status != record.status:
            # The worker may have stored the outcome and settled since the first read.
            record = self._find(name) or record
        if not record.is_acked_early:
            record = _decided_by_queue(record, status)
        return self.result_of(record, name)

    def result_of(self, record: Record, name: str) -> Any:
        """Raises: TaskResultDoesNotExist."""
        try:
            return _result_of(record, name, self._alias)
        except UnknownTask as error:
            raise TaskResultDoesNotExist(f"{name}: {error}") from None

    def _find(self, name: str) -> Record | None:
        """The latest record, with what the sender knows of its position."""
        unwritten = _unwritten.get(self._key(name))
        latest = self._read(name)
        enqueued = self._read(f"{name}:enqueued") or unwritten
        if enqueued is None:
            return latest
        if latest is None and enqueued.original:
            latest = self._read(enqueued.original)
        record = copy(latest or enqueued)
        position, sent_to = record.position or enqueued.position, enqueued.position
        if position is not None and sent_to is not None and position.is_same_message(sent_to):
            position = msgspec.structs.replace(position, batch=sent_to.batch)
        record.position = position
        return record

    def _key(self, name: str) -> str:
        return f"raftq:result:{self._options.queue_prefix}:{name}"

    def _read(self, name: str) -> Record | None:
        text = caches[self._cache].get(self._key(name))
        return None if text is None else msgspec.convert(json.loads(text), Record)

    def _write(self, name: str, record: Record) -> None:
        deferred = 0 if record.finished_at else max((record.run_after or 0) - time.time(), 0)
        text = json.dumps(record, default=msgspec.structs.asdict)
        seconds = math.ceil(self._options.results_ttl + deferred)
        _store(caches[self._cache], self._key(name), text, seconds)
        _unwritten.pop(self._key(record.id), None)


def _store(cache: Any, key: str, text: str, seconds: int) -> None:
    """A database cache silently drops a write that conflicts, which in SQLite any other does."""
    hides_errors = isinstance(cache, DatabaseCache)
    before = cache.get(key) if hides_errors else None
    for pause in islice(Backoff(first=0.005, limit=0.2).pauses(), _WRITES_MAX):
        cache.set(key, text, seconds)
        # Any change ends it, so that it does not overwrite a later attempt's write.
        if not hides_errors or text == before or cache.get(key) != before:
            return
        time.sleep(pause)
    raise DatabaseError("the cache's table keeps refusing the write")


def task_error(error: BaseException) -> Any:
    path = f"{type(error).__module__}.{type(error).__qualname__}"
    trace = "".join(traceback.format_exception(error))
    return base.TaskError(exception_class_path=path, traceback=trace)


def record_of(result: Any, call: Call) -> Record:
    """A copy. A value that JSON cannot hold is replaced by None and an error."""
    task, errors, value = result.task, list(result.errors), None
    if result.status == base.TaskResultStatus.SUCCESSFUL:
        try:
            value = json.loads(json.dumps(normalize_json(result.return_value)))
        except Exception as error:
            error.add_note("The task succeeded, but its return value cannot be stored.")
            errors.append(task_error(error))
    times: dict[str, Any] = {name: _seconds(getattr(result, name)) for name in _TIMES}
    return Record(
        id=result.id,
        task=task.module_path,
        queue_name=task.queue_name,
        priority=int(task.priority),
        run_after=_seconds(task.run_after),
        args=normalize_json(call.args),
        kwargs=normalize_json(call.kwargs),
        status=str(result.status),
        errors=[(each.exception_class_path, each.traceback) for each in errors],
        worker_ids=list(result.worker_ids),
        return_value=value,
        **times,
    )


def _merged(stored: Record | None, new: Record) -> Record:
    """Add the history, which a worker does not know."""
    if stored is None:
        return new
    succeeded, running = base.TaskResultStatus.SUCCESSFUL, base.TaskResultStatus.RUNNING
    before, now = ((each.delivery_count, each.status != running) for each in (stored, new))
    # A dead letter that is sent again has another position, and counts its deliveries anew.
    is_sent_again = stored.position is not None and stored.position != new.position
    if new.status == succeeded:
        is_newer = stored.status != succeeded or now > before or is_sent_again
    elif is_sent_again:
        began_later = (new.last_attempted_at or 0) > (stored.last_attempted_at or 0)
        is_newer = stored.status != succeeded and began_later
    else:
        is_newer = stored.status != succeeded and now > before
    if not is_newer:
        return stored
    known = stored.worker_ids
    if new.delivery_count == stored.delivery_count and not is_sent_again:
        new.last_attempted_at, new.worker_ids = stored.last_attempted_at, known
        new.is_acked_early |= stored.is_acked_early
        if new.is_acked_early and new.status == base.TaskResultStatus.READY:
            # The worker that reports a killed handler process does not know of that one's ack.
            new.status = str(base.TaskResultStatus.FAILED)
            new.finished_at = time.time()
    else:
        new.worker_ids = [*known, *new.worker_ids[len(known) : -1], *new.worker_ids[-1:]]
    new.started_at, new.errors = stored.started_at, [*stored.errors, *new.errors][-_ERRORS_MAX:]
    return new


def _decided_by_queue(stored: Record, status: MessageStatus) -> Record:
    """Apply rule 4."""
    if status.state == "unknown":
        return stored
    record = copy(stored)
    if status.state not in _FINAL_STATUSES:
        if not _is_current(stored, status):
            # A message in flight may only be prefetched, so it is RUNNING only once a worker says so.
            record.status = str(base.TaskResultStatus.READY)
            record.finished_at = None
        return record
    record.status = _FINAL_STATUSES[status.state]
    record.finished_at = stored.finished_at or stored.last_attempted_at or stored.enqueued_at
    if not _tells_how_it_ended(stored, status):
        record.errors = [*stored.errors, _queues_error(status)]
    return record


def _is_current(record: Record, status: MessageStatus) -> bool:
    """Whether the record is of a delivery that the queue has not seen end."""
    if status.state == "in_flight":
        return record.delivery_count >= status.delivery_count
    return record.delivery_count > status.delivery_count


def _tells_how_it_ended(record: Record, status: MessageStatus) -> bool:
    """Whether the record has the return value, or the error that made the task a dead letter."""
    if status.state == "acked":
        return bool(record.status == base.TaskResultStatus.SUCCESSFUL)
    has_failed = record.status in {base.TaskResultStatus.READY, base.TaskResultStatus.FAILED}
    is_of_last_delivery = record.delivery_count >= status.delivery_count
    was_failure = status.state == "dead" and status.reason != "expired"
    return bool(record.errors) and has_failed and is_of_last_delivery and was_failure


def _queues_error(status: MessageStatus) -> tuple[str, str]:
    text = ": ".join(filter(None, (f"the task is {status.state}", status.reason, status.error)))
    if status.state == "acked":
        text = "the task is acknowledged, but its return value is not in the cache"
    error = task_error(TaskEnded(text))
    return error.exception_class_path, error.traceback


def _result_of(record: Record, result_id: str, alias: str) -> Any:
    task = replace(
        find_task(record.task),
        backend=alias,
        queue_name=record.queue_name,
        priority=record.priority,
        run_after=_moment(record.run_after),
    )
    errors = [
        base.TaskError(exception_class_path=path, traceback=text) for path, text in record.errors
    ]
    result = base.TaskResult(
        task=task,
        id=result_id,
        status=base.TaskResultStatus(record.status),
        args=record.args,
        kwargs=record.kwargs,
        backend=alias,
        errors=errors,
        worker_ids=record.worker_ids,
        **{name: _moment(getattr(record, name)) for name in _TIMES},
    )
    object.__setattr__(result, "_return_value", record.return_value)
    return result


def _seconds(moment: datetime | None) -> float | None:
    return None if moment is None else to_seconds(moment)


def _moment(seconds: float | None) -> datetime | None:
    return None if seconds is None else from_seconds(seconds)
