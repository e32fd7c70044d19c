"""Runs the HTTP gateway with uvicorn: on the caller's event loop, or in several processes for `raftq gateway`.

A supervisor keeps the processes of `--workers N` running, and restarts those that freeze.
uvicorn's own check is answered by a thread, even if the event loop is stuck, and blocks the supervisor
meanwhile. So each worker's loop sends heartbeats instead, which `raftq/base/env/service_manager.py` judges.

They go through a named pipe in the workers' shared directory.
"""

import asyncio
import gc
import multiprocessing
import os
import signal
import socket
import struct
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, asynccontextmanager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, cast

import uvicorn
from prometheus_client.multiprocess import mark_process_dead
from starlette.applications import Starlette
from uvicorn.config import STARTUP_FAILURE
from uvicorn.supervisors.multiprocess import Multiprocess, Process

from raftq.base.addresses import Address
from raftq.base.env import loop
from raftq.base.env.network import is_beyond_loopback, listening_socket
from raftq.base.env.process import raise_open_file_limit
from raftq.base.env.service_manager import (
    HEARTBEAT_SECONDS,
    FreezeDetector,
    ServiceManager,
    ThreadProbe,
    repeat_on_loop,
)
from raftq.base.env.service_output import buffer_output, exit_at_once
from raftq.base.env.signals import STOP_SIGNALS, exit_after, reload_on_hangup, stop_on_signal
from raftq.base.env.stdio import prepare_streams
from raftq.base.installation import require_own_files, require_own_parent
from raftq.base.observability import logs
from raftq.errors import UnsupportedVersion
from raftq.gateway.app import create_app
from raftq.gateway.clients import GatewayClients
from raftq.gateway.protocol import RESPONSE_SECONDS, Port
from raftq.gateway.settings import Settings, cannot_listen, load_identity
from raftq.version import VERSION

_log = logs.logger("raftq.gateway")

_PIPE_NAME: Final = "heartbeats"
_HEARTBEAT: Final = struct.Struct("=I")
"""A worker's pid. So small a write to a pipe is never split."""
_HEARTBEATS_PER_READ: Final = 1024

_KEEP_ALIVE_SECONDS: Final = 65
"""Longer than the usual idle timeout of a load balancer, so that the balancer closes first."""
_SHUTDOWN_SECONDS: Final = 10
_EXIT_SECONDS: Final = _SHUTDOWN_SECONDS + 4
"""A stuck process is killed this long after a signal, so the gateway exits within 15 seconds."""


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


class _EmbeddedServer(uvicorn.Server):
    """A uvicorn server that leaves signal handling to its caller."""

    def capture_signals(self) -> AbstractContextManager[None]:  # type: ignore[override]
        return nullcontext()


@asynccontextmanager
async def serving(settings: Settings) -> AsyncIterator[str]:
    """Serve on the running event loop until the block ends. Yields the endpoint's URL.

    Raises: RaftqError if the cluster cannot be used or the address is taken; OSError.
    """
    with await _prepare(settings) as listener:
        server = _EmbeddedServer(_config(settings, create_app))
        task = asyncio.create_task(server.serve([listener]))
        try:
            yield _endpoint(settings, listener)
        finally:
            server.should_exit = True
            await task


def run(settings: Settings, workers: int, on_listening: Callable[[str], None], service: ServiceManager) -> None:
    """Serve in `workers` processes until SIGTERM or SIGINT. `on_listening` gets the URL.

    Raises: as `serving` does; UnsupportedVersion if a worker dies after raftq's files were replaced.
    """
    raise_open_file_limit()
    logs.configure()
    if workers == 1:
        loop.run(_serve_until_signal(settings, on_listening, service))
        return
    with (
        loop.run(_prepare(settings)) as listener,
        TemporaryDirectory() as metrics,
        TemporaryDirectory() as shared,
        heartbeat_pipe(Path(shared)) as heartbeats,
    ):
        os.environ["PROMETHEUS_MULTIPROC_DIR"] = metrics
        factory = partial(_worker_app, shared_directory=Path(shared), parent_version=VERSION)
        supervisor = GatewaySupervisor(
            _config(settings, factory, workers),
            listener,
            heartbeats=heartbeats,
            service=service,
            exit_seconds=_EXIT_SECONDS,
        )
        on_listening(_endpoint(settings, listener))
        supervisor.run()
    if supervisor.failure is not None:
        raise supervisor.failure


async def _serve_until_signal(settings: Settings, on_listening: Callable[[str], None], service: ServiceManager) -> None:
    stop = asyncio.Event()
    service.start_heartbeat()
    reload_on_hangup(service)
    with ExitStack() as signals:  # Until the gateway listens, a signal ends it at once.
        async with serving(settings) as endpoint:
            signals.enter_context(stop_on_signal(stop.set, seconds=_EXIT_SECONDS))
            _freeze_start_up_objects()
            on_listening(endpoint)
            service.ready()
            await stop.wait()
            service.stopping()


def _worker_app(settings: Settings, shared_directory: Path, parent_version: str | None = None) -> Starlette:
    def stop_with_supervisor() -> None:
        if supervisor := multiprocessing.parent_process():
            supervisor.join()
            exit_after(_EXIT_SECONDS)
            os.kill(os.getpid(), signal.SIGTERM)

    prepare_streams()
    buffer_output()
    logs.configure()
    try:
        require_own_parent(parent_version)
    except UnsupportedVersion as error:
        _log.error("cannot start a worker", error=str(error))
        exit_at_once(STARTUP_FAILURE)
    threading.Thread(target=stop_with_supervisor, daemon=True).start()
    app = create_app(settings, shared_directory)
    _freeze_start_up_objects()
    # uvicorn calls this function on the worker's event loop.
    reload_on_hangup(ServiceManager())
    send_heartbeats(shared_directory)
    return app


def _freeze_start_up_objects() -> None:
    """Exempt existing objects from garbage collection, which would otherwise scan every module and pause requests.

    Collections stay frequent, unlike in a node, because a failed request's traceback holds its body.
    """
    gc.freeze()


async def _prepare(settings: Settings) -> socket.socket:
    """Check the files and the login, so that a mistake fails the start; then listen."""
    load_identity(settings)
    clients = GatewayClients(settings)
    try:
        is_open = await clients.is_open()
    finally:
        await clients.close()
    if settings.usage_log:
        settings.usage_log.open("ab").close()
    address = Address(settings.host, settings.port)
    try:
        listener = listening_socket(*address, backlog=2048)
    except OSError as error:
        raise cannot_listen(settings, error) from error
    # Accepted sockets inherit both options.
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(RESPONSE_SECONDS * 1000))
    if is_open and is_beyond_loopback(listener.getsockname()[0]):
        _log.warning(
            "the cluster has no users: anyone who reaches the gateway can use every queue", listen=str(address)
        )
    return listener


def _endpoint(settings: Settings, listener: socket.socket) -> str:
    address = Address(settings.host, listener.getsockname()[1])
    return f"{'https' if settings.tls_cert else 'http'}://{address}"


def _config(settings: Settings, factory: Callable[[Settings], Starlette], workers: int = 1) -> uvicorn.Config:
    return uvicorn.Config(
        partial(factory, settings),
        factory=True,
        workers=workers,
        http=cast("type[asyncio.Protocol]", Port()),
        ws="none",
        lifespan="on",
        log_config=None,
        log_level="error",
        access_log=False,
        proxy_headers=False,
        server_header=False,
        timeout_keep_alive=_KEEP_ALIVE_SECONDS,
        timeout_graceful_shutdown=_SHUTDOWN_SECONDS,
    )
