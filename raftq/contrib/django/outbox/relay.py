"""Sends the rows of the transactional outbox to the cluster.

Django's `enqueue` inserts the task's row, and sends it once it has committed. If the send fails or must wait for an
earlier task with its key, the row stays for the relay: a thread in each worker.

Every worker relays all rows of its backend, with a thread for each database, each queue's oldest first. An outage
pauses a queue and leaves its rows in order. A row that the cluster refuses is postponed, so that it blocks only
its own key, and only on a queue that is ordered by key.
"""

import asyncio
import logging
import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from asgiref.sync import sync_to_async
from django import db
from django.utils import timezone

from raftq.base.backoff import Backoff
from raftq.contrib.django import enqueueing
from raftq.contrib.django.backend_queues import BackendQueues, opened
from raftq.contrib.django.enqueueing import OutgoingTask
from raftq.contrib.django.outbox.rows import UNSENDABLE, OutboxRows, record_of_row
from raftq.contrib.django.task_results import ResultStore
from raftq.errors import QueueFull, RaftqError
from raftq.jobs.calls.format import decode
from raftq.worker.soft_limits import reraising_soft_limit

log: Final = logging.getLogger("raftq.django")

SEND_SECONDS: Final = 2.0
"""How long the process that has committed a task tries to send it."""

RELAY_AFTER_SECONDS: Final = 30.0
"""How long the workers leave a new row to that process."""

_PAUSE_SECONDS: Final = Backoff(first=1.0, limit=10.0)

_KEY_WAIT_PAUSES_SECONDS: Final = (0.005, 0.01, 0.02, 0.04, 0.08, 0.16, 0.16)
"""Web requests that enqueue with one key at the same time wait for each other. The relay would take seconds."""

RELAY_SEND_SECONDS: Final = 5.0
"""The timeout of a send, and so the longest that one unavailable queue holds up the others."""

_POLL_SECONDS: Final = 2.0
_TABLE_POLL_SECONDS: Final = 15.0
"""How often a database without the table is asked again. A migration can add it at any time."""
_DATABASE_RETRY_SECONDS: Final = Backoff(first=0.5, limit=15.0)
_REFUSAL_SECONDS: Final = Backoff(first=5.0, limit=300.0)
_REPORT_SECONDS: Final = 60.0
_NEGLECT_SECONDS: Final = 300.0
_STOP_SECONDS: Final = 0.5
_BATCH_ROWS: Final = 50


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
        if not enqueueing.reports_commits(connection):
            self._rows.insert(outgoing, relay_after_seconds=0)
            return False
        open_connections = enqueueing.open_transactions()
        self._rows.insert(outgoing, relay_after_seconds=RELAY_AFTER_SECONDS)
        if not open_connections:
            return True
        send = partial(self._send_if_committed, outgoing)
        enqueueing.after_commit(open_connections, outgoing.result, send, is_in_outbox=True)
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


