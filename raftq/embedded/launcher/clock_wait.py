"""Holds a node's start back while the system clock cannot be trusted. A clock that is ahead would expire messages.

Rules

1. A synchronized clock is trusted at once.
2. Any other is trusted after a bounded wait, if it is plausible against the last stored time. Otherwise a
   power cut that also takes the time server would keep every node down. A power cut of hours looks like a
   clock that is hours ahead, so the time server then gets longer to return.
3. The last stored time is the modification time of the file `clock`, which a running node renews. So `touch`
   on that file is how an operator vouches for the clock, once.
4. Nothing is written during the wait, so that a restart cannot make a wrong clock plausible.
5. Unless told otherwise, a node waits if it has ever seen its clock synchronized, which the empty file `synchronized`
   records. On a machine without a time service, the wait would only keep it down.
"""

import ctypes
import math
import os
import shlex
import sys
import time
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

from raftq.base.env.boot import boot_number
from raftq.base.env.clock import RealClock
from raftq.base.env.entropy import RealEntropy
from raftq.base.env.service_manager import ServiceManager
from raftq.base.limits import SECOND
from raftq.base.observability.logs import logger
from raftq.errors import Corrupted
from raftq.log.host import steady_clock
from raftq.log.storage import small_file

_log = logger("raftq.server")

VARIABLE: Final = "RAFTQ_CLOCK_WAIT"
_DEFAULT_WAIT_SECONDS: Final = 60.0
_SYNCHRONIZED_PATH: Final = "synchronized"

PLAUSIBLE_US: Final = 3_600 * SECOND
"""How far the clock may be from what the last stored time explains."""

POWER_CUT_US: Final = 86_400 * SECOND
"""The longest time for which a machine may seem to have been off. A clock that is ahead looks the same,
so this is also how early a wrong clock can make a message expire."""

_POWER_CUT_WAIT_FACTOR: Final = 5

RENEW_SECONDS: Final = 120.0
_EMPTY_WAIT_SECONDS: Final = 5.0
"""A new node has no messages to lose, and someone is waiting for its start."""

_POLL_SECONDS: Final = 1.0
_REPEAT_SECONDS: Final = 300.0
_UNSYNCHRONIZED_ERROR_US: Final = 16 * SECOND
"""The kernel's bound on the clock's error while no time service lowers it."""
_TIMEX_MAXERROR: Final = 3
_TIMEX_LONGS_MAX: Final = 64


class StoredTime(NamedTuple):
    """What a data directory knows of the clock. Times are microseconds since 1970."""

    path: Path
    written_at: int
    booted_at: int | None
    """When the machine booted by the node's clock, if the node has run since then."""


def is_plausible(stored: StoredTime, *, now: int, booted_at: int) -> bool:
    """Whether a clock that shows `now`, and so puts the boot at `booted_at`, can be right."""
    if abs(now - stored.written_at) <= PLAUSIBLE_US:
        return True
    if stored.booted_at is not None:
        return abs(booted_at - stored.booted_at) <= PLAUSIBLE_US
    # The time since the boot has certainly passed, so only the time before it is in doubt.
    return stored.written_at < now and booted_at - stored.written_at <= PLAUSIBLE_US


def suggests_power_cut(stored: StoredTime, *, booted_at: int) -> bool:
    """Whether the machine seems to have been off for hours. On the same boot, that would be a jump."""
    micros_off = booted_at - stored.written_at
    return stored.booted_at is None and PLAUSIBLE_US < micros_off <= POWER_CUT_US


def is_synchronized() -> bool:
    """Whether a time service keeps the kernel's clock right, as `timedatectl` judges it."""
    if sys.platform != "linux":
        return False
    timex = (ctypes.c_long * _TIMEX_LONGS_MAX)()  # With all fields 0, the call only reads.
    has_failed = ctypes.CDLL(None).adjtimex(timex) < 0
    return not has_failed and timex[_TIMEX_MAXERROR] < _UNSYNCHRONIZED_ERROR_US


