"""Assembles the ASGI application of the HTTP gateway: the SQS API, the dashboard, health probes and metrics.

The Host header is validated, so that web pages cannot reach a cluster without users by DNS rebinding.

Anyone may probe the gateway, so the reasons for which it is not ready are fixed sentences. The error behind one can
name users, files and addresses, and goes only to the log.
"""

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from async_lru import alru_cache
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route
from starlette.types import ASGIApp, Receive, Scope, Send

from raftq.base.observability.logs import logger
from raftq.base.redaction import redact
from raftq.errors import (
    AccessDenied,
    AuthenticationFailed,
    ClusterMismatch,
    ConnectionFailed,
    NoQuorum,
    RaftqError,
    Timeout,
    TlsError,
)
from raftq.gateway.clients import GatewayClients
from raftq.gateway.memory import GatewayMemory
from raftq.gateway.metrics import GatewayMetrics
from raftq.gateway.settings import HOST, Settings, load_identity, public_hosts
from raftq.gateway.sqs import replies
from raftq.gateway.sqs.endpoint import SqsEndpoint
from raftq.gateway.ui.routes import Dashboard
from raftq.gateway.usage_log import UsageLog

_PRIVATE: Final = re.compile(r"[^.]+|[0-9.]+|.*:.*|.*\.(localhost|local|internal)")
"""IP addresses, and names that nobody can register in the public DNS."""
_PROBES: Final = ("/health/live", "/health/ready", "/metrics")

_log = logger("raftq.gateway")

_REASONS: Final[dict[type[RaftqError], str]] = {
    AuthenticationFailed: "the gateway cannot log in to the cluster; give it a valid token or password",
    AccessDenied: "the gateway's user is not an administrator; grant it admin",
    ClusterMismatch: "the nodes belong to another cluster, as after a restore; restart the gateway",
    TlsError: "the TLS handshake with the nodes fails; check their certificates and the CA file",
    ConnectionFailed: "no node can be reached; check the nodes and the network",
    NoQuorum: "the metadata group has no leader; run: raftq cluster status",
    Timeout: "the metadata group does not respond in time; run: raftq cluster status",
    RaftqError: "the cluster refuses the gateway's requests; the gateway's log has the error",
}
"""The first class that matches an error gives its reason."""


class HostCheck:
    """ASGI middleware that refuses unknown host names. A cluster with users is protected by their credentials."""

    def __init__(self, app: ASGIApp, settings: Settings, clients: GatewayClients) -> None:
        self._app = app
        self._clients = clients
        names = (settings.host, urlsplit(settings.public_url or "").hostname or "")
        self._allowed = {name.lower() for name in (*names, *settings.allowed_hosts)}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        refusal = None
        if scope["type"] == "http" and scope["path"] not in _PROBES:
            refusal = await self._check(scope)
        await (refusal or self._app)(scope, receive, send)

    async def _check(self, scope: Scope) -> Response | None:
        hosts = [value for name, value in scope["headers"] if name == b"host"]
        match = HOST.fullmatch(b",".join(hosts).decode("latin-1"))
        if match is None:
            return _refusal(scope, 400, "InvalidAddress", "The request needs one valid Host header.")
        name = (match[1] or match[2]).lower()
        try:
            if name in self._allowed or _PRIVATE.fullmatch(name) or not await self._clients.is_open():
                return None
        except RaftqError:
            return _refusal(scope, 503, "ServiceUnavailable", "The cluster is unavailable.")
        return _refusal(scope, 421, "InvalidAddress", f"Start the gateway with --allow-host {name}.")


def _refusal(scope: Scope, status: int, code: str, message: str) -> Response:
    media_type, body = replies.refusal(scope["headers"], status, code, message)
    return Response(body, status, media_type=media_type)


