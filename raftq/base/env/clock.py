"""Reads the system clocks in whole microseconds, for nodes and clients outside the simulator.

They ignore freezegun and time-machine: with a frozen clock no timeout would end, and a jump of
years would expire every message and session.
"""

import ctypes
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from functools import cache, partial
from typing import Any, Final

from raftq.base.ids import Micros

_HAS_POSIX_CLOCKS: Final = hasattr(time, "clock_gettime_ns") and hasattr(time, "CLOCK_MONOTONIC")


def _unfrozen(name: str) -> int:
    """Call a function of `time` as it was before freezegun replaced it."""
    return int(getattr(sys.modules.get("freezegun.api"), f"real_{name}", getattr(time, name))())


_monotonic_nanos: Final[Callable[[], int]] = (
    partial(time.clock_gettime_ns, getattr(time, "CLOCK_UPTIME_RAW", time.CLOCK_MONOTONIC))
    if _HAS_POSIX_CLOCKS
    else partial(_unfrozen, "monotonic_ns")
)
"""The clock of `time.monotonic`. On macOS that is `CLOCK_UPTIME_RAW`."""


def monotonic_seconds() -> float:
    """`time.monotonic()`, even while a test has frozen it."""
    return _monotonic_nanos() / 1e9


def utc_now() -> datetime:
    """`datetime.now(UTC)`, even while a test has frozen it."""
    return datetime.fromtimestamp(_wall_nanos() / 1e9, UTC)


def mocked_offset() -> Micros:
    """How far a test has moved `time.time()` ahead of the system clock; normally exactly 0."""
    if "freezegun" not in sys.modules and "time_machine" not in sys.modules:
        return Micros(0)
    before, seen, after = _wall_nanos(), time.time_ns(), _wall_nanos()
    return Micros(0 if before <= seen <= after else (seen - after) // 1_000)


_Timespec = ctypes.c_long * 2


@cache
def _libc_clock() -> Any:
    return ctypes.PyDLL(None).clock_gettime


def _wall_nanos() -> int:
    if not _HAS_POSIX_CLOCKS:
        if real := getattr(sys.modules.get("time_machine"), "escape_hatch", None):
            with suppress(ValueError):  # No test is moving the clock.
                return int(real.time.time_ns())
        return _unfrozen("time_ns")
    if "time_machine" not in sys.modules:
        return time.clock_gettime_ns(time.CLOCK_REALTIME)
    # It replaces the C code of every function in `time` that reads the wall clock.
    found = _Timespec()
    _libc_clock()(time.CLOCK_REALTIME, found)
    return int(found[0] * 1_000_000_000 + found[1])


class RealClock:
    """This machine's monotonic and wall clocks."""

    __slots__ = ()

    def monotonic(self) -> Micros:
        # This runs several times for each request, so it saves the call of `Micros`.
        return _monotonic_nanos() // 1_000  # type: ignore[return-value]

    def wall(self) -> Micros:
        return Micros(_wall_nanos() // 1_000)

    def suspended(self) -> Micros:
        """How long the machine has been suspended since boot; 0 where the system does not say."""
        since_boot = getattr(time, "CLOCK_BOOTTIME", None)
        if since_boot is None or not _HAS_POSIX_CLOCKS:
            return Micros(0)
        return Micros(time.clock_gettime_ns(since_boot) // 1_000 - self.monotonic())
