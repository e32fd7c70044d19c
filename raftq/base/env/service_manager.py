"""Tells whether a service is ready and alive, and reports that to systemd or a manager with its protocol.

`FreezeDetector` tells a frozen event loop from one that is slow, restoring or starved. raftq's own supervisors use
it too.

Rules
1. Only a command that owns its process takes the manager from the environment. An embedded node or worker
   would otherwise report for an application that is not ready, or is frozen.
2. Taking it removes the variables, so that no job or child process reports in the command's name.
3. Only the event loop sends the heartbeat. While the loop is late but not frozen, and during
   the start, a thread asks for more time instead.
4. The unit notes each kill for a timeout in `KILLS_FILE`, and the next process doubles its limits for each.
   Otherwise a step that keeps even that thread from running would be killed for ever.
5. Sending never blocks or fails: a service must not depend on its manager's health.
"""

import _socket
import asyncio
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from enum import Enum
from pathlib import Path
from typing import Final

from raftq.base.env.clock import RealClock
from raftq.base.env.threads import unpatched
from raftq.base.limits import SECOND

HEARTBEAT_SECONDS: Final = 1.0
"""The time between the heartbeats of a child process, and between its supervisor's checks."""

IDLE_SECONDS: Final = 20.0
BUSY_SECONDS: Final = 600.0

FORGET_KILLS_SECONDS: Final = 86_400.0
"""After this time without a kill, the limits are back at their first values."""

KILLS_FILE: Final = "timeout-kills"
"""In the unit's runtime directory. It has a line for each kill."""

_KILLS_MAX: Final = 20
_INTERVAL_SECONDS_MAX: Final = 2.0
_HEARTBEATS_PER_TIMEOUT: Final = 4
_START_EXTENSION_US: Final = 90 * SECOND


class Activity(Enum):
    """What a thread has done since it was last checked."""

    WORKING = "working"
    WAITING = "waiting"
    STOPPED = "stopped"


