"""Rate-limited warnings for operators: a full disk, and log time that drifts from the clock."""

from typing import Final

from raftq.base.ids import METADATA_GROUP, GroupId, Micros
from raftq.base.limits import DISK_RESERVE_BYTES, LOG_TIME_ALARM_US, MIB, SECOND
from raftq.base.observability.logs import logger

_log = logger("raftq.host")

DISK_QUIET_US: Final = 10 * SECOND
"""The minimum time between two log lines: near the limit the state can change with every write."""

RESERVE: Final = f"{DISK_RESERVE_BYTES // MIB} MiB"


def full_text(node: str | None) -> str:
    """Return the "disk full" message with its remedy, for rejected requests and for the status."""
    return (
        f"the disk of node {node!r} has less than {RESERVE} free for its data (--data): free "
        "some space; new messages are refused, other requests still work"
    )


class DiskAlarm:
    """Logs a full disk. All groups share the disk, so only the metadata group, on every node, logs it."""

    def __init__(self, group: GroupId, node: str | None) -> None:
        self._is_silent = group != METADATA_GROUP
        self._node = node
        self._logged_full = False
        self._quiet_until = Micros(0)

    def check(self, *, is_full: bool, now: Micros) -> None:
        if is_full == self._logged_full or self._is_silent or now < self._quiet_until:
            return
        self._logged_full = is_full
        self._quiet_until = Micros(now + DISK_QUIET_US)
        if is_full:
            _log.error("disk full", node=self._node, reason=full_text(self._node))
        else:
            _log.warning("disk has room again", node=self._node)


LOG_TIME_QUIET_US: Final = 60 * SECOND
"""The minimum time between two warnings about log time."""


class LogTimeAlarm:
    """Warns when a group's log time (the timestamp in its entries) jumps, or drifts from the wall clock.

    It counts an entry whose log time moved over `LOG_TIME_ALARM_US` more or less than the leader's
    monotonic clock, or is that far from the leader's wall clock. If the log has recorded that it runs ahead
    of the wall clock, `wall` includes that offset: it does no harm, and no operator could end the alarm.
    """

    def __init__(self, group: GroupId) -> None:
        self.count = 0
        """Entries that raised the alarm."""
        self._group = group
        self._ahead: int | None = None
        """Log time of the last entry minus the monotonic clock then; None at the beginning."""
        self._quiet_until = Micros(0)

    def leadership_begins(self) -> None:
        """Compare the next entry with the wall clock only, because other leaders appended meanwhile."""
        self._ahead = None

    def entry(self, log_time: Micros, *, now: Micros, wall: Micros) -> None:
        """Check the log time of the entry that the leader has just appended."""
        ahead = log_time - now
        jump = 0 if self._ahead is None else ahead - self._ahead
        lag = wall - log_time
        self._ahead = ahead
        if max(abs(jump), abs(lag)) <= LOG_TIME_ALARM_US:
            return
        self.count += 1
        if now >= self._quiet_until:
            self._quiet_until = Micros(now + LOG_TIME_QUIET_US)
            _log.warning(
                "log time is off: check the clocks of the nodes",
                group=self._group,
                jump_us=jump,
                behind_own_clock_us=lag,
                entries=self.count,
            )
