"""Holds a task back until the caller's database transactions have committed."""

import logging
from collections.abc import Callable
from functools import cache, partial
from itertools import count
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakValueDictionary

from django import db

from raftq.errors import RaftqError

log: Final = logging.getLogger("raftq.django")


def open_transactions() -> list[Any]:
    """This thread's connections that are inside `atomic`, or else those with autocommit off."""
    connections = db.connections.all(initialized_only=True)
    atomic = [each for each in connections if each.in_atomic_block]
    return atomic or [each for each in connections if each.connection and not each.autocommit]


class _Pending:
    """One task. `waiting` has the aliases of the databases that have yet to commit."""

    def __init__(self, result: Any, send: Callable[[], None], waiting: set[str]) -> None:
        self._result, self._send, self._waiting = result, send, waiting

    def commit(self, alias: str, outages: dict[tuple[str, str], Exception]) -> Exception | None:
        """Return why it failed. It skips a queue in `outages`, which would cost another timeout."""
        is_last = self._waiting == {alias}
        self._waiting.discard(alias)
        if not is_last:
            return None
        task = self._result.task
        queue = self._result.backend, task.queue_name
        if (failure := outages.get(queue)) is None:
            try:
                self._send()
                return None
            except RaftqError as error:
                failure = error
                if error.retriable:
                    outages[queue] = error
        log.error(
            "cannot enqueue the task %s, id %s, after its commit: %s",
            task.module_path,
            self._result.id,
            failure,
        )
        return failure


_numbers: Final = count()
_uncommitted: Final = WeakKeyDictionary[Any, WeakValueDictionary[int, Callable[..., Any]]]()
"""By connection. Only Django's callbacks refer to the values, so a rollback removes them."""


def after_commit(connections: list[Any], result: Any, send: Callable[[], None]) -> None:
    """Call `send` when the last of them commits, and never if one rolls back.

    Raises: TransactionManagementError outside `atomic`, where Django reports no commit.
    """
    pending, number = _Pending(result, send, {each.alias for each in connections}), next(_numbers)
    for each in connections:
        commit = partial(pending.commit, each.alias)
        each.on_commit(partial(_committed, each, number, commit))
        _uncommitted.setdefault(each, WeakValueDictionary())[number] = commit


def _committed(connection: Any, number: int, commit: Callable[..., Exception | None]) -> None:
    """Django drops the callbacks after one that raises, so this sends their tasks first."""
    outages: dict[tuple[str, str], Exception] = {}
    if error := commit(outages):
        for other, commit_other in list(_uncommitted[connection].items()):
            if other > number:
                commit_other(outages)
        raise error


@cache
def warn_once(alias: str) -> None:
    log.warning(
        "a task was enqueued inside a database transaction, so it can run before the commit or "
        'after a rollback; set "enqueue_on_commit" in TASKS[%r]["OPTIONS"] to True, or to False to '
        "keep this behaviour",
        alias,
    )