class FreezeDetector:
    """Applies the rules to one supervised process, across its restarts.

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


class ServiceManager:
    """The manager that has started this process. Without an `address`, nothing is sent.

    Any thread may call the methods that send.
    """

    def __init__(self, address: str | None = None, *, watchdog_us: int = 0, kills: int = 0) -> None:
        self.address = address
        self.watchdog_us = watchdog_us << kills
        """How long the manager waits for a heartbeat; 0 if it expects none."""
        self._kills = kills
        self._detector = FreezeDetector(kills=kills)
        self.interval_seconds = _INTERVAL_SECONDS_MAX
        """The time between heartbeats."""
        if watchdog_us:
            share = watchdog_us / SECOND / _HEARTBEATS_PER_TIMEOUT
            self.interval_seconds = min(share, _INTERVAL_SECONDS_MAX)
        self._probe = ThreadProbe(os.getpid())
        self._is_ready = False
        self._is_ready_unsent = False
        self._is_stopping = False
        self._socket: _socket.socket | None = None
        if address is not None:
            # gevent leaves `_socket` alone. It is opened now, because descriptors may run out later.
            self._socket = _socket.socket(_socket.AF_UNIX, _socket.SOCK_DGRAM)
            self._socket.setblocking(False)

    @classmethod
    def take_from_environment(cls) -> "ServiceManager":
        """Return this process's manager, and keep it from ending a slow start."""
        address = os.environ.pop("NOTIFY_SOCKET", "")
        micros = os.environ.pop("WATCHDOG_USEC", "")
        watched_pid = os.environ.pop("WATCHDOG_PID", str(os.getpid()))
        if not address.startswith(("/", "@")):
            return cls()
        is_watched = micros.isdecimal() and watched_pid == str(os.getpid())
        watchdog_us = int(micros) if is_watched else 0
        manager = cls(address, watchdog_us=watchdog_us, kills=_recent_kills())
        # gevent fails to patch a process during an import if `threading` knows of a second thread.
        unpatched("_thread", "start_new_thread")(manager._extend_timeouts, ())
        return manager

    def ready(self) -> None:
        """Report that the start has succeeded."""
        if self._is_ready or self._is_stopping:
            return
        self._is_ready = True
        self._send_ready()

    def _send_ready(self) -> None:
        lines = ["READY=1", "STATUS="]
        if self._kills and self.watchdog_us:
            lines.append(f"WATCHDOG_USEC={self.watchdog_us}")
        self._is_ready_unsent = not self._send(*lines)

    def status(self, text: str) -> None:
        """Set the line that `systemctl status` shows until the process is ready."""
        self._send(f"STATUS={' '.join(text.split())}")

    def stopping(self) -> None:
        if not self._is_stopping:
            self._is_stopping = True
            self._send("STOPPING=1")

    @contextmanager
    def reloading(self) -> Iterator[None]:
        """Report a reload during the block. Before the start has ended, that would claim readiness."""
        is_running = self._is_ready and not self._is_stopping
        if is_running:
            self._send("RELOADING=1", f"MONOTONIC_USEC={RealClock().monotonic()}")
        try:
            yield
        finally:
            if is_running:
                self._send_ready()

    def heartbeat(self) -> None:
        """Report that the caller, which is the process's main loop, is running."""
        self._detector.note_heartbeat()
        if self._is_ready and self.watchdog_us:
            self._send("WATCHDOG=1")

    def start_heartbeat(self, also: Callable[[], object] = lambda: None) -> None:
        """Send heartbeats from the running event loop, and call `also` with each, until that loop ends."""

        def beat() -> None:
            self.heartbeat()
            also()

        if self.address is not None:
            self._probe = ThreadProbe(os.getpid(), threading.get_native_id())
            repeat_on_loop(beat, seconds=self.interval_seconds)

    def _extend_timeouts(self) -> None:
        sleep = unpatched("time", "sleep")
        while self.watchdog_us or not self._is_ready or self._is_ready_unsent:
            sleep(self.interval_seconds)
            if self._is_stopping:
                return  # A shutdown has deadlines of its own.
            if self._is_ready_unsent:
                self._send_ready()
            is_starting = not self._is_ready
            activity = self._probe.activity()
            seconds = self.interval_seconds
            if self._detector.check(activity, seconds=seconds, is_starting=is_starting):
                continue
            if is_starting:
                self._send(f"EXTEND_TIMEOUT_USEC={_START_EXTENSION_US << self._kills}")
            elif self._detector.silent_seconds and activity is Activity.WORKING:
                self._send(f"EXTEND_TIMEOUT_USEC={self.watchdog_us}")

    def _send(self, *lines: str) -> bool:
        """Send one message, and return whether that has succeeded."""
        if self._socket is None or self.address is None:
            return True
        is_abstract = self.address.startswith("@")
        target = f"\0{self.address[1:]}" if is_abstract else self.address
        try:
            self._socket.sendto("\n".join(lines).encode(errors="replace"), target)
        except OSError:
            return False
        return True


def repeat_on_loop(call: Callable[[], object], *, seconds: float) -> None:
    """Call `call` now, and then every `seconds` for as long as the running event loop lasts."""
    loop = asyncio.get_running_loop()

    def repeat() -> None:
        loop.call_later(seconds, repeat)
        call()

    repeat()


def _recent_kills() -> int:
    """Count the lines of `KILLS_FILE`, and remove the file once its last line is old."""
    directory = os.environ.get("RUNTIME_DIRECTORY", "").partition(":")[0]
    if directory:
        path = Path(directory, KILLS_FILE)
        with suppress(OSError):
            if time.time() - path.stat().st_mtime < FORGET_KILLS_SECONDS:
                return min(path.read_bytes().count(b"\n"), _KILLS_MAX)
            path.unlink()
    return 0
