"""Assembles the ASGI application of the HTTP gateway: the SQS API, the dashboard, health probes and metrics."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

from async_lru import alru_cache
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route
from starlette.types import ASGIApp, Receive, Scope, Send

from raftq.gateway.clients import GatewayClients
from raftq.gateway.hosts import HostCheck
from raftq.gateway.memory import GatewayMemory
from raftq.gateway.metrics import GatewayMetrics
from raftq.gateway.readiness import Readiness
from raftq.gateway.settings import Settings
from raftq.gateway.sqs.endpoint import SqsEndpoint
from raftq.gateway.tls import load_identity, public_hosts
from raftq.gateway.ui.routes import Dashboard
from raftq.gateway.usage import UsageLog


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
