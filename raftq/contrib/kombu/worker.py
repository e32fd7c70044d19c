"""Gives the kombu transport the state of the Celery worker that this process belongs to.

That is the pool's free capacity, whether the worker is stopping, and which tasks could not publish in an outage.
"""

import hashlib
import mmap
import os
import sys
import tempfile
import weakref
from typing import Any, Final

from raftq.base.env.clock import monotonic_seconds
from raftq.base.env.process import process_id

GRACE_SECONDS: Final = 4.0
"""How long a stopping worker waits for a request. An election takes less."""
_OUTAGE_GRACE_SECONDS: Final = 0.5
_OUTAGE_SECONDS: Final = 10.0
_FAILURE_SLOTS: Final = 1 << 16
_SHARED_BYTES: Final = 8 * _FAILURE_SLOTS + 1


class CeleryWorker:
    """A view of one Celery worker. Its main process creates it, and the pool's processes share its memory file.

    A forked process inherits this object. A spawned one unpickles it, and has no `controller`.
    """

    def __init__(self, controller: Any, shared: int | None = None) -> None:
        self._controller = controller
        self._event_exchange = controller and controller.app.conf.event_exchange
        self._main = None if controller is None else process_id()
        self._state: Any = sys.modules.get("celery.worker.state")
        self._outage_until = 0.0
        self._shared = _unnamed_file() if shared is None else shared
        weakref.finalize(self, os.close, self._shared)
        memory = memoryview(mmap.mmap(self._shared, _SHARED_BYTES))
        self._is_stopping = memory[-1:]
        """Shared, because pool processes get no signal in a warm shutdown."""
        self._failures = memory[:-1].cast("d")
        """When tasks last failed to publish, as a Bloom filter."""

    def __reduce__(self) -> tuple[Any, ...]:
        from billiard import context, reduction  # noqa: PLC0415 - kombu works without Celery.

        if context.get_spawning_popen() is None:  # A task starts a process with another library.
            return type(None), ()
        return _join, (reduction.DupFd(self._shared),)

    def is_main(self) -> bool:
        return self._main == process_id()

    def is_event(self, exchange: str) -> bool:
        """Whether this is the main process publishing an event."""
        return exchange == self._event_exchange and self.is_main()

    def runs_tasks_of(self, queue: str) -> bool:
        """Whether this is the main process, and the queue feeds its pool."""
        return self.is_main() and queue in self._controller.app.amqp.queues.consume_from

    def size(self) -> int:
        """How many tasks can run at once. An autoscaler grows the pool only for reserved tasks."""
        pool, autoscaler = self._controller.pool, getattr(self._controller, "autoscaler", None)
        if autoscaler is not None and hasattr(pool, "grow"):
            return int(autoscaler.max_concurrency)
        if getattr(pool, "is_green", False):
            # Before Celery 5.7, `num_processes` counts only the busy greenlets.
            return int(pool._pool.size)  # noqa: SLF001
        return int(getattr(pool, "num_processes", 0))  # A stopped prefork pool has none.

    def counts(self) -> tuple[int, int]:
        """The reserved tasks, and those of them that are running."""
        running = len(self._state.active_requests)
        # After reconnecting, Celery 5.5 no longer counts its running tasks as reserved.
        return max(len(self._state.reserved_requests), running), running

    def progress(self, task_id: str) -> tuple[bool, bool]:
        """Whether the task is reserved, and whether it is running."""
        request = self._state.requests.get(task_id)
        return request in self._state.reserved_requests, request in self._state.active_requests

    def revoke(self, task_id: str) -> None:
        if self.is_main():
            self._state.revoked.add(task_id)

    def acks_early(self, task_name: object) -> bool:
        if not self.is_main() or not isinstance(task_name, str):
            return False
        return not getattr(self._controller.app.tasks.get(task_name), "acks_late", True)

    def note_failed_publish(self, task_id: str) -> None:
        for slot in _slots(task_id):
            self._failures[slot] = monotonic_seconds()

    def failed_to_publish(self, task_id: str, since: float) -> bool:
        return self._failures[0] > since and all(self._failures[slot] > since for slot in _slots(task_id))

    def note_shutdown(self) -> None:
        self._is_stopping[0] = 1

    def grace_seconds(self) -> float | None:
        """How long a request may still take; None unless the worker is stopping."""
        if self.is_main():
            exit_codes = self._state.should_stop, self._state.should_terminate
            self._is_stopping[0] = any(each is not None and each is not False for each in exit_codes)
        if not self._is_stopping[0]:
            return None
        return _OUTAGE_GRACE_SECONDS if monotonic_seconds() < self._outage_until else GRACE_SECONDS

    def note_outage(self) -> None:
        """Note that a request has used up its grace period, so that the next ones do not wait as long."""
        self._outage_until = monotonic_seconds() + _OUTAGE_SECONDS


def _unnamed_file() -> int:
    """A descriptor for shared memory, which is freed with its last process, even after a kill."""
    if hasattr(os, "memfd_create"):  # It needs no writable directory.
        descriptor = os.memfd_create("raftq-celery")
    else:
        descriptor, path = tempfile.mkstemp()
        os.unlink(path)  # noqa: PTH108
    os.ftruncate(descriptor, _SHARED_BYTES)
    return descriptor


def _join(shared: Any) -> None:
    """Attach a spawned pool process to the worker's shared memory, before it loads the application."""
    global current  # noqa: PLW0603
    current = CeleryWorker(None, shared.detach())


def _slots(task_id: str) -> tuple[int, ...]:
    """Return a task's slots in the Bloom filter. All include slot 0, so that most lookups need no hash."""
    digest = hashlib.blake2b(task_id.encode(errors="replace"), digest_size=8).digest()
    return 0, *memoryview(digest).cast("H")


current: CeleryWorker | None = None
