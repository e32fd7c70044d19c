"""Validates the Host header, so that web pages cannot reach a cluster without users by DNS rebinding."""

import re
from typing import Final
from urllib.parse import urlsplit

from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from raftq.errors import RaftqError
from raftq.gateway.clients import GatewayClients
from raftq.gateway.settings import HOST, Settings
from raftq.gateway.sqs import replies

_PRIVATE: Final = re.compile(r"[^.]+|[0-9.]+|.*:.*|.*\.(localhost|local|internal)")
"""IP addresses, and names that nobody can register in the public DNS."""
_PROBES: Final = ("/health/live", "/health/ready", "/metrics")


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
