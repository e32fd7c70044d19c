"""The real clocks: whole microseconds from the kernel's nanoseconds, no floats on the way."""

import time

from raftq.ids import Micros


class RealClock:
    """This machine's monotonic and wall clocks."""

    __slots__ = ()

    def monotonic(self) -> Micros:
        return Micros(time.monotonic_ns() // 1_000)

    def wall(self) -> Micros:
        return Micros(time.time_ns() // 1_000)

    def suspended(self) -> Micros:
        """How long the machine has been suspended since boot; 0 where the system does not say."""
        since_boot = getattr(time, "CLOCK_BOOTTIME", None)
        if since_boot is None:
            return Micros(0)
        return Micros((time.clock_gettime_ns(since_boot) - time.monotonic_ns()) // 1_000)
