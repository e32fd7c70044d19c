"""Stores the results of Django tasks in one of Django's caches, when `OPTIONS["results"]` names one.

The record that `enqueue` writes has a key of its own, so it cannot overwrite a worker's record.
"""

import math
import time
from collections.abc import Callable
from copy import copy
from itertools import islice
from typing import Any, Final

from django.core.cache import caches
from django.core.cache.backends.db import DatabaseCache
from django.db import DatabaseError

from raftq.base.backoff import Backoff
from raftq.contrib.django import cache_writer
from raftq.contrib.django.api import base
from raftq.contrib.django.cache_writer import writer_of
from raftq.contrib.django.encryption import opened
from raftq.contrib.django.options import BackendOptions
from raftq.contrib.django.queues import BackendQueues
from raftq.contrib.django.records import WAIT_SECONDS, TaskRecord, TaskRecords, decode_record, encode_record, merged
from raftq.worker.jobs import JobReport

_WRITES_MAX: Final = 30


class CacheRecords:
    """The `RecordStore` for a cache. Writes go through a background thread, and callers wait only briefly."""

    def __init__(self, cache: str, options: BackendOptions, cluster: Callable[[], BackendQueues]) -> None:
        self._cluster = cluster
        self._cache = cache
        self._options = options

    def add_enqueued(self, record: TaskRecord, on_written: Callable[[], object]) -> None:
        def write() -> None:
            self._write(f"{record.id}:enqueued", record)
            on_written()

        writer = writer_of(self._cache)
        writer.wait(writer.submit(write), WAIT_SECONDS)

    def update(self, record: TaskRecord, shared_id: str | None, report: JobReport, *, time_left: float | None) -> None:
        del report  # A cache that is down must not hold up the worker, so the wait here is limited.

        def write() -> None:
            latest = merged(self._read(record.id), copy(record))  # The write may be repeated.
            for name in filter(None, (record.id, shared_id)):
                self._write(name, latest)

        writer = writer_of(self._cache)
        done = writer.submit(write)
        if record.status != base.TaskResultStatus.RUNNING:
            wait_max = cache_writer.WRITE_TIMEOUT_SECONDS
            writer.wait(done, wait_max if time_left is None else min(time_left / 2, wait_max))
        elif time_left is None:
            writer.wait(done, WAIT_SECONDS)
        else:
            done.wait(min(time_left / 4, WAIT_SECONDS / 50))

    def read(self, name: str) -> TaskRecords:
        return TaskRecords(self._read(name), self._read(f"{name}:enqueued"))

    def flush(self, seconds: float) -> None:
        writer_of(self._cache).flush(seconds)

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
