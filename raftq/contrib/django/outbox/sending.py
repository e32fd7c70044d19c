"""Django's `enqueue` with a transactional outbox: inserts the task's row, and sends it once it has committed.

If the send fails or must wait for an earlier task with its key, the row stays for the workers' relay.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from asgiref.sync import sync_to_async
from django.utils import timezone

from raftq.base.backoff import Backoff
from raftq.contrib.django import transactions
from raftq.contrib.django.enqueueing import OutgoingTask
from raftq.contrib.django.outbox.rows import OutboxRows
from raftq.contrib.django.queues import BackendQueues
from raftq.errors import RaftqError
from raftq.worker.soft_limits import reraising_soft_limit

log: Final = logging.getLogger("raftq.django")

SEND_SECONDS: Final = 2.0
"""How long the process that has committed a task tries to send it."""

RELAY_AFTER_SECONDS: Final = 30.0
"""How long the workers leave a new row to that process."""

_PAUSE_SECONDS: Final = Backoff(first=1.0, limit=10.0)

_KEY_WAIT_PAUSES_SECONDS: Final = (0.005, 0.01, 0.02, 0.04, 0.08, 0.16, 0.16)
"""Web requests that enqueue with one key at the same time wait for each other. The relay would take seconds."""


class _Outage(NamedTuple):
    """Why a queue's circuit breaker is open, and until when."""

    problem: str
    pause_seconds: float
    until: float


class QueueUnavailable(Exception):
    """A send was not tried, because an earlier one to its queue has just failed."""


class EarlierTaskWaits(Exception):
    """A send was not tried, because the outbox has an earlier task with its key."""


class EarlierTaskIsBeingSent(EarlierTaskWaits):
    """The earlier task is new and has not failed, so it will probably be sent very soon."""


class QueueCircuitBreakers:
    """A circuit breaker for each queue.

    Without it, every task would wait for its own timeout, and a request with many tasks would
    outlast the web server's limit.
    """

    def __init__(self) -> None:
        self._by_queue: dict[str, _Outage] = {}

    def is_paused(self, queue_name: str) -> bool:
        outage = self._by_queue.get(queue_name)
        return outage is not None and time.monotonic() < outage.until

    @contextmanager
    def watching(self, queue_name: str) -> Iterator[None]:
        """Wrap a send. Raises: QueueUnavailable while the queue is paused."""
        last = self._by_queue.get(queue_name)
        if last is not None and self.is_paused(queue_name):
            raise QueueUnavailable(last.problem)
        try:
            yield
        except RaftqError as error:
            if error.retriable:
                pause = _PAUSE_SECONDS.after(last.pause_seconds if last else 0.0)
                self._by_queue[queue_name] = _Outage(
                    problem=str(error), pause_seconds=pause, until=time.monotonic() + pause
                )
            raise
        self._by_queue.pop(queue_name, None)


_outages: Final = WeakKeyDictionary[BackendQueues, QueueCircuitBreakers]()
"""Django makes a backend for each thread and request, so these are kept with the shared client."""


