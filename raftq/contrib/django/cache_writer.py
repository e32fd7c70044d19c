"""Writes Django task results to a cache on a background thread, so that a hung cache cannot block a caller.

A database cache thereby also stays out of the caller's transaction.

Rules:
1. A caller waits for its write, so a slow cache slows it down instead of filling the backlog.
2. Nobody waits behind a write that has already taken longer than they would wait. Otherwise a hung
   cache would cost every task the whole wait.
3. A write that fails is repeated for `WRITE_TIMEOUT_SECONDS`. Once one has been given up, the following ones
   get a single try each until one succeeds, so a cache that is down does not stall the writer again.
4. A write that keeps failing while the cache takes others is given up early. Otherwise each value that
   is too large for the cache would hold up all tasks of the process for `WRITE_TIMEOUT_SECONDS`.
"""

import logging
import os
import queue
import threading
import time
from collections.abc import Callable
from functools import cache
from typing import Final

from django import db
from django.core.cache import caches

from raftq.base.backoff import Backoff
from raftq.worker.logs import describe

log: Final = logging.getLogger("raftq.django")

WRITE_TIMEOUT_SECONDS: Final = 10.0
"""How long a worker waits for one write, and how long a failing write is repeated."""

_BACKLOG_MAX: Final = 20_000
_REFUSALS_MAX: Final = 5
_RETRY_SECONDS: Final = Backoff(first=0.01, limit=0.5)


class CacheWriter:
    """Runs writes in order. Its thread is a daemon, so a hung cache cannot keep a process alive."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._writes = queue.Queue[tuple[Callable[[], object], threading.Event]](_BACKLOG_MAX)
        self._write_began: float | None = None
        """When the write in progress began; None while there is none."""
        self._is_failing = False
        self._last_submitted: threading.Event | None = None
        self._submitting = threading.Lock()
        threading.Thread(target=self._serve, name="raftq-results", daemon=True).start()

    def submit(self, write: Callable[[], object]) -> threading.Event:
        """Queue a write, and return an event that is set once it has ended, successfully or not."""
        done = threading.Event()
        try:
            with self._submitting:
                self._writes.put_nowait((write, done))
                self._last_submitted = done
        except queue.Full:
            log.warning("a task's result is not stored: the cache %r does not respond", self._name)
            done.set()
        return done

    def wait(self, done: threading.Event, seconds: float) -> None:
        if self._stalled_seconds() < seconds and not done.wait(seconds):
            log.warning("the cache %r is slow, so the results of tasks are late", self._name)

    def flush(self, seconds: float) -> None:
        """Wait for the pending writes."""
        last = self._last_submitted
        if last is not None and not last.wait(seconds):
            log.warning("stopping before the cache %r has stored all results", self._name)

    def _stalled_seconds(self) -> float:
        began = self._write_began
        return 0.0 if began is None else time.monotonic() - began

    def _serve(self) -> None:
        while True:
            self._run(*self._writes.get())

    def _run(self, write: Callable[[], object], done: threading.Event) -> None:
        self._write_began = time.monotonic()
        problem = self._repeat(write)
        self._is_failing = problem is not None
        if problem is not None:
            log.warning("a task's result is not stored in the cache %r: %r", self._name, problem)
        self._write_began = None
        done.set()

    def _repeat(self, write: Callable[[], object]) -> str | None:
        """Run a write with retries (rules 3 and 4), and describe the last error if it is given up."""
        pauses = _RETRY_SECONDS.pauses()
        refusals = 0
        while (problem := _problem_of(write)) is not None:
            if self._is_failing or self._stalled_seconds() >= WRITE_TIMEOUT_SECONDS:
                break
            if self._takes_writes():
                refusals += 1
            if refusals >= _REFUSALS_MAX:
                break
            time.sleep(next(pauses))
        return problem

    def _takes_writes(self) -> bool:
        return _problem_of(lambda: caches[self._name].set("raftq:probe", "", 1)) is None


def _problem_of(write: Callable[[], object]) -> str | None:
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
