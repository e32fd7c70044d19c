"""Writes Django task results to a cache on a background thread, so that a hung cache cannot block a caller.

A database cache thereby also stays out of the caller's transaction.

Rules:
1. A write that fails is repeated for `WRITE_TIMEOUT_SECONDS`. Once one has been given up, the following ones
   get a single try each until one succeeds, so a cache that is down does not stall the writer again.
2. A write that keeps failing while the cache takes others is replaced by its shorter form. Otherwise a value
   that is too large for the cache would hold up its task for ever.
"""

import logging
import os
import queue
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import cache
from typing import Final

from django import db
from django.core.cache import caches

from raftq.base.backoff import Backoff
from raftq.worker.logs import describe

log: Final = logging.getLogger("raftq.django")

WRITE_TIMEOUT_SECONDS: Final = 10.0

_BACKLOG_MAX: Final = 20_000
_REFUSALS_MAX: Final = 5
_RETRY_SECONDS: Final = Backoff(first=0.01, limit=0.5)

Write = Callable[[], object]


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
        pauses = _RETRY_SECONDS.pauses()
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
