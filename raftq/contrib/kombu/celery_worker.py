"""Gives the kombu transport the state of the Celery worker on raftq that this process belongs to.

That is the pool's free capacity, and whether the worker is stopping.
"""

import os
import select
import sys
from typing import Any, Final

from raftq.base.env.clock import monotonic_seconds
from raftq.base.env.process import process_id

GRACE_SECONDS: Final = 4.0
"""How long a stopping worker waits for a request. An election takes less."""
_OUTAGE_GRACE_SECONDS: Final = 0.5
_OUTAGE_SECONDS: Final = 10.0


class CeleryWorker:
    """A view of a worker's main process. `cluster` is the URL of the cluster to which it publishes."""

    def __init__(self, controller: Any, cluster: str = "") -> None:
        self.cluster = cluster
        self.event_exchange = controller.app.conf.event_exchange
        self.process = process_id()
        self._controller = controller
        self._state: Any = sys.modules.get("celery.worker.state")

    def runs_tasks_of(self, queue: str) -> bool:
        return queue in self._controller.app.amqp.queues.consume_from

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
        self._state.revoked.add(task_id)


class Shutdown:
    """Tells all processes of a worker that it is stopping, through a pipe that becomes readable.

    Pool processes get no signal in a warm shutdown. A forked one inherits this object, and a spawned one unpickles it.
    """

    def __init__(self, reader: int, writer: int | None = None) -> None:
        self._reader = reader
        self._writer = writer
        self._has_begun = False
        self._outage_until = 0.0

    def __reduce__(self) -> tuple[Any, ...]:
        from billiard import context, reduction  # noqa: PLC0415 - kombu works without Celery.

        if context.get_spawning_popen() is None:  # A task starts a process with another library.
            return type(None), ()
        return _join, (reduction.DupFd(self._reader),)

    def begin(self) -> None:
        if self._writer is not None and not self._has_begun:
            self._has_begun = True
            os.write(self._writer, b"\0")

    def grace_seconds(self) -> float | None:
        """How long a request may still take; None unless the worker is stopping."""
        if not (self._has_begun or (main() is None and select.select([self._reader], [], [], 0)[0])):
            return None
        return _OUTAGE_GRACE_SECONDS if monotonic_seconds() < self._outage_until else GRACE_SECONDS

    def note_outage(self) -> None:
        """Note that a request has used up its grace period, so that the next ones do not wait as long."""
        self._outage_until = monotonic_seconds() + _OUTAGE_SECONDS


def _join(reader: Any) -> None:
    """Attach a spawned pool process to its worker, before it loads the application."""
    global shutdown  # noqa: PLW0603
    shutdown = Shutdown(reader.detach())


def main() -> CeleryWorker | None:
    """Return the worker if this is its main process."""
    return current if current is not None and current.process == process_id() else None


current: CeleryWorker | None = None
shutdown: Shutdown | None = None