class Outbox:
    """The outbox as `enqueue` uses it. `announce` sends `task_enqueued` for a result."""

    def __init__(self, rows: OutboxRows, cluster: BackendQueues, announce: Callable[[Any], object]) -> None:
        self._rows = rows
        self._cluster = cluster
        self._announce = announce
        self._outages = _outages.setdefault(cluster, QueueCircuitBreakers())

    def enqueue(self, outgoing: OutgoingTask) -> None:
        """Insert the task's row, and send it after the commit. Raises: RaftqError if invalid, or a database error."""
        if self._add(outgoing):
            self._settle(outgoing, self._wait_for_earlier_tasks(outgoing) or self._send(outgoing))

    async def aenqueue(self, outgoing: OutgoingTask) -> None:
        """Enqueue from async code. The queries run on the thread that owns the transactions, but the send does not."""
        if await sync_to_async(self._add)(outgoing):
            failure = await self._await_earlier_tasks(outgoing) if outgoing.key else None
            if failure is None:
                failure = await sync_to_async(self._send, thread_sensitive=False)(outgoing)
            await sync_to_async(self._settle)(outgoing, failure)

    def _add(self, outgoing: OutgoingTask) -> bool:
        """Insert the row, and return whether it has committed, so that the caller must send it now."""
        outgoing.cluster = self._cluster
        outgoing.check()
        connection = self._rows.connection
        if not transactions.reports_commits(connection):
            self._rows.insert(outgoing, relay_after_seconds=0)
            return False
        open_connections = transactions.open_transactions()
        self._rows.insert(outgoing, relay_after_seconds=RELAY_AFTER_SECONDS)
        if not open_connections:
            return True
        send = partial(self._send_if_committed, outgoing)
        transactions.after_commit(open_connections, outgoing.result, send, is_in_outbox=True)
        return False

    def _send_if_committed(self, outgoing: OutgoingTask) -> None:
        """Send the task if its row exists. Django also runs the commit callbacks of work that was undone.

        That happens after `savepoint_rollback`, and when PostgreSQL turns the commit of a failed
        transaction into a rollback.
        """
        try:
            is_committed = self._rows.exists(outgoing.result.id)
        except Exception as error:
            _warn_of_leftover(outgoing, error)
            return
        if is_committed:
            self._settle(outgoing, self._wait_for_earlier_tasks(outgoing) or self._send(outgoing))

    def _wait_for_earlier_tasks(self, outgoing: OutgoingTask) -> Exception | None:
        """Return the obstacle that remains after a short wait for other senders."""
        for pause in _KEY_WAIT_PAUSES_SECONDS:
            obstacle = self._obstacle(outgoing)
            if not isinstance(obstacle, EarlierTaskIsBeingSent):
                return obstacle
            time.sleep(pause)
        return self._obstacle(outgoing)

    async def _await_earlier_tasks(self, outgoing: OutgoingTask) -> Exception | None:
        """Wait like `_wait_for_earlier_tasks`, but not on the database's thread, which the other senders need."""
        for pause in _KEY_WAIT_PAUSES_SECONDS:
            obstacle = await sync_to_async(self._obstacle)(outgoing)
            if not isinstance(obstacle, EarlierTaskIsBeingSent):
                return obstacle
            await asyncio.sleep(pause)
        return await sync_to_async(self._obstacle)(outgoing)

    @reraising_soft_limit()
    def _obstacle(self, outgoing: OutgoingTask) -> Exception | None:
        """Return why the task must wait for an earlier one with its key, or None. It makes no cluster request."""
        queue_name = outgoing.result.task.queue_name
        if outgoing.key is None or not self._cluster.may_order_by_key(queue_name):
            return None
        try:
            row = self._rows.find(outgoing.result.id)
            earlier = row and self._rows.first_before(row)
        except Exception as error:
            return error
        if earlier is None:
            return None
        is_new = abs(timezone.now() - earlier.created_at).total_seconds() < SEND_SECONDS
        if is_new and not earlier.error and not earlier.is_due:
            return EarlierTaskIsBeingSent(f"it follows the task {earlier}")
        return EarlierTaskWaits(f"it follows the task {earlier}")

    def _send(self, outgoing: OutgoingTask) -> Exception | None:
        """Send the task, and return the error if that fails. It does not use the outbox's database."""
        try:
            with self._outages.watching(outgoing.result.task.queue_name):
                outgoing.send(is_repeatable=True)
        except Exception as error:
            return error
        return None

    @reraising_soft_limit()  # `aenqueue` runs this on the thread of a plain task that has called it.
    def _settle(self, outgoing: OutgoingTask, failure: Exception | None) -> None:
        try:
            if failure is None:
                self._rows.delete(outgoing.result.id)
            else:
                self._rows.leave_to_relay(outgoing.result.id, failure)
        except Exception as error:
            failure = failure or error
        if failure is not None and not isinstance(failure, EarlierTaskWaits):
            _warn_of_leftover(outgoing, failure)
        self._announce(outgoing.result)


def _warn_of_leftover(outgoing: OutgoingTask, error: Exception) -> None:
    log.warning(
        "the task %s, id %s, stays in the outbox for a worker to relay: %s",
        outgoing.call.task,
        outgoing.call.id,
        str(error),
    )
