"""Runs the HTTP gateway with uvicorn: on the caller's event loop, or in several processes for `raftq gateway`."""

import asyncio
import gc
import multiprocessing
import os
import signal
import socket
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractContextManager, ExitStack, asynccontextmanager, nullcontext
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, cast

import uvicorn
from starlette.applications import Starlette
from uvicorn.config import STARTUP_FAILURE

from raftq.base.addresses import Address
from raftq.base.env import loop
from raftq.base.env.descriptors import raise_open_file_limit
from raftq.base.env.network import is_beyond_loopback, listening_socket
from raftq.base.env.service_manager import ServiceManager
from raftq.base.env.service_output import buffer_output, exit_at_once
from raftq.base.env.signals import exit_after, stop_on_signal
from raftq.base.env.stdio import prepare_streams
from raftq.base.env.tls.reloads import reload_on_hangup
from raftq.base.installation import require_own_parent
from raftq.base.observability import logs
from raftq.errors import UnsupportedVersion
from raftq.gateway.app import create_app
from raftq.gateway.clients import GatewayClients
from raftq.gateway.protocol import RESPONSE_SECONDS, Port
from raftq.gateway.settings import Settings, cannot_listen
from raftq.gateway.supervisor import GatewaySupervisor, heartbeat_pipe, send_heartbeats
from raftq.gateway.tls import load_identity
from raftq.version import VERSION

_KEEP_ALIVE_SECONDS: Final = 65
"""Longer than the usual idle timeout of a load balancer, so that the balancer closes first."""
_SHUTDOWN_SECONDS: Final = 10
_EXIT_SECONDS: Final = _SHUTDOWN_SECONDS + 4
"""A stuck process is killed this long after a signal, so the gateway exits within 15 seconds."""

_log = logs.logger("raftq.gateway")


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
