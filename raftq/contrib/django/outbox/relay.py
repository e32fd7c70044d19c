"""The relay of the transactional outbox: a worker's thread that sends the tasks which `enqueue` could not send.

Every worker relays all rows of its backend, with a thread for each database, each queue's oldest first. An outage
pauses a queue and leaves its rows in order. A row that the cluster refuses is postponed, so that it blocks only
its own key, and only on a queue that is ordered by key.
"""

import logging
import math
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

from django import db

from raftq.base.backoff import Backoff
from raftq.contrib.django.encryption import opened
from raftq.contrib.django.outbox.records import record_of_row
from raftq.contrib.django.outbox.rows import UNSENDABLE, OutboxRows
from raftq.contrib.django.outbox.sending import RELAY_AFTER_SECONDS, QueueCircuitBreakers, QueueUnavailable
from raftq.contrib.django.queues import BackendQueues
from raftq.contrib.django.results import ResultStore
from raftq.errors import QueueFull, RaftqError
from raftq.jobs.calls.format import decode

log: Final = logging.getLogger("raftq.django")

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
        receipt = self._cluster.send(row.queue_name, call, body, key, is_repeatable=True, is_stored_work=body == stored)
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