class OutboxRelay:
    """Relays the rows of one backend in one database."""

    def __init__(self, rows: OutboxRows, cluster: BackendQueues, results: ResultStore) -> None:
        self._rows = rows
        self._cluster = cluster
        self._results = results
        self._outages = QueueCircuitBreakers()
        self._stopping = threading.Event()
        self._reported_at = -math.inf
        self._postponed: set[int] = set()
        """The rows that have waited for their keys since the last pause.

        If many wait, the first are due again before the last are postponed, so `relay_all` would never end.
        """

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the relay on a thread during the block. A stop hardly waits: an unsent row stays for another worker."""
        thread = threading.Thread(target=self._run, name="raftq-outbox", daemon=True)
        thread.start()
        try:
            yield
        finally:
            self._stopping.set()
            thread.join(_STOP_SECONDS)

    def _run(self) -> None:
        pause = 0.0
        retry_pause = 0.0
        while not self._stopping.wait(pause):
            try:
                with self._connected():
                    pause = self._run_round()
            except Exception as error:
                log.warning("cannot relay the outbox in %r, and will try again: %s", self._rows.database, str(error))
                retry_pause = _DATABASE_RETRY_SECONDS.after(retry_pause)
                pause = retry_pause
            else:
                retry_pause = 0.0
        db.connections.close_all()

    def _run_round(self) -> float:
        """Return the seconds until the next round."""
        if not self._rows.has_table():
            return _TABLE_POLL_SECONDS
        self._report_backlog()
        return 0.0 if self.relay_due_rows() else _POLL_SECONDS

    @contextmanager
    def _connected(self) -> Iterator[None]:
        """Treat a round as Django treats a web request, and test a kept connection before its first query."""
        connection = self._rows.connection
        try:
            connection.health_check_enabled = True
            # With "AUTOCOMMIT": False, nothing would commit the deletions.
            connection.set_autocommit(True)
            yield
            db.close_old_connections()
        except Exception:
            # A connection can pass the test and still be useless, like one to a demoted database primary.
            with suppress(db.Error):
                connection.close()
            raise

    def relay_all(self) -> None:
        """Send the rows that are due, as far as the cluster takes them. Raises: the database's error."""
        has_more = True
        while has_more:
            with self._connected():
                has_more = self._rows.has_table() and self.relay_due_rows()

    def relay_due_rows(self) -> bool:
        """Send a batch for each queue, and return whether more rows may be due."""
        has_more = False
        for queue_name in self._rows.due_queues():
            if self._outages.is_paused(queue_name):
                continue
            self._rows.require_writable()
            batch = self._rows.due(queue_name, limit=_BATCH_ROWS)
            is_repeat = self._postponed.issuperset(row.id for row in batch)
            is_finished = all(self._relay(row) for row in self._in_key_order(batch))
            if is_finished and len(batch) == _BATCH_ROWS and not is_repeat:
                has_more = True
        if not has_more:
            self._postponed.clear()
        return has_more

    def _in_key_order(self, batch: list[Any]) -> Iterator[Any]:
        """Yield each row after the earlier ones of its key, or postpone it if one of them must wait.

        The caller deletes or postpones each row before it takes the next.
        """
        tried: set[int] = set()
        for row in batch:
            while row.id not in tried:
                earlier = self._predecessor(row)
                if earlier is not None and (earlier.id in tried or not earlier.is_due):
                    self._rows.postpone_key(row, seconds=_POLL_SECONDS)
                    self._postponed.add(row.id)
                    break
                first = earlier or row
                tried.add(first.id)
                yield first

    def _predecessor(self, row: Any) -> Any:
        """Return the earlier row with the same key that must be sent first on a key-ordered queue, or None."""
        if not self._keeps_order(row) or (earlier := self._rows.first_before(row)) is None:
            return None
        if self._cluster.queues.known(row.queue_name) is None:
            # Otherwise a new worker would hold up a key of a queue that has no order.
            with suppress(RaftqError, QueueUnavailable), self._outages.watching(row.queue_name):
                self._cluster.summary(row.queue_name)
        return earlier if self._keeps_order(row) else None

    def _keeps_order(self, row: Any) -> bool:
        return row.key is not None and self._cluster.may_order_by_key(row.queue_name)

    def _relay(self, row: Any) -> bool:
        """Return whether to go on with the next row of its queue."""
        if self._stopping.is_set() or self._outages.is_paused(row.queue_name):
            return False
        try:
            with self._outages.watching(row.queue_name):
                self._send(row)
        except Exception as error:
            is_temporary = isinstance(error, RaftqError) and error.retriable
            # A queue can be full for only some tasks, such as the deferred ones.
            if is_temporary and not isinstance(error, QueueFull):
                log.warning("cannot relay to the queue %r yet: %s", row.queue_name, str(error))
                self._rows.note_error(row.task_id, error)
            else:
                self._refuse(row, error)
            return not is_temporary
        # If the row is gone, another worker is ahead. Following it would send every row twice.
        return self._rows.delete(row.task_id)

    def _send(self, row: Any) -> None:
        stored = bytes(row.body)
        body = opened(self._cluster.options, stored)
        key = None if row.key is None else bytes(row.key)
        call = decode(body)
        receipt = self._cluster.send(
            row.queue_name,
            call,
            body,
            key,
            is_repeatable=True,
            is_stored_work=body == stored,
            checks_key=key is not None,  # During an outage, `enqueue` could not.
        )
        if self._results.records is not None:
            self._results.add_sent(record_of_row(row, self._cluster.options), call, receipt)

    def _refuse(self, row: Any, error: Exception) -> None:
        pause = _REFUSAL_SECONDS.pause(row.refusals)
        log.error(
            "the task %s, id %s, was refused, and stays in the outbox: %s", row.task_path, row.task_id, str(error)
        )
        if self._keeps_order(row) and not isinstance(error, UNSENDABLE):
            log.warning("later tasks with the key of the task %s wait in the outbox", row.task_id)
        self._rows.refuse(row.task_id, error, relay_after_seconds=pause)

    def _report_backlog(self) -> None:
        if time.monotonic() - self._reported_at < _REPORT_SECONDS:
            return
        backlog = self._rows.backlog()
        self._reported_at = time.monotonic()
        if backlog.oldest_seconds > RELAY_AFTER_SECONDS:
            log.warning(
                "the outbox holds %d tasks, and the oldest has waited %d s", backlog.rows, backlog.oldest_seconds
            )
        for alias in self._rows.neglected_backends(overdue_seconds=_NEGLECT_SECONDS):
            log.warning(
                "the outbox holds overdue tasks of the backend %r; run a worker for it, or if it was "
                "renamed, update the column `backend` of raftq_outbox",
                alias,
            )
