"""Runs the application with uvicorn: on the caller's event loop, or in worker processes."""

import asyncio
import multiprocessing
import os
import signal
import socket
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractContextManager, asynccontextmanager, nullcontext
from functools import partial
from ipaddress import ip_address
from tempfile import TemporaryDirectory
from typing import Final, cast

import uvicorn
from starlette.applications import Starlette
from uvicorn.supervisors import Multiprocess

from raftq.client.url import Address
from raftq.env import loop
from raftq.env.descriptors import raise_open_file_limit
from raftq.errors import InvalidArgument
from raftq.gateway.app import create_app
from raftq.gateway.clients import Clients
from raftq.gateway.protocol import RESPONSE_SECONDS, Port
from raftq.gateway.settings import Settings
from raftq.gateway.tls import load_identity
from raftq.observability import logs

_KEEP_ALIVE_SECONDS: Final = 65
"""Longer than the usual idle timeout of a load balancer, so that the balancer closes first."""
_SHUTDOWN_SECONDS: Final = 10

_log = logs.logger("raftq.gateway")


class _EmbeddedServer(uvicorn.Server):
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


def run(settings: Settings, workers: int, on_listening: Callable[[str], None]) -> None:
    """Serve in `workers` processes until SIGTERM or SIGINT. `on_listening` gets the URL."""
    raise_open_file_limit()
    logs.configure()
    if workers == 1:
        loop.run(_serve_until_signal(settings, on_listening))
        return
    with loop.run(_prepare(settings)) as listener, TemporaryDirectory() as metrics:
        os.environ["PROMETHEUS_MULTIPROC_DIR"] = metrics
        supervisor = Multiprocess(_config(settings, _worker_app, workers), [listener])
        # uvicorn would restart the workers. They inherit this setting.
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        on_listening(_endpoint(settings, listener))
        supervisor.run()


async def _serve_until_signal(settings: Settings, on_listening: Callable[[str], None]) -> None:
    stop = asyncio.Event()
    async with serving(settings) as endpoint:
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, stop.set)
        on_listening(endpoint)
        await stop.wait()


def _worker_app(settings: Settings) -> Starlette:
    def stop_with_supervisor() -> None:
        if supervisor := multiprocessing.parent_process():
            supervisor.join()
            os.kill(os.getpid(), signal.SIGTERM)

    logs.configure()
    threading.Thread(target=stop_with_supervisor, daemon=True).start()
    return create_app(settings)


async def _prepare(settings: Settings) -> socket.socket:
    """Check the files and the login, so that a mistake fails the start; then listen."""
    load_identity(settings)
    if settings.usage_log:
        settings.usage_log.open("ab").close()
    clients = Clients(settings)
    try:
        is_open = await clients.is_open()
    finally:
        await clients.close()
    address = Address(settings.host, settings.port)
    family = socket.AF_INET6 if ":" in settings.host else socket.AF_INET
    try:
        listener = socket.create_server(address, family=family, backlog=2048)
    except OSError as error:
        raise InvalidArgument(f"the gateway cannot listen on {address}: {error}") from error
    # Accepted sockets inherit both options.
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        listener.setsockopt(
            socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(RESPONSE_SECONDS * 1000)
        )
    if is_open and not ip_address(listener.getsockname()[0]).is_loopback:
        _log.warning(
            "the cluster has no users: anyone who reaches the gateway can use every queue",
            listen=str(address),
        )
    return listener


def _endpoint(settings: Settings, listener: socket.socket) -> str:
    address = Address(settings.host, listener.getsockname()[1])
    return f"{'https' if settings.tls_cert else 'http'}://{address}"


def _config(
    settings: Settings, factory: Callable[[Settings], Starlette], workers: int = 1
) -> uvicorn.Config:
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
        timeout_worker_healthcheck=60,
    )
