"""Stores the results of Django tasks in raftq's result log, when `OPTIONS["results"]` is True.

Each state of a task (enqueued, started, ended) is appended as a record, and a reader merges them.

The end of an attempt goes to the worker, which stores it before it acks or nacks the task. The records of
an `enqueue` and of a start only add detail, so they are given up after the client's timeout.
"""

import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from raftq.client.internal.messages import BaseMessage
from raftq.contrib.django.api import base
from raftq.contrib.django.queues import BackendQueues
from raftq.contrib.django.records import (
    WAIT_SECONDS,
    TaskRecord,
    TaskRecords,
    decode_record,
    encode_record,
    merged,
    task_error,
)
from raftq.errors import MessageTooLarge, RaftqError
from raftq.jobs.calls.format import call_id, decode
from raftq.jobs.core.result_log import ResultLog
from raftq.jobs.core.settings import Settings
from raftq.worker.jobs import JobReport
from raftq.worker.logs import describe

log: Final = logging.getLogger("raftq.django")

_TRACEBACK_LENGTH_MAX: Final = 4_000


class LogRecords:
    """A `RecordStore`. `cluster` returns the backend's client, and may raise `RaftqError`."""

    def __init__(self, cluster: Callable[[], BackendQueues]) -> None:
        self._cluster = cluster

    def add_enqueued(self, record: TaskRecord, on_written: Callable[[], object]) -> None:
        cluster = self._cluster()
        work = _write_detail(cluster.results, record, [record.id], on_written)
        cluster.thread.start(work).wait(WAIT_SECONDS)

    def update(
        self,
        record: TaskRecord,
        shared_id: str | None,  # A second key, under which duplicates of the call find its result.
        report: JobReport,
        *,
        time_left: float | None,
    ) -> None:
        del time_left  # Nothing waits here.
        if record.status == base.TaskResultStatus.RUNNING:
            cluster = self._cluster()
            cluster.thread.start(_write_detail(cluster.results, record, _names(record.id, shared_id)))
        else:
            # The worker passes it to `store_ending`.
            report.details = encode_record(record).encode()

    def read(self, name: str) -> TaskRecords:
        cluster = self._cluster()
        latest = enqueued = None
        for text in cluster.thread.run(cluster.results.read(_key(name))):
            with suppress(ValueError, RecursionError):  # Another program has written it.
                record = decode_record(text)
                is_from_worker = record.delivery_count > 0
                if is_from_worker:
                    latest = merged(latest, record)
                else:
                    enqueued = record
        return TaskRecords(latest, enqueued)

    def flush(self, seconds: float) -> None:
        """Do nothing: the client sends what it has buffered when the process exits."""


async def store_ending(results: ResultLog, settings: Settings, message: BaseMessage, details: bytes) -> None:
    """Store the `details` that `LogRecords.update` has reported, however long that takes."""
    call = decode(message.body)
    queue_name = settings.queue_name(message.queue)
    for name in _names(call_id(call, message), call.shared_id(message.offset)):
        await results.write_until_stored(queue_name, _key(name), details, partial(_shorten, details))


async def _write_detail(
    results: ResultLog, record: TaskRecord, names: list[str], on_written: Callable[[], object] | None = None
) -> None:
    body = encode_record(record).encode()
    try:
        for name in names:
            await results.write(record.queue_name, _key(name), body, partial(_shorten, body))
    except RaftqError as error:
        log.warning("the status of the task %r is not stored: %r", record.id, describe(error))
    else:
        if on_written is not None:
            on_written()


def _names(task_id: str, shared_id: str | None) -> list[str]:
    return [task_id] if shared_id is None else [task_id, shared_id]


def _key(name: str) -> str:
    """Return a task's key in the log. It has a prefix, because `raftq.jobs` may use the same log."""
    return f"django:{name}"


def _shorten(text: bytes, error: MessageTooLarge) -> bytes:
    record = decode_record(text)
    note = task_error(MessageTooLarge(f"the result lacks its arguments and its return value: {error}"))
    record.args, record.kwargs, record.return_value = [], {}, None
    record.errors = [(path, trace[-_TRACEBACK_LENGTH_MAX:]) for path, trace in record.errors]
    if record.status == base.TaskResultStatus.SUCCESSFUL:
        record.errors.append((note.exception_class_path, note.traceback))
    return encode_record(record).encode()
