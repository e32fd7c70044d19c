"""Tells systemd, or another service manager with its protocol, that a command is ready and alive.

Rules

1. Only a command that owns its process takes the manager from the environment. An embedded node or worker
   would otherwise report for an application that is not ready, or is frozen.
2. Taking it removes the variables, so that no job or child process reports in the command's name.
3. Only the event loop sends the heartbeat. While the loop is late but not frozen (`freezes.py`), and during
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
from pathlib import Path
from typing import Final

from raftq.base.env.clock import RealClock
from raftq.base.env.freezes import FORGET_KILLS_SECONDS, Activity, FreezeDetector, ThreadProbe
from raftq.base.env.threads import unpatched
from raftq.base.limits import SECOND

KILLS_FILE: Final = "timeout-kills"
"""In the unit's runtime directory. It has a line for each kill."""

_KILLS_MAX: Final = 20
_INTERVAL_SECONDS_MAX: Final = 2.0
_HEARTBEATS_PER_TIMEOUT: Final = 4
_START_EXTENSION_US: Final = 90 * SECOND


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
