"""Decides what happens to a replica whose log cannot be read when the node opens it.

    at first                         The log stays closed and unchanged, and is read again at each attempt.
    after `READ_RETRY_US`        Unreadable parts count as damage, unless they may hold the log's end
                                     (`log/storage/read_guard.py`), or leave a loss that no peer exists to repair.
    after `UNREADABLE_EXIT_US`   If the group has a leader elsewhere, the replica is replaced, and its directory
                                     is kept. If not, and all peers are connected, the node stops.

The node's other groups serve meanwhile.
"""

from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass

from raftq.base.env import Disk
from raftq.base.ids import GroupId, Micros
from raftq.base.limits import READ_RETRY_US, UNREADABLE_EXIT_US
from raftq.base.observability.logs import logger
from raftq.broker.server.context import NodeContext
from raftq.log.host.repair.rereader import unreadable_error
from raftq.log.storage.group_log import Condition, GroupLog
from raftq.log.storage.read_guard import FailedRead, ReadGuard, UnreadableLogError

_log = logger("raftq.server")

OpenLog = Callable[[ReadGuard], GroupLog]


def open_guarded(disk: Disk, open_log: OpenLog, *, is_tolerant: bool, has_peers: bool) -> GroupLog:
    """Open a log in one attempt. Raises: OSError, which is an UnreadableLogError after a failed read."""
    with ReadGuard(disk, is_tolerant=is_tolerant) as guard:
        log = open_log(guard)
    if guard.failures and log.condition is not Condition.OK:
        error = UnreadableLogError(guard.failures[-1])
        if not has_peers:
            with suppress(OSError):
                log.close()
            raise error
        log.opening_error = str(error)
    return log


@dataclass(slots=True)
class _FailedOpening:
    """A replica that read errors have kept closed."""

    read: FailedRead
    since: Micros
    tolerant_at: Micros
    """When the next attempt may take unreadable parts for damage."""
    connected_since: Micros
    """Since when all of its peers have been connected."""


class LogOpener:
    """Opens the logs of a node's queue groups.

    `is_led` tells whether another node leads a group, and `fail` stops the node.
    """

    def __init__(
        self, context: NodeContext, *, is_led: Callable[[GroupId], bool], fail: Callable[[OSError], None]
    ) -> None:
        self._context = context
        self._is_led = is_led
        self._fail = fail
        self._failed: dict[GroupId, _FailedOpening] = {}

    def open(self, group: GroupId, open_log: OpenLog, peers: Collection[str]) -> GroupLog | None:
        """Open a log, or return None if it cannot be read yet. Raises: OSError for any other failure."""
        disk, now = self._context.environment.disk, self._context.now()
        failed = self._failed.get(group)
        # One read tells whether the error has passed. A whole recovery may take minutes.
        is_lasting = failed is not None and failed.read.fails_again(disk)
        if failed is not None and is_lasting:
            if now < failed.tolerant_at:
                self._stop_if_hopeless(group, failed, peers)
                return None
            failed.tolerant_at = Micros(now + UNREADABLE_EXIT_US // 2)
        try:
            log = open_guarded(disk, open_log, is_tolerant=is_lasting, has_peers=bool(peers))
        except UnreadableLogError as error:
            if failed is None:
                _log.warning("read failed, reading again", group=group, reason=str(error))
                tolerant_at = Micros(now + READ_RETRY_US)
                failed = self._failed[group] = _FailedOpening(error.read, now, tolerant_at, now)
            failed.read = error.read
            self._stop_if_hopeless(group, failed, peers)
            return None
        self.forget(group)
        return log

    def forget(self, group: GroupId) -> None:
        """Start over with a group, whose replica is open or has been replaced."""
        self._failed.pop(group, None)

    def should_replace(self, group: GroupId) -> bool:
        """Whether the replica has been unreadable for so long that its group should give the node a new one."""
        failed = self._failed.get(group)
        if failed is None or self._context.now() - failed.since < UNREADABLE_EXIT_US:
            return False
        return self._is_led(group)

    def _stop_if_hopeless(self, group: GroupId, failed: _FailedOpening, peers: Collection[str]) -> None:
        now = self._context.now()
        connected = self._context.host.links.up()
        if self._is_led(group) or any(peer not in connected for peer in peers):
            failed.connected_since = now
        elif now - failed.connected_since >= UNREADABLE_EXIT_US:
            error = unreadable_error(group, str(UnreadableLogError(failed.read)))
            # Not at once, because the caller goes on to use the disk.
            self._context.loop.call_soon(self._stop, error)

    def _stop(self, error: OSError) -> None:
        if not self._context.stopped:
            self._fail(error)
