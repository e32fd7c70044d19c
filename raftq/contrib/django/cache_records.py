"""Stores the results of Django tasks in one of Django's caches, when `OPTIONS["results"]` names one.

An enqueue, a start and an end are written by different processes. Each has its own key, so that a late write
cannot replace a later state.
"""

import asyncio
import math
import time
from collections.abc import Callable, Sequence
from concurrent.futures import wait
from copy import copy
from functools import partial
from itertools import islice
from typing import Any, Final

from django.core.cache import caches
from django.core.cache.backends.db import DatabaseCache
from django.db import DatabaseError

from raftq.base.backoff import Backoff
from raftq.contrib.django.cache_writer import writer_of
from raftq.contrib.django.encryption import opened
from raftq.contrib.django.options import BackendOptions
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

_WRITES_MAX: Final = 30
_RETRY_SECONDS: Final = Backoff(first=0.05, limit=5.0)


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
