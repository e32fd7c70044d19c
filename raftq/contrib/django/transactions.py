"""Holds a task back until the caller's database transactions have committed."""

import logging
from collections.abc import Callable
from functools import cache, partial
from typing import Any, Final

from django import db

log: Final = logging.getLogger("raftq.django")


def open_transactions() -> list[Any]:
    """This thread's connections that are inside `atomic`, or else those with autocommit off."""
    connections = db.connections.all(initialized_only=True)
    atomic = [each for each in connections if each.in_atomic_block]
    return atomic or [each for each in connections if each.connection and not each.autocommit]


def after_commit(connections: list[Any], send: Callable[[], None]) -> None:
    """Call `send` when the last of them commits, and never if one rolls back.

    Raises: TransactionManagementError outside `atomic`, where Django reports no commit.
    """
    waiting = {each.alias for each in connections}

    def committed(alias: str) -> None:
        waiting.discard(alias)
        if not waiting:
            send()

    for each in connections:
        each.on_commit(partial(committed, each.alias))


@cache
def warn_once(alias: str) -> None:
    log.warning(
        "a task was enqueued inside a database transaction, so it can run before the commit or "
        'after a rollback; set "enqueue_on_commit" in TASKS[%r]["OPTIONS"] to True, or to False to '
        "keep this behaviour",
        alias,
    )
