"""What the transport knows about the Celery worker that this process belongs to."""

import hashlib
import mmap
import sys
from collections.abc import Mapping
from typing import Any, Final

from raftq.env.clock import monotonic_seconds
from raftq.env.process import process_id

GRACE_SECONDS: Final = 4.0
"""How long a stopping worker waits for a request. An election takes less."""
_OUTAGE_GRACE_SECONDS: Final = 0.5
_OUTAGE_SECONDS: Final = 10.0
_FAILURE_SLOTS: Final = 1 << 16


class CeleryWorker:
    """Created in a worker's main process, and inherited by its pool processes."""

    def __init__(self, controller: Any) -> None:
        self._controller = controller
        self._tasks: Mapping[str, Any] = controller.app.tasks
        self._event_exchange: str = controller.app.conf.event_exchange
        self._main = process_id()
        self._state = sys.modules["celery.worker.state"]
        self._is_stopping = mmap.mmap(-1, 1)
        """Shared, because pool processes get no signal in a warm shutdown."""
        self._outage_until = 0.0
        self._failures = memoryview(mmap.mmap(-1, 8 * _FAILURE_SLOTS)).cast("d")
        """When tasks last failed to publish: a Bloom filter that pool processes share."""

    def is_event(self, exchange: str) -> bool:
        """Whether this is the main process publishing an event."""
        return exchange == self._event_exchange and self._main == process_id()

    def runs_tasks_of(self, queue: str) -> bool:
        """Whether this is the main process, and the queue feeds its pool."""
        return self._main == process_id() and queue in self._controller.app.amqp.queues.consume_from

    def size(self) -> int:
        """How many tasks can run at once. An autoscaler grows the pool only for reserved tasks."""
        controller = self._controller
        autoscaler = getattr(controller, "autoscaler", None)
        if autoscaler is not None:
            return int(autoscaler.max_concurrency)
        return int(controller.pool.num_processes or controller.concurrency)

    def counts(self) -> tuple[int, int]:
        """The reserved tasks, and those of them that are running."""
        return len(self._state.reserved_requests), len(self._state.active_requests)

    def progress(self, task_id: str) -> tuple[bool, bool]:
        """Whether the task is reserved, and whether it is running."""
        request = self._state.requests.get(task_id)
        return request in self._state.reserved_requests, request in self._state.active_requests

    def revoke(self, task_id: str) -> None:
        self._state.revoked.add(task_id)

    def acks_early(self, task_name: object) -> bool:
        return isinstance(task_name, str) and not getattr(
            self._tasks.get(task_name), "acks_late", True
        )

    def note_failed_publish(self, task_id: str) -> None:
        for slot in _slots(task_id):
            self._failures[slot] = monotonic_seconds()

    def failed_to_publish(self, task_id: str, since: float) -> bool:
        return self._failures[0] > since and all(
            self._failures[slot] > since for slot in _slots(task_id)
        )

    def note_shutdown(self) -> None:
        self._is_stopping[0] = 1

    def grace_seconds(self) -> float | None:
        """How long a request may still take; None unless the worker is stopping."""
        if self._main == process_id():
            exit_codes = self._state.should_stop, self._state.should_terminate
            self._is_stopping[0] = any(
                each is not None and each is not False for each in exit_codes
            )
        if not self._is_stopping[0]:
            return None
        return _OUTAGE_GRACE_SECONDS if monotonic_seconds() < self._outage_until else GRACE_SECONDS

    def note_outage(self) -> None:
        """A request has used up its grace period. The next ones need not wait as long."""
        self._outage_until = monotonic_seconds() + _OUTAGE_SECONDS


def _slots(task_id: str) -> tuple[int, ...]:
    """Every failure is also noted in slot 0, so that most lookups need no hash."""
    digest = hashlib.blake2b(task_id.encode(errors="replace"), digest_size=8).digest()
    return 0, *memoryview(digest).cast("H")


current: CeleryWorker | None = None
