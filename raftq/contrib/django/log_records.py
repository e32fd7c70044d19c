"""Stores the results of Django tasks in raftq's result log, when `OPTIONS["results"]` is True.

Each state of a task (enqueued, started, ended) is appended as a record, and a reader merges them.

The records of an `enqueue` and of a start only add detail, so they are given up after the client's timeout.
"""

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from raftq.contrib.django.queues import BackendQueues
from raftq.contrib.django.records import (
    WAIT_SECONDS,
    TaskRecord,
    TaskRecords,
    decode_record,
    encode_record,
    merged,
    shortened,
)
from raftq.errors import RaftqError
from raftq.jobs.core.result_log import ResultLog
from raftq.worker.logs import describe

log: Final = logging.getLogger("raftq.django")


class LogRecords:
    """A `RecordStore`. `cluster` returns the backend's client, and may raise `RaftqError`."""

    def __init__(self, cluster: Callable[[], BackendQueues]) -> None:
        self._cluster = cluster

    def add_enqueued(self, record: TaskRecord, on_written: Callable[[], object]) -> None:
        cluster = self._cluster()
        work = _write_detail(cluster.results, record, [record.id], on_written)
        cluster.thread.start(work).wait(WAIT_SECONDS)

    def add_started(self, record: TaskRecord, names: Sequence[str]) -> None:
        cluster = self._cluster()
        cluster.thread.start(_write_detail(cluster.results, record, names))

    async def add_ended(self, details: bytes, names: Sequence[str]) -> None:
        cluster = self._cluster()
        queue_name = decode_record(details).queue_name
        for name in names:
            write = cluster.results.write_until_stored(queue_name, _key(name), details, partial(shortened, details))
            await cluster.thread.run_async(write)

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


async def _write_detail(
    results: ResultLog, record: TaskRecord, names: Sequence[str], on_written: Callable[[], object] | None = None
) -> None:
    body = encode_record(record).encode()
    try:
        for name in names:
            await results.write(record.queue_name, _key(name), body, partial(shortened, body))
    except RaftqError as error:
        log.warning("the status of the task %r is not stored: %r", record.id, describe(error))
    else:
        if on_written is not None:
            on_written()


def _key(name: str) -> str:
    """Return a task's key in the log. It has a prefix, because `raftq.jobs` may use the same log."""
    return f"django:{name}"
