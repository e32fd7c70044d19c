"""Writes to a cache on a thread of its own, so that one that fails or hangs holds up no task.

A database cache thereby also stays out of the caller's transaction.
"""

import logging
import os
import queue
import threading
from collections.abc import Callable
from functools import cache
from typing import Final

from django import db

from raftq.worker.logs import describe

log: Final = logging.getLogger("raftq.django")

_BACKLOG_MAX: Final = 2_000


class CacheWriter:
    """Runs writes in order. Its thread is a daemon, so a hung cache cannot keep a process alive."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._writes = queue.Queue[tuple[Callable[[], object], threading.Event]](_BACKLOG_MAX)
        self._overdue: threading.Event | None = None
        threading.Thread(target=self._serve, name="raftq-results", daemon=True).start()

    def submit(self, write: Callable[[], object]) -> threading.Event:
        """The event is set once the write has ended, well or not."""
        done = threading.Event()
        try:
            self._writes.put_nowait((write, done))
        except queue.Full:
            log.warning("a task's result is not stored: the cache %r does not respond", self._name)
            done.set()
        return done

    def wait(self, done: threading.Event, seconds: float) -> None:
        """Nobody waits behind a write that has already outlasted a wait."""
        if (self._overdue is None or self._overdue.is_set()) and not done.wait(seconds):
            self._overdue = done
            log.warning("the cache %r is slow, so the results of tasks are late", self._name)

    def _serve(self) -> None:
        while True:
            self._run(*self._writes.get())

    def _run(self, write: Callable[[], object], done: threading.Event) -> None:
        try:
            try:
                write()
            finally:
                db.close_old_connections()
        except Exception as error:
            problem = describe(error)
            log.warning("a task's result is not stored in the cache %r: %r", self._name, problem)
        done.set()


def writer_of(name: str) -> CacheWriter:
    return _writer(name, os.getpid())  # A fork does not inherit the thread.


@cache
def _writer(name: str, _process: int) -> CacheWriter:
    return CacheWriter(name)