def stored_time(directories: Iterable[Path]) -> StoredTime | None:
    """The latest time that any of these data directories has stored."""
    found = []
    for directory in directories:
        path = directory / steady_clock.PATH
        with suppress(OSError):  # The node itself reports a directory that it cannot read.
            found.append(StoredTime(path, path.stat().st_mtime_ns // 1_000, _booted_at(path)))
    return max(found, key=lambda stored: stored.written_at, default=None)


def _booted_at(path: Path) -> int | None:
    try:
        payload = small_file.decode(path.read_bytes(), str(path))
    except Corrupted:  # It is never synced, so a power cut may tear it.
        return None
    return steady_clock.offset_on_boot(payload, boot_number(RealEntropy()))


def renew_stored_time(directory: Path, now: int) -> None:
    """Store the time, which an idle node would not do for days. It blocks on the disk."""
    with suppress(OSError):
        os.utime(directory / steady_clock.PATH, ns=(now * 1_000, now * 1_000))
        if is_synchronized():
            (directory / _SYNCHRONIZED_PATH).touch()


def default_wait_seconds(directories: Iterable[Path]) -> float:
    """The bounded wait if none is given (rule 5); 0 is no wait at all."""
    has_time_service = any(os.access(directory / _SYNCHRONIZED_PATH, os.F_OK) for directory in directories)
    return _DEFAULT_WAIT_SECONDS if has_time_service else 0.0


def wait_for_clock(directories: list[Path], seconds: float, service: ServiceManager) -> None:
    """Block until the clock can be trusted. `seconds` is the bounded wait of rule 2."""
    clock = RealClock()
    waited = 0.0
    report_at: dict[bool, float] = {}
    """When to log next, by whether the clock is plausible."""
    while not is_synchronized():
        stored = stored_time(directories)
        now = clock.wall()
        booted_at = now - clock.monotonic() - clock.suspended()
        limit = _wait_seconds(stored, seconds, now=now, booted_at=booted_at)
        is_trusted = math.isfinite(limit)
        left = limit - waited
        if left <= 0:
            _log.warning("starting with a clock that is not synchronized", clock=_shown(now))
            return
        if waited >= report_at.get(is_trusted, 0):
            report_at = {is_trusted: waited + _REPEAT_SECONDS}
            if stored is None or is_trusted:
                _report_wait(left, service)
            else:
                _report_refusal(stored, now, service)
        service.heartbeat()
        time.sleep(_POLL_SECONDS)
        waited += _POLL_SECONDS


def _wait_seconds(stored: StoredTime | None, seconds: float, *, now: int, booted_at: int) -> float:
    """How long to wait for synchronization in all. It is infinite for a clock that cannot be trusted."""
    if stored is None:
        return min(seconds, _EMPTY_WAIT_SECONDS)
    if is_plausible(stored, now=now, booted_at=booted_at):
        has_run_on_this_boot = stored.booted_at is not None
        return 0.0 if has_run_on_this_boot else seconds
    if suggests_power_cut(stored, booted_at=booted_at):
        return _POWER_CUT_WAIT_FACTOR * seconds
    return math.inf


def _report_wait(seconds_left: float, service: ServiceManager) -> None:
    _log.warning(
        "waiting for the clock to be synchronized, because one that is ahead would expire messages",
        at_most_seconds=round(seconds_left),
    )
    service.status("Waiting for the clock to be synchronized")


def _report_refusal(stored: StoredTime, now: int, service: ServiceManager) -> None:
    remedy = (
        "repair the time service or set the clock; if the clock is right, run: "
        f"touch {shlex.quote(str(stored.path.absolute()))}"
    )
    _log.error(
        "waiting for the clock, which is not synchronized and is far from the last stored time",
        clock=_shown(now),
        last_stored=_shown(stored.written_at),
        remedy=remedy,
    )
    service.status(
        "Waiting for the clock, which is not synchronized and is far from the last stored time, "
        f"{_shown(stored.written_at)}: {remedy}"
    )


def _shown(micros: int) -> str:
    return f"{datetime.fromtimestamp(micros // SECOND, UTC):%Y-%m-%dT%H:%M:%SZ}"
