"""Holds a task back until the caller's database transactions have committed.

Django drops a commit's remaining callbacks once one raises, and tells nobody. So a connection's
method that runs them is wrapped, and the wrapper sends or logs each task that they held.
"""

import logging
from collections.abc import Callable
from functools import cache, partial
from typing import Any, Final, NamedTuple

from django import db

from raftq.errors import RaftqError

log: Final = logging.getLogger("raftq.django")


def open_transactions() -> list[Any]:
    """This thread's connections that are inside `atomic`, or else those with autocommit off."""
    connections = db.connections.all(initialized_only=True)
    atomic = [each for each in connections if each.in_atomic_block]
    return atomic or [each for each in connections if each.connection and not each.autocommit]


def reports_commits(connection: Any) -> bool:
    """With autocommit off, the program commits by itself, and Django runs no callback then."""
    if connection.in_atomic_block:
        return bool(connection.commit_on_exit)
    return bool(connection.get_autocommit())


class _Queue(NamedTuple):
    backend: str
    name: str


class _Pending:
    """One task. `waiting` has the aliases of the databases that have yet to commit."""

    def __init__(
        self, result: Any, send: Callable[[], None], waiting: set[str], *, is_in_outbox: bool
    ) -> None:
        self.queue = _Queue(backend=result.backend, name=result.task.queue_name)
        self.is_in_outbox = is_in_outbox
        self.failure: RaftqError | None = None
        self._result = result
        self._send = send
        self._waiting = waiting
        self._has_ended = False

    def commit(self, alias: str, outages: dict[_Queue, RaftqError]) -> None:
        """It skips a queue in `outages`, which would cost another timeout."""
        is_last = self._waiting == {alias}
        self._waiting.discard(alias)
        if not is_last:
            return
        if not self.is_in_outbox:
            self.failure = outages.get(self.queue)
        if self.failure is None:
            try:
                self._send()
            except RaftqError as error:
                self.failure = error
                if error.retriable:
                    outages[self.queue] = error
        self._has_ended = True
        if self.failure is not None:
            self._log_loss(str(self.failure))

    def log_if_lost(self, alias: str, error: BaseException) -> None:
        """`error` has ended the callbacks of that database's commit."""
        if self._has_ended or self.is_in_outbox:
            return
        if alias in self._waiting:
            self._log_loss(f"an earlier on_commit callback raised {error!r}")
            self._has_ended = True
        elif not self._waiting:
            self._log_loss(f"its send was interrupted by {error!r}")
            self._has_ended = True

    def _log_loss(self, reason: str) -> None:
        log.error(
            "cannot enqueue the task %s, id %s, after its commit: %s",
            self._result.task.module_path,
            self._result.id,
            reason,
        )


class _Callback:
    """What one database's commit does for one task."""

    def __init__(self, task: _Pending, alias: str) -> None:
        self.task = task
        self._alias = alias

    def __call__(self) -> None:
        self.task.commit(self._alias, {})
        if self.task.failure is not None:
            raise self.task.failure


def after_commit(
    connections: list[Any], result: Any, send: Callable[[], None], *, is_in_outbox: bool = False
) -> None:
    """Call `send` when the last of them commits, and never if one rolls back.

    Raises: TransactionManagementError outside `atomic`, where Django reports no commit.
    """
    aliases = {connection.alias for connection in connections}
    task = _Pending(result, send, aliases, is_in_outbox=is_in_outbox)
    for connection in connections:
        connection.on_commit(_Callback(task, connection.alias))
        connection.run_and_clear_commit_hooks = partial(_run_callbacks, connection)


def _run_callbacks(connection: Any) -> None:
    callbacks = [callback for _savepoints, callback, _robust in connection.run_on_commit]
    tasks = [callback.task for callback in callbacks if isinstance(callback, _Callback)]
    try:
        type(connection).run_and_clear_commit_hooks(connection)
    except BaseException as error:
        try:
            # A process that is told to exit, as by gunicorn's timeout, has no time for more sends.
            if isinstance(error, Exception):
                _send_remaining(tasks, connection.alias, error)
        finally:
            for task in tasks:
                task.log_if_lost(connection.alias, error)
        raise


def _send_remaining(tasks: list[_Pending], alias: str, error: Exception) -> None:
    """One task's failure does not drop the others, and nothing drops a task in the outbox.

    After a foreign callback's error, the other tasks are dropped like any of Django's callbacks.
    """
    failed = [task for task in tasks if task.failure is error]
    outages: dict[_Queue, RaftqError] = {}
    if isinstance(error, RaftqError) and error.retriable:
        outages = {task.queue: error for task in failed}
    for task in tasks:
        if failed or task.is_in_outbox:
            task.commit(alias, outages)


@cache
def warn_once(alias: str) -> None:
    log.warning(
        "a task was enqueued inside a database transaction, so it can run before the commit or "
        'after a rollback; set "enqueue_on_commit" in TASKS[%r]["OPTIONS"] to True, or to False to '
        "keep this behaviour",
        alias,
    )
