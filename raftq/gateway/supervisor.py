"""Keeps the processes of `raftq gateway --workers N` running, and restarts those that freeze.

uvicorn's own check is answered by a thread, even if the event loop is stuck, and blocks the supervisor
meanwhile. So each worker's loop sends heartbeats instead, which `raftq/base/env/freezes.py` judges.

They go through a named pipe in the workers' shared directory.
"""

import os
import signal
import socket
import struct
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import uvicorn
from prometheus_client.multiprocess import mark_process_dead
from uvicorn.config import STARTUP_FAILURE
from uvicorn.supervisors.multiprocess import Multiprocess, Process

from raftq.base.env.freezes import HEARTBEAT_SECONDS, FreezeDetector, ThreadProbe
from raftq.base.env.service_manager import ServiceManager, repeat_on_loop
from raftq.base.env.signals import STOP_SIGNALS
from raftq.base.installation import require_own_files
from raftq.base.observability import logs
from raftq.errors import UnsupportedVersion

_log = logs.logger("raftq.gateway")

_PIPE_NAME: Final = "heartbeats"
_HEARTBEAT: Final = struct.Struct("=I")
"""A worker's pid. So small a write to a pipe is never split."""
_HEARTBEATS_PER_READ: Final = 1024


@contextmanager
def heartbeat_pipe(shared_directory: Path) -> Iterator[int]:
    """In the supervisor, create the pipe, and yield its descriptor."""
    os.mkfifo(shared_directory / _PIPE_NAME, 0o600)
    # It is also open for writing, so that it does not end while no worker has it open.
    descriptor = os.open(shared_directory / _PIPE_NAME, os.O_RDWR | os.O_NONBLOCK)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def send_heartbeats(shared_directory: Path) -> None:
    """In a worker, send its pid from the running event loop for as long as that lasts."""
    try:
        descriptor = os.open(shared_directory / _PIPE_NAME, os.O_WRONLY | os.O_NONBLOCK)
    except OSError:
        return  # The supervisor is gone.

    def send() -> None:
        with suppress(OSError):  # The supervisor is behind, or gone.
            os.write(descriptor, _HEARTBEAT.pack(os.getpid()))

    repeat_on_loop(send, seconds=HEARTBEAT_SECONDS)


@dataclass(slots=True)
class _WorkerWatch:
    """What the supervisor knows of one worker."""

    probe: ThreadProbe
    detector: FreezeDetector = field(default_factory=FreezeDetector)
    has_started: bool = False


class GatewaySupervisor(Multiprocess):
    """Replaces workers that die or freeze. Their counters stay in the totals, and their gauges are dropped."""

    def __init__(
        self,
        config: uvicorn.Config,
        listener: socket.socket,
        *,
        heartbeats: int,
        service: ServiceManager,
        exit_seconds: float,
    ) -> None:
        super().__init__(config, [listener])
        self._heartbeats = heartbeats
        self._service = service
        self._exit_seconds = exit_seconds
        self._watches: dict[int | None, _WorkerWatch] = {}
        """By pid."""
        self._checked_at = time.monotonic()
        self.failure: UnsupportedVersion | None = None
        """Set if the gateway has stopped because it needed a worker after raftq's files were replaced."""
        for number in STOP_SIGNALS:
            signal.signal(number, self._stop)

    def _stop(self, number: int, _frame: object) -> None:
        self.signal_queue.append(number)
        self._limit_shutdown()

    def _limit_shutdown(self) -> None:
        """Set a deadline: uvicorn would wait without limit for a worker that is stuck."""
        self._service.stopping()
        timer = threading.Timer(self._exit_seconds, self._kill_all)
        timer.daemon = True
        timer.start()

    def _kill_all(self) -> None:
        self.should_exit.set()
        for each in self.processes:
            each.process.kill()

    def init_processes(self) -> None:
        with _ignoring_hangups():
            super().init_processes()

    def handle_hup(self) -> None:
        """Let the workers reload their certificate. uvicorn would restart them."""
        with self._service.reloading():
            for each in self.processes:
                if each.pid is not None and each.exitcode is None:
                    os.kill(each.pid, signal.SIGHUP)

    def keep_subprocess_alive(self) -> None:
        """Check the workers. The base class calls this twice a second."""
        if self.should_exit.is_set():
            return
        self._service.heartbeat()
        self._read_heartbeats()
        if time.monotonic() - self._checked_at >= HEARTBEAT_SECONDS:
            self._checked_at = time.monotonic()
            self._kill_frozen()
        for index, worker in enumerate(self.processes):
            if worker.exitcode is None:
                continue
            if not self._can_replace(worker):
                self._limit_shutdown()
                self.should_exit.set()
                return
            self.processes[index] = self._replace(worker)
        if all(self._watch(worker).has_started for worker in self.processes):
            self._service.ready()

    def _watch(self, worker: Process) -> _WorkerWatch:
        assert worker.pid is not None
        if worker.pid not in self._watches:
            self._watches[worker.pid] = _WorkerWatch(ThreadProbe(worker.pid))
        return self._watches[worker.pid]

    def _read_heartbeats(self) -> None:
        pids: set[int] = set()
        with suppress(BlockingIOError):
            while True:
                received = os.read(self._heartbeats, _HEARTBEAT.size * _HEARTBEATS_PER_READ)
                pids.update(pid for (pid,) in _HEARTBEAT.iter_unpack(received))
        for worker in self.processes:
            if worker.pid in pids:
                watch = self._watch(worker)
                watch.has_started = True
                watch.detector.note_heartbeat()

    def _kill_frozen(self) -> None:
        for worker in self.processes:
            watch = self._watch(worker)
            activity = watch.probe.activity()
            if watch.detector.check(activity, seconds=HEARTBEAT_SECONDS, is_starting=not watch.has_started):
                silent_seconds = watch.detector.silent_seconds
                _log.error("a worker is frozen; killing it", pid=worker.pid, seconds=silent_seconds)
                watch.detector.note_kill()
                watch.detector.note_restart()
                worker.process.kill()

    def _can_replace(self, dead: Process) -> bool:
        try:
            require_own_files()
        except UnsupportedVersion as error:
            self.failure = error
            return False
        if dead.exitcode == STARTUP_FAILURE:
            _log.error("a worker cannot start; stopping the gateway", pid=dead.pid)
            return False
        return True

    def _replace(self, dead: Process) -> Process:
        detector = self._watch(dead).detector
        del self._watches[dead.pid]
        dead.kill()  # This closes its pipes.
        mark_process_dead(dead.pid)  # type: ignore[no-untyped-call]
        worker = Process(self.config, self.sockets)
        with _ignoring_hangups():
            worker.start()
        detector.note_restart()
        self._watch(worker).detector = detector
        _log.warning("a worker died and was replaced", pid=dead.pid)
        return worker


@contextmanager
def _ignoring_hangups() -> Iterator[None]:
    """Workers that start in the block inherit this, so SIGHUP cannot end them before they have a handler."""
    handler = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        yield
    finally:
        signal.signal(signal.SIGHUP, handler)
