"""The dashboard's routes. Every POST passes the CSRF check, and no GET changes anything."""

import secrets
from collections.abc import Awaitable, Callable
from functools import partial
from http import HTTPStatus
from typing import Final
from urllib.parse import urlencode

from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import HTMLResponse, RedirectResponse, Response
from starlette.routing import BaseRoute, Mount, Route
from starlette.staticfiles import StaticFiles

from raftq.errors import (
    AccessDenied,
    AuthenticationFailed,
    InvalidArgument,
    InvalidQueueName,
    OffsetOutOfRange,
    QueueNotFound,
    RaftqError,
    Throttled,
)
from raftq.gateway.clients import Clients
from raftq.gateway.settings import Settings
from raftq.gateway.ui import pages
from raftq.gateway.ui.forms import CSRF_COOKIE, SESSION_COOKIE, csrf_token, read_form, return_path
from raftq.gateway.ui.history import History
from raftq.gateway.ui.pages import Context, Params
from raftq.gateway.ui.rendering import SECURITY_HEADERS, queue_url, render
from raftq.gateway.ui.sessions import SESSION_SECONDS, Session, Sessions

_Handler = Callable[[Request, Params], Awaitable[Response]]
_Loader = Callable[[Session, Params], Awaitable[Context]]

_STATUS: Final[dict[type[Exception], int]] = {
    InvalidArgument: 400,
    InvalidQueueName: 400,
    AccessDenied: 403,
    QueueNotFound: 404,
    OffsetOutOfRange: 404,
    Throttled: 429,
}


class Dashboard:
    """Serves everything under /ui."""

    def __init__(self, settings: Settings, clients: Clients) -> None:
        self._settings = settings
        self._clients = clients
        self._sessions = Sessions(clients)

    def routes(self) -> list[BaseRoute]:
        def route(method: str, path: str, handler: _Handler) -> Route:
            return Route(f"/ui{path}", partial(self._handle, handler), methods=[method])

        def page(path: str, name: str, load: _Loader) -> Route:
            return route("GET", path, partial(self._page, name, load))

        return [
            page("", "queues", pages.queues),
            page("/", "queues", pages.queues),
            page("/cluster", "cluster", pages.cluster),
            page("/queues/{name}", "queue", pages.queue),
            page("/queues/{name}/messages", "messages", pages.messages),
            page("/queues/{name}/dead", "dead", pages.dead),
            page("/queues/{name}/history", "history", History(self._settings).page),
            route("POST", "/queues/{name}/redrive", self._redrive),
            route("GET", "/login", self._login_form),
            route("POST", "/login", self._log_in),
            route("POST", "/logout", self._log_out),
            Mount("/ui/static", StaticFiles(packages=[("raftq.gateway.ui", "static")])),
            route("GET", "/{path:path}", self._not_found),
        ]

    async def _handle(self, handler: _Handler, request: Request) -> Response:
        is_post = request.method == "POST"
        try:
            params = dict(request.query_params)
            if is_post:
                params = await read_form(request, self._settings.public_url)
            response = await handler(request, params | request.path_params)
        except AuthenticationFailed:
            back = "/ui" if is_post else f"{request.url.path}?{request.url.query}".rstrip("?")
            response = self._redirect(f"/ui/login?{urlencode({'next': back})}", session="")
        except RaftqError as error:
            response = self._error(request, _STATUS.get(type(error), 503), str(error))
        except HTTPException as error:
            response = self._error(request, error.status_code, error.detail)
        except ClientDisconnect:
            response = Response(status_code=400)
        response.headers.update(SECURITY_HEADERS)
        return response

    async def _page(self, name: str, load: _Loader, request: Request, params: Params) -> Response:
        cookie = request.cookies.get(SESSION_COOKIE, "")
        async with self._sessions.open(cookie, status_only=load is pages.cluster) as session:
            request.state.user = session.user
            return self._html(request, name, await load(session, params))

    async def _redrive(self, request: Request, params: Params) -> Response:
        async with self._sessions.open(request.cookies.get(SESSION_COOKIE, "")) as session:
            count = await pages.redrive(session, params)
        query = {"subscription": params["subscription"]} if "subscription" in params else {}
        return self._redirect(queue_url(params["name"], "dead", redriven=count, **query))

    async def _login_form(self, request: Request, params: Params) -> Response:
        try:
            if await self._clients.is_open():
                return self._redirect("/ui")
        except AuthenticationFailed:
            raise HTTPException(503, "Restart the gateway with an administrator's login.") from None
        return self._html(request, "login", {"next": return_path(params), "failed": None})

    async def _log_in(self, request: Request, params: Params) -> Response:
        user = params.get("user", "").strip()
        try:
            cookie = await self._sessions.log_in(user, params.get("password", ""))
        except Throttled:
            request.state.metrics.login_failures.inc()
            raise
        except AuthenticationFailed:
            request.state.metrics.login_failures.inc()
            return self._html(request, "login", {"next": return_path(params), "failed": user}, 401)
        return self._redirect(return_path(params), session=cookie)

    async def _log_out(self, request: Request, _params: Params) -> Response:
        await self._sessions.log_out(request.cookies.get(SESSION_COOKIE, ""))
        return self._redirect("/ui/login", session="")

    async def _not_found(self, request: Request, _params: Params) -> Response:
        return self._error(request, 404, "There is no such page.")

    def _error(self, request: Request, status: int, message: str) -> Response:
        context = {"title": HTTPStatus(status).phrase, "message": message}
        return self._html(request, "error", context, status)

    def _html(self, request: Request, page: str, context: Context, status: int = 200) -> Response:
        nonce = request.cookies.get(CSRF_COOKIE) or secrets.token_hex(16)
        common = {"csrf": csrf_token(request, nonce), "user": getattr(request.state, "user", None)}
        response = HTMLResponse(render(page, context | common), status)
        if request.method == "GET" and nonce != request.cookies.get(CSRF_COOKIE):
            self._set_cookie(response, CSRF_COOKIE, nonce, None)
        return response

    def _redirect(self, path: str, *, session: str | None = None) -> Response:
        response = RedirectResponse(path, 303)
        if session is not None:
            self._set_cookie(response, SESSION_COOKIE, session, SESSION_SECONDS if session else 0)
        return response

    def _set_cookie(self, response: Response, name: str, value: str, seconds: int | None) -> None:
        settings = self._settings
        secure = bool(settings.tls_cert) or (settings.public_url or "").startswith("https:")
        response.set_cookie(
            name, value, seconds, path="/ui", secure=secure, httponly=True, samesite="lax"
        )