class Readiness:
    """Runs `probe`, which raises while the cluster is unusable. Logs each reason once in an outage."""

    def __init__(self, probe: Callable[[], Awaitable[None]]) -> None:
        self._probe = probe
        self._logged: set[str] = set()

    async def reasons(self) -> list[str]:
        """Return why the gateway is not ready; empty if it is."""
        try:
            await self._probe()
        except RaftqError as error:
            reason = next(text for kind, text in _REASONS.items() if isinstance(error, kind))
            if reason not in self._logged:
                self._logged.add(reason)
                _log.warning("gateway is not ready", reason=reason, error=redact(str(error)))
            return [reason]
        if self._logged:
            self._logged.clear()
            _log.info("gateway is ready again")
        return []


def create_app(settings: Settings, shared_directory: Path | None = None) -> Starlette:
    """The application for one worker process. Several workers need a `shared_directory`."""
    clients = GatewayClients(settings)
    stopping = asyncio.Event()
    tls = load_identity(settings)
    if tls is not None:
        tls.expect_hosts(public_hosts(settings))
    metrics, usage = GatewayMetrics(tls), UsageLog(settings.usage_log)
    memory = GatewayMemory()  # The budgets for buffered requests and responses.
    sqs = SqsEndpoint(settings, clients, metrics, usage, stopping, memory)
    dashboard = Dashboard(settings, clients, shared_directory, memory)
    not_ready = alru_cache(ttl=0.5)(Readiness(clients.probe).reasons)

    @asynccontextmanager
    async def lifespan(_app: Starlette) -> AsyncIterator[dict[str, Any]]:
        async with AsyncExitStack() as stack:
            stack.push_async_callback(clients.close)
            stack.push_async_callback(usage.close)
            await stack.enter_async_context(sqs.running())
            await stack.enter_async_context(dashboard.running())
            if shared_directory is not None:
                # A scrape may reach another process, so keep this one's count of dropped log lines current.
                counting = asyncio.create_task(metrics.keep_counting_dropped_lines())
                stack.callback(counting.cancel)
            yield {"stopping": stopping, "metrics": metrics, "tls": tls}

    return Starlette(
        routes=[
            *_sqs_routes(settings, sqs),
            *_probes(not_ready),
            Route("/metrics", partial(metrics.scrape, not_ready)),
            *dashboard.routes(),
        ],
        middleware=[Middleware(HostCheck, settings, clients), Middleware(_SqsFirst, sqs)],
        lifespan=lifespan,
    )


class _SqsFirst:
    """ASGI middleware that passes `POST /`, where SDKs post, straight to SQS: routing would cost 10% more."""

    def __init__(self, app: ASGIApp, sqs: SqsEndpoint) -> None:
        self._app = app
        self._sqs = sqs

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http" and scope["method"] == "POST" and scope["path"] == "/":
            response = await self._sqs.handle(Request(scope, receive))
            await response(scope, receive, send)
        else:
            await self._app(scope, receive, send)


def _sqs_routes(settings: Settings, sqs: SqsEndpoint) -> list[Route]:
    """Return the SQS routes, with and without the public URL's path, which a proxy may pass on or remove."""
    queue = f"/{settings.account}/{{queue}}"
    paths = ["/", queue, f"{queue}/", "/{other_account:int}/{queue}"]
    if prefix := settings.public_path:
        paths += [prefix, *(prefix + path for path in paths)]
    routes = [Route(path, sqs.handle, methods=["GET", "POST"]) for path in paths]
    for route in routes:
        # Starlette adds HEAD, which must not send or receive messages.
        route.methods = {"GET", "POST"}
    return routes


def _probes(not_ready: Callable[[], Awaitable[list[str]]]) -> list[Route]:
    async def health(_request: Request) -> Response:
        return JSONResponse({"live": True})

    async def ready(_request: Request) -> Response:
        reasons = await not_ready()
        return JSONResponse({"ready": not reasons, "reasons": reasons}, 503 if reasons else 200)

    return [Route("/health/live", health), Route("/health/ready", ready)]
