"""A node's wall clock, which ignores a large jump of the system clock until it has lasted for a while.

The clock is tracked as an offset from the time since boot. A change of more than
`CLOCK_STEP_US`, in either direction, is a jump: the node keeps its old offset until the new one
has lasted for the confirmation period. Raft and the server read only this clock, so a brief jump
reaches no log, whichever node leads and however long a group has been idle.

The offset is saved in the data directory, so a process that restarts on the same boot can tell a
jump from downtime. After a reboot there is nothing to compare with, and the wall clock is trusted.
"""

from contextlib import closing, suppress
from struct import Struct
from typing import Final, NamedTuple, Protocol, runtime_checkable

from raftq.base.env import Environment
from raftq.base.ids import Micros
from raftq.base.limits import CLOCK_STEP_US, SECOND
from raftq.base.observability.logs import logger
from raftq.errors import Corrupted
from raftq.log.raft.clock import PRECISION_US
from raftq.log.storage import small_file

_log = logger("raftq.host")

PATH: Final = "clock"

_RECORD: Final = Struct("<Qqqq")
"""Boot, offset, and the two fields of a `_ClockJump`, or zeros."""


def offset_on_boot(payload: bytes, boot: int) -> int | None:
    """Return the offset in a saved record, if the record is of this boot."""
    if len(payload) != _RECORD.size:
        return None
    saved_boot, offset, _, _ = _RECORD.unpack(payload)
    return int(offset) if saved_boot == boot else None


@runtime_checkable
class CountsSuspension(Protocol):
    """A clock that knows how long its machine was suspended, which monotonic time leaves out."""

    def suspended(self) -> Micros: ...


class _ClockJump(NamedTuple):
    size: int
    since: int
    """Time since boot at which it was first seen."""


class SteadyClock:
    """A `raftq.base.env.Clock` that follows a jump only after `confirm_us`, or at once if that is 0."""

    def __init__(self, environment: Environment, *, confirm_us: int) -> None:
        clock = environment.clock
        self.monotonic = clock.monotonic
        self._system_wall = clock.wall
        self._suspension = clock if isinstance(clock, CountsSuspension) else None
        self._disk = environment.disk
        self._boot = environment.boot
        self._confirm_us = confirm_us
        self._suspended = self._read_suspended()
        self._offset: int = clock.wall() - clock.monotonic() - self._suspended
        self._jump: _ClockJump | None = None
        self._saved_offset: int | None = None
        """None until `start`."""
        self._load()

    def start(self) -> None:
        """Keep the offset in the data directory from now on."""
        self._saved_offset = self._offset
        self._save()

    def wall(self) -> Micros:
        wall, now = self._system_wall(), self.monotonic()
        change = wall - now - self._suspended - self._offset
        if self._jump is None and -PRECISION_US < change < PRECISION_US:
            return wall
        self._suspended = self._read_suspended()
        uptime = now + self._suspended
        self._follow(wall - uptime - self._offset, uptime)
        return Micros(uptime + self._offset)

    def _follow(self, change: int, uptime: int) -> None:
        before = jump = self._jump
        if abs(change) <= CLOCK_STEP_US or not self._confirm_us:
            self._offset, jump = self._offset + change, None
            if before is not None:
                _log.warning("the system clock is back; its jump was ignored")
        elif jump is None or abs(change - jump.size) > CLOCK_STEP_US:
            jump = _ClockJump(change, uptime)
            _log.warning(
                "the system clock jumped; correct it now if it is wrong",
                seconds=round(change / SECOND),
                takes_effect_in_seconds=self._confirm_us // SECOND,
            )
        elif uptime - jump.since >= self._confirm_us:
            self._offset, jump = self._offset + change, None
            _log.warning("the system clock's jump took effect", seconds=round(change / SECOND))
        self._jump = jump
        saved = self._saved_offset
        if saved is not None and (jump != before or abs(self._offset - saved) > CLOCK_STEP_US // 2):
            self._save()

    def _read_suspended(self) -> int:
        return 0 if self._suspension is None else self._suspension.suspended()

    def _load(self) -> None:
        try:
            payload = small_file.load(self._disk, PATH)
        except Corrupted, OSError:
            return
        if payload is None or len(payload) != _RECORD.size:
            return
        boot, offset, size, since = _RECORD.unpack(payload)
        # A record may only hold the clock back: the log's timestamps could never undo too high an offset.
        if boot == self._boot and offset < self._offset:
            self._offset = offset
            self._jump = _ClockJump(size, since) if size else None

    def _save(self) -> None:
        """Write the record, without a sync, because a reboot invalidates it. A failure only loses the record."""
        self._saved_offset = self._offset
        data = small_file.encode(_RECORD.pack(self._boot, self._offset, *(self._jump or (0, 0))))
        with suppress(OSError):
            is_new = PATH not in self._disk.names("")
            with closing(self._disk.open(PATH, create=is_new)) as file:
                file.write(0, (data,))
