"""The two stores for the results of Django tasks, between which `OPTIONS["results"]` chooses.

If it is True, they go to raftq's result log. Each state of a task (enqueued, started, ended) is appended as a record,
and a reader merges them. The records of an `enqueue` and of a start only add detail, so they are given up after the
client's timeout.

If it names one of Django's caches, each state has its own key there. The states are written by different processes,
and a late write must not replace a later state. A background thread does the writes, so that a hung cache cannot block
a caller. A database cache thereby also stays out of the caller's transaction.

Rules for a cache:
1. A write that fails is repeated for `WRITE_TIMEOUT_SECONDS`. Once one has been given up, the following ones
   get a single try each until one succeeds, so a cache that is down does not stall the writer again.
2. A write that keeps failing while the cache takes others is replaced by its shorter form. Otherwise a value
   that is too large for the cache would hold up its task for ever.
"""

import asyncio
import logging
import math
import os
import queue
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from copy import copy
from functools import cache, partial
from itertools import islice
from typing import Any, Final

from django import db
from django.core.cache import caches
from django.core.cache.backends.db import DatabaseCache
from django.db import DatabaseError

from raftq.base.backoff import Backoff
from raftq.contrib.django.backend_options import BackendOptions
from raftq.contrib.django.backend_queues import BackendQueues, opened
from raftq.contrib.django.task_records import (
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
from raftq.worker.worker_log import describe

log: Final = logging.getLogger("raftq.django")

WRITE_TIMEOUT_SECONDS: Final = 10.0

_BACKLOG_MAX: Final = 20_000
_REFUSALS_MAX: Final = 5
_WRITE_RETRY_SECONDS: Final = Backoff(first=0.01, limit=0.5)

Write = Callable[[], object]

_WRITES_MAX: Final = 30
_RETRY_SECONDS: Final = Backoff(first=0.05, limit=5.0)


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


class CacheWriter:
    """Runs writes in order. Its thread is a daemon, so a hung cache cannot keep a process alive."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._writes = queue.Queue[tuple[Sequence[Write], Future[bool]]](_BACKLOG_MAX)
        self._write_began: float | None = None
        """When the write in progress began; None while there is none."""
        self._is_failing = False
        threading.Thread(target=self._serve, name="raftq-results", daemon=True).start()

    def submit(self, *forms: Write) -> Future[bool]:
        """Queue a write and its shorter forms. The future tells whether one of them was stored."""
        done = Future[bool]()
        try:
            self._writes.put_nowait((forms, done))
        except queue.Full:
            log.warning("the cache %r does not respond", self._name)
            done.set_result(False)
        return done

    def stalled_seconds(self) -> float:
        began = self._write_began
        return 0.0 if began is None else time.monotonic() - began

    def _serve(self) -> None:
        while True:
            forms, done = self._writes.get()
            if done.set_running_or_notify_cancel():
                self._write_began = time.monotonic()
                is_stored = self._store(*forms)
                self._write_began = None
                done.set_result(is_stored)

    def _store(self, write: Write, *shorter: Write) -> bool:
        pauses = _WRITE_RETRY_SECONDS.pauses()
        refusals = 0
        while (problem := _problem_of(write)) is not None:
            is_refused = self._takes_writes()
            refusals += is_refused
            if refusals >= _REFUSALS_MAX and shorter:
                return self._store(*shorter)
            is_down = not is_refused and (self._is_failing or self.stalled_seconds() >= WRITE_TIMEOUT_SECONDS)
            if is_down or refusals >= _REFUSALS_MAX:
                self._is_failing = is_down
                log.warning("cannot write to the cache %r: %r", self._name, problem)
                return False
            time.sleep(next(pauses))
        self._is_failing = False
        return True

    def _takes_writes(self) -> bool:
        return _problem_of(lambda: caches[self._name].set("raftq:probe", "", 1)) is None


def _problem_of(write: Write) -> str | None:
    """Try a write, and describe its error if it fails."""
    try:
        try:
            write()
        finally:
            db.close_old_connections()
    except Exception as error:
        return describe(error)
    return None


def writer_of(name: str) -> CacheWriter:
    return _writer(name, os.getpid())  # A fork does not inherit the thread.


@cache
def _writer(name: str, _process: int) -> CacheWriter:
    return CacheWriter(name)


class CacheRecords:
    """The `RecordStore` for a cache. Writes go through a background thread."""

    def __init__(self, cache: str, options: BackendOptions, cluster: Callable[[], BackendQueues]) -> None:
        self._cluster = cluster
        self._cache = cache
        self._options = options

    def add_enqueued(self, record: TaskRecord, on_written: Callable[[], object]) -> None:
        def write() -> None:
            self._write(f"{record.id}:enqueued", record)
            on_written()

        writer = writer_of(self._cache)
        done = writer.submit(write)
        if writer.stalled_seconds() < WAIT_SECONDS:  # A hung cache must not cost every caller the whole wait.
            wait([done], WAIT_SECONDS)

    def add_started(self, record: TaskRecord, names: Sequence[str]) -> None:
        def write() -> None:
            latest = merged(self._read(f"{record.id}:started"), copy(record))  # The write may be repeated.
            for name in names:
                self._write(f"{name}:started", latest)

        writer_of(self._cache).submit(write)

    async def add_ended(self, details: bytes, names: Sequence[str]) -> None:
        def write(*, is_short: bool) -> None:
            record = decode_record(shortened(details, "the cache refuses it") if is_short else details)
            latest = merged(self._latest(record.id), record)
            for name in names:
                self._write(name, latest)

        forms = partial(write, is_short=False), partial(write, is_short=True)
        for pause in _RETRY_SECONDS.pauses():
            if await asyncio.wrap_future(writer_of(self._cache).submit(*forms)):
                return
            await asyncio.sleep(pause)

    def read(self, name: str) -> TaskRecords:
        return TaskRecords(self._latest(name), self._read(f"{name}:enqueued"))

    def _latest(self, name: str) -> TaskRecord | None:
        ended, started = self._read(name), self._read(f"{name}:started")
        return ended if started is None else merged(ended, started)

    def _key(self, name: str) -> str:
        return f"raftq:result:{self._options.queue_prefix}:{name}"

    def _read(self, name: str) -> TaskRecord | None:
        stored = caches[self._cache].get(self._key(name))
        if isinstance(stored, bytes):
            stored = opened(self._options, stored)
        return None if stored is None else decode_record(stored)

    def _write(self, name: str, record: TaskRecord) -> None:
        deferred = 0 if record.finished_at else max((record.run_after or 0) - time.time(), 0)
        seconds = math.ceil(self._options.results_ttl + deferred)
        _store(caches[self._cache], self._key(name), self._stored(record), seconds)

    def _stored(self, record: TaskRecord) -> str | bytes:
        """Return a record as text, or as bytes if it is encrypted."""
        text = encode_record(record)
        if not self._options.has_key_for(record.queue_name):
            return text
        plain = text.encode()
        stored = self._cluster().encryption.stored(record.queue_name, plain)
        return text if stored == plain else stored


def _store(cache: Any, key: str, text: str | bytes, seconds: int) -> None:
    """Write a cache entry, and retry if a database cache has silently dropped it, as SQLite does on conflict."""
    hides_errors = isinstance(cache, DatabaseCache)
    before = cache.get(key) if hides_errors else None
    for pause in islice(Backoff(first=0.005, limit=0.2).pauses(), _WRITES_MAX):
        cache.set(key, text, seconds)
        # Any change to the entry ends the retries, so that they cannot overwrite a later attempt's write.
        if not hides_errors or text == before or cache.get(key) != before:
            return
        time.sleep(pause)
    raise DatabaseError("the cache's table keeps refusing the write")
