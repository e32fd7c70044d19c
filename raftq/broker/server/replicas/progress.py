"""Logs the progress of opening a replica's log after a crash, when that takes a while."""

from typing import Final

from raftq.base.env import Clock
from raftq.base.ids import GroupId
from raftq.base.limits import SECOND
from raftq.base.observability.logs import logger
from raftq.log.storage.recovery import Progress

_log = logger("raftq.server")

INTERVAL_US: Final = 2 * SECOND


def recovery_progress(clock: Clock, group: GroupId) -> Progress:
    """Log that a recovery begins, and return a callback that logs its progress."""
    _log.info("recovering log", group=group)
    due = clock.monotonic() + INTERVAL_US

    def report(done: int, total: int) -> None:
        nonlocal due
        if clock.monotonic() >= due:
            due = clock.monotonic() + INTERVAL_US
            _log.info("recovering log", group=group, segments_read=done, segments=total)

    return report
