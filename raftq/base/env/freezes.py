"""Tells a frozen event loop from one that is slow, restoring or starved.

Rules

1. A loop is *silent* while it sends no heartbeat. It is frozen once it has been silent and not working for
   `IDLE_SECONDS`. A thread *works* while it computes, waits for a core or waits for a disk.
2. A loop that works in silence is frozen only after `BUSY_SECONDS`. Otherwise an endless loop would stay.
3. A process that is starting may work for any time, and wait for `BUSY_SECONDS`, because a restart would
   only repeat its replay.
4. Each kill doubles both limits, so any step of finite length is completed in the end.
5. Time is counted in the observer's own checks. Otherwise a pause of the machine, or of the observer,
   would look like a freeze of all that it observes.
"""

from enum import Enum
from pathlib import Path
from typing import Final

HEARTBEAT_SECONDS: Final = 1.0
"""The time between the heartbeats of a child process, and between its supervisor's checks."""

IDLE_SECONDS: Final = 20.0
BUSY_SECONDS: Final = 600.0

FORGET_KILLS_SECONDS: Final = 86_400.0
"""After this time without a kill, the limits are back at their first values."""


class Activity(Enum):
    """What a thread has done since it was last checked."""

    WORKING = "working"
    WAITING = "waiting"
    STOPPED = "stopped"


class FreezeDetector:
    """Applies the rules to one supervised process, across its restarts."""

    def __init__(self, *, kills: int = 0) -> None:
        self._kills = kills
        self._seconds_since_kill = 0.0
        self._has_heartbeat = False
        self.silent_seconds = 0.0
        self._idle_seconds = 0.0

    def note_heartbeat(self) -> None:
        self._has_heartbeat = True

    def note_restart(self) -> None:
        self.silent_seconds = 0.0
        self._idle_seconds = 0.0

    def note_kill(self) -> None:
        self._kills += 1
        self._seconds_since_kill = 0.0

    def check(self, activity: Activity, *, seconds: float, is_starting: bool) -> bool:
        """Count one check, and return whether the loop is frozen. `seconds` is the planned time between checks."""
        is_working = activity is Activity.WORKING
        if self._has_heartbeat or (is_starting and is_working):
            self._note_progress(seconds)
            return False
        self.silent_seconds += seconds
        is_excused = is_working or (is_starting and activity is Activity.WAITING)
        if not is_excused:
            self._idle_seconds += seconds
        factor = 1 << self._kills
        is_idle_too_long = self._idle_seconds >= IDLE_SECONDS * factor
        return is_idle_too_long or self.silent_seconds >= BUSY_SECONDS * factor

    def _note_progress(self, seconds: float) -> None:
        self._has_heartbeat = False
        self.silent_seconds = 0.0
        self._idle_seconds = 0.0
        self._seconds_since_kill += seconds
        if self._seconds_since_kill >= FORGET_KILLS_SECONDS:
            self._kills = 0


class ThreadProbe:
    """Asks the kernel what a thread is doing. Where there is no /proc, it always seems to wait."""

    def __init__(self, pid: int, thread_id: int | None = None) -> None:
        """Without `thread_id`, it probes the main thread."""
        self._directory = Path(f"/proc/{pid}/task/{thread_id or pid}")
        self._cpu_ticks: int | None = None
        self._switches: list[bytes] = []

    def activity(self) -> Activity:
        try:
            fields = (self._directory / "stat").read_bytes().rpartition(b")")[2].split()
            state = fields[0]
            cpu_ticks = int(fields[11]) + int(fields[12])
            is_stopped = state == b"T"
            # A limiter that stops and continues a process may be caught at a stop every time.
            has_run_between_stops = is_stopped and self._has_switched()
        except OSError, IndexError:
            return Activity.WAITING
        has_computed = self._cpu_ticks not in (None, cpu_ticks)
        self._cpu_ticks = cpu_ticks
        if state in (b"R", b"D") or has_computed or has_run_between_stops:
            return Activity.WORKING
        return Activity.STOPPED if is_stopped else Activity.WAITING

    def _has_switched(self) -> bool:
        """Whether the thread has had a core since the last call."""
        lines = (self._directory / "status").read_bytes().splitlines()
        before = self._switches
        self._switches = [line for line in lines if b"ctxt_switches" in line]
        return self._switches != before
