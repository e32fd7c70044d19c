"""The HTTP layer of the dashboard: maps URLs to pages and actions, and handles logins and error pages.

Every POST passes the CSRF check, and no GET changes anything.
"""

import asyncio
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import urlencode

from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import HTMLResponse, RedirectResponse, Response
from starlette.routing import BaseRoute, Mount, Route
from starlette.staticfiles import StaticFiles

from raftq.base.env.entropy import RealEntropy
from raftq.base.task_groups import cancel_all
from raftq.client.internal.settings import Keyring
from raftq.errors import (
    AccessDenied,
    AuthenticationFailed,
    InvalidArgument,
    InvalidQueueName,
    JobNotFound,
    MessageTooLarge,
    OffsetOutOfRange,
    QueueExists,
    QueueInStandby,
    QueueNotFound,
    RaftqError,
    Throttled,
)
from raftq.gateway.clients import GatewayClients
from raftq.gateway.memory import GatewayMemory, MemoryClaim, MemoryOwner, counted, overloaded
from raftq.gateway.settings import Settings
from raftq.gateway.sqs.errors import SqsError
from raftq.gateway.ui import dead_letters, job_actions, job_list, job_run, jobs, messages, pages, queue_forms, users
from raftq.gateway.ui.forms import CSRF_COOKIE, MAX_FORM_BYTES, SESSION_COOKIE, csrf_token, read_form, return_path
from raftq.gateway.ui.history import ReplayLimiter
from raftq.gateway.ui.page_memory import PageMemory
from raftq.gateway.ui.rendering import SECURITY_HEADERS, render
from raftq.gateway.ui.sampler import StatsSampler
from raftq.gateway.ui.sessions import SESSION_SECONDS, VisitorSessions
from raftq.gateway.ui.subscription import page as subscription_page
from raftq.gateway.ui.visit import Context, NewSession, Params, SecretPage, Visit, visit_of

# `Params` are the fields of the URL or form. A `Visit` is one request, with the visitor's user and client.
_Handler = Callable[[Request, Params], Awaitable[Response]]
_Action = Callable[[Visit, Params], Awaitable[str | SecretPage | NewSession]]
"""Changes something, and returns where to go next."""

_STATUS: Final[dict[type[Exception], int]] = {
    InvalidArgument: 400,
    InvalidQueueName: 400,
    AccessDenied: 403,
    QueueNotFound: 404,
    JobNotFound: 404,
    OffsetOutOfRange: 404,
    QueueExists: 409,
    QueueInStandby: 409,
    MessageTooLarge: 413,
    Throttled: 429,
}
_FORM_SECONDS: Final = 3.0
_DONE: Final = {
    "created": "The queue was created.",
    "saved": "The changes were saved.",
    "unchanged": "Nothing was edited.",
    "paused": "The queue was paused.",
    "resumed": "The queue was resumed.",
    "promoted": "The queue was promoted.",
    "promoted_without_jump": (
        "The queue was promoted. Versions and offsets that the primary handed out are void, "
        "and so are stored positions."
    ),
    "deleted": "The queue was deleted.",
    "cancelled": "The message was cancelled.",
    "not_cancelled": "The message was not cancelled: a subscription has it in flight, or has finished it.",
    "user_created": "The user was created, without permissions.",
    "user_deleted": "The user was deleted.",
    "granted": "The permissions were granted.",
    "revoked": "The permission was revoked.",
    "password": "The password was changed.",
    "token_revoked": "The token was revoked.",
    "key_deleted": "The access key was deleted.",
    **subscription_page.CONFIRMATIONS,
}
"""A URL selects a confirmation by name, so that a link cannot put words on a page."""

_DASHBOARD: Final = MemoryOwner(user="/ui", queue="/ui")
"""All visitors together count as one user with one queue in the memory for forms and responses."""
_READS_MESSAGES: Final = frozenset({"messages", "dead", "jobs", "job_list", "job"})


class _DashboardPage(NamedTuple):
    """A page's template, and the function that loads its data."""

    template: str
    load: Callable[[Visit, Params], Awaitable[Context]]
    works_without_quorum: bool = False


class Dashboard:
    """Serves everything under /ui. `shared_directory` is common to the gateway's workers.

    Links, redirects and cookies start with the path of the public URL. Requests are served with and
    without it, because a proxy may remove it.
    """

    def __init__(
        self,
        settings: Settings,
        clients: GatewayClients,
        shared_directory: Path | None = None,
        memory: GatewayMemory | None = None,
    ) -> None:
        self._settings = settings
        self._prefix = settings.public_path
        self._clients = clients
        self._memory = memory or GatewayMemory()
        self._reading = PageMemory()
        self._sessions = VisitorSessions(clients)
        self._keyring = Keyring(settings.encryption_keys, RealEntropy())
        self._sampler = StatsSampler(clients, shared_directory)  # Records the charts' figures.
        self._tasks: set[asyncio.Task[None]] = set()

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Record the charts' samples, and finally stop the redrives that are still running."""
        async with self._sampler.running():
            try:
                yield
            finally:
                await cancel_all(self._tasks)

    def routes(self) -> list[BaseRoute]:
        history = ReplayLimiter(self._settings)
        roots = dict.fromkeys((f"{self._prefix}/ui", "/ui"))
        return [route for root in roots for route in self._routes(root, history)]

    def _routes(self, root: str, history: ReplayLimiter) -> list[BaseRoute]:
        def route(method: str, path: str, handler: _Handler, limit: int = MAX_FORM_BYTES) -> Route:
            return Route(root + path, partial(self._handle, handler, limit), methods=[method])

        queue, user = "/queues/{name}", "/users/{name}"
        subscription = f"{queue}/subscription"
        front = _DashboardPage("queues", partial(pages.queues, self._sampler), works_without_quorum=True)
        shown = {
            "": front,
            "/": front,
            "/cluster": _DashboardPage("cluster", pages.cluster, works_without_quorum=True),
            "/create": _DashboardPage("create", queue_forms.create_form),
            queue: _DashboardPage("queue", partial(pages.queue, self._sampler)),
            subscription: _DashboardPage("subscription", subscription_page.load),
            f"{queue}/messages": _DashboardPage("messages", messages.page),
            f"{queue}/send": _DashboardPage("send", messages.send_form),
            f"{queue}/dead": _DashboardPage("dead", dead_letters.page),
            f"{queue}/move": _DashboardPage("move", dead_letters.moves),
            f"{queue}/history": _DashboardPage("history", history.page),
            f"{queue}/edit": _DashboardPage("edit", queue_forms.edit_form),
            f"{queue}/purge": _DashboardPage("purge", queue_forms.purge_form),
            f"{queue}/delete": _DashboardPage("delete", queue_forms.delete_form),
            "/jobs": _DashboardPage("jobs", jobs.overview),
            "/jobs/list": _DashboardPage("job_list", job_list.listing),
            "/jobs/job": _DashboardPage("job", jobs.job),
            "/users": _DashboardPage("users", users.list_page),
            user: _DashboardPage("user", users.page),
            "/account": _DashboardPage("account", users.account),
        }
        # Each action with the page that shows its form.
        actions: dict[str, tuple[_Action, str]] = {
            "/create": (queue_forms.create, "/create"),
            f"{queue}/edit": (queue_forms.edit, f"{queue}/edit"),
            f"{queue}/pause": (queue_forms.pause, queue),
            f"{queue}/resume": (queue_forms.resume, queue),
            f"{queue}/promote": (queue_forms.promote, queue),
            f"{queue}/purge": (queue_forms.purge, f"{queue}/purge"),
            f"{queue}/delete": (queue_forms.delete, f"{queue}/delete"),
            f"{queue}/send": (messages.send, f"{queue}/send"),
            f"{queue}/cancel": (messages.cancel, f"{queue}/messages"),
            f"{queue}/redrive": (dead_letters.redrive, f"{queue}/dead"),
            f"{queue}/move": (dead_letters.start_move, f"{queue}/move"),
            f"{queue}/move/one": (dead_letters.move_one, f"{queue}/messages"),
            f"{queue}/move/cancel": (dead_letters.cancel_move, f"{queue}/move"),
            **{f"{subscription}/{path}": (act, subscription) for path, act in subscription_page.ACTIONS.items()},
            "/jobs/retry": (partial(job_actions.change_all, "retry"), "/jobs/list"),
            "/jobs/cancel": (partial(job_actions.change_all, "cancel"), "/jobs/list"),
            "/jobs/run": (job_run.run_all, "/jobs/list"),
            "/jobs/job/run": (job_run.run_one, "/jobs/job"),
            "/jobs/job/abort": (job_actions.abort_one, "/jobs/job"),
            "/jobs/job/retry": (partial(job_actions.change_one, "retry"), "/jobs/job"),
            "/jobs/job/cancel": (partial(job_actions.change_one, "cancel"), "/jobs/job"),
            "/users": (users.create, "/users"),
            f"{user}/delete": (users.delete, user),
            f"{user}/grant": (users.grant, user),
            f"{user}/revoke": (users.revoke, user),
            f"{user}/password": (users.set_password, user),
            f"{user}/tokens": (users.create_token, user),
            f"{user}/tokens/revoke": (users.revoke_token, user),
            f"{user}/keys": (users.create_key, user),
            f"{user}/keys/delete": (users.delete_key, user),
            "/account": (partial(users.change_own_password, self._sessions), "/account"),
        }
        limits = {f"{queue}/send": messages.MAX_SEND_FORM_BYTES}
        return [
            *(route("GET", path, partial(self._page, page)) for path, page in shown.items()),
            *(
                route("POST", path, partial(self._act, act, shown[form]), limits.get(path, MAX_FORM_BYTES))
                for path, (act, form) in actions.items()
            ),
            route("GET", "/login", self._login_form),
            route("POST", "/login", self._log_in),
            route("POST", "/logout", self._log_out),
            Mount(f"{root}/static", StaticFiles(packages=[("raftq.gateway.ui", "static")])),
            route("GET", "/{path:path}", self._not_found),
        ]

    async def _handle(self, handler: _Handler, max_bytes: int, request: Request) -> Response:
        is_post = request.method == "POST"
        form_claim = MemoryClaim(self._memory.requests, _DASHBOARD)
        response_claim = MemoryClaim(self._memory.responses, _DASHBOARD)
        try:
            params = dict(request.query_params)
            if is_post:
                params = await read_form(request, self._settings.public_url, max_bytes, form_claim)
            response = await handler(request, params | request.path_params)
            if not (is_post or response_claim.try_resize(len(response.body))):
                raise overloaded()
        except AuthenticationFailed:
            response = self._to_login(request)
        except (RaftqError, SqsError) as error:
            response = self._error(request, _status_of(error), _text_of(error, is_post=is_post))
        except HTTPException as error:
            response = self._error(request, error.status_code, error.detail)
        except ClientDisconnect:
            response = Response(status_code=400)
        finally:
            form_claim.release()
        response.headers.update(SECURITY_HEADERS)
        return counted(response, response_claim)  # The memory stays reserved until it is read.

    def _to_login(self, request: Request) -> Response:
        path = request.url.path
        if path.startswith(f"{self._prefix}/ui"):
            path = path.removeprefix(self._prefix)
        back = "/ui" if request.method == "POST" else f"{path}?{request.url.query}".rstrip("?")
        # A request without the prefix lacks the cookie even if the visitor is logged in.
        session = "" if SESSION_COOKIE in request.cookies else None
        return self._redirect(f"/ui/login?{urlencode({'next': back})}", session=session)

    @asynccontextmanager
    async def _visit(self, request: Request, *, status_only: bool = False) -> AsyncIterator[Visit]:
        cookie = request.cookies.get(SESSION_COOKIE, "")
        async with self._sessions.open(cookie, status_only=status_only) as session:
            request.state.user = session.user
            yield visit_of(
                session,
                self._settings,
                self._clients,
                self._keyring,
                base_url=f"{request.scope['scheme']}://{request.headers['host']}",
                spawn=self._spawn,
            )

    def _reserving_memory(self, page: _DashboardPage, visit: Visit) -> AbstractAsyncContextManager[None]:
        reads_messages = page.template in _READS_MESSAGES
        return self._reading.reserved(visit.user.name, reads_messages=reads_messages)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _page(self, page: _DashboardPage, request: Request, params: Params) -> Response:
        async with (
            self._visit(request, status_only=page.works_without_quorum) as visit,
            self._reserving_memory(page, visit),
        ):
            context = await page.load(visit, params)
            context["done"] = _DONE.get(params.get("done", ""))
            return self._html(request, page.template, context, 400 if "error" in context else 200)

    async def _act(self, act: _Action, form: _DashboardPage, request: Request, params: Params) -> Response:
        """Run a form's action. If it is refused, show the form again, with the error and what was typed."""
        async with self._visit(request) as visit, self._reserving_memory(form, visit):
            try:
                result = await act(visit, params)
            except AuthenticationFailed:
                raise
            except (RaftqError, SqsError) as error:
                try:
                    async with asyncio.timeout(_FORM_SECONDS):
                        context = await form.load(visit, params)
                except RaftqError, SqsError, HTTPException, TimeoutError:
                    raise error from None
                context |= {"error": _text_of(error, is_post=True), "posted": params}
                return self._html(request, form.template, context, _status_of(error))
        if isinstance(result, NewSession):
            return self._redirect(result.path, session=result.cookie)
        # A `SecretPage` is rendered at once, to keep a new secret out of URLs.
        return self._redirect(result) if isinstance(result, str) else self._html(request, *result)

    async def _login_form(self, request: Request, params: Params) -> Response:
        try:
            if await self._clients.is_open():
                return self._redirect("/ui")
        except AuthenticationFailed:
            raise HTTPException(503, "Restart the gateway with an administrator's login.") from None
        if self._prefix and (cookie := request.cookies.get(SESSION_COOKIE)):
            with suppress(AuthenticationFailed):
                async with self._sessions.open(cookie, status_only=True):
                    return self._redirect(return_path(params))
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
        context: Context = {"title": HTTPStatus(status).phrase, "message": message}
        context["retries"] = status == 503 and request.method == "GET"
        return self._html(request, "error", context, status)

    def _html(self, request: Request, page: str, context: Context, status: int = 200) -> Response:
        nonce = request.cookies.get(CSRF_COOKIE) or secrets.token_hex(16)
        common = {"csrf": csrf_token(request, nonce), "user": getattr(request.state, "user", None)}
        blank: Context = {"done": None, "error": None, "posted": {}}
        response = HTMLResponse(render(page, blank | context | common, self._prefix), status)
        if request.method == "GET" and nonce != request.cookies.get(CSRF_COOKIE):
            for prefix in dict.fromkeys((self._prefix, "")):
                self._set_cookie(response, CSRF_COOKIE, nonce, None, prefix)
        return response

    def _redirect(self, path: str, *, session: str | None = None) -> Response:
        response = RedirectResponse(self._prefix + path, 303)
        if session is not None:
            seconds = SESSION_SECONDS if session else 0
            self._set_cookie(response, SESSION_COOKIE, session, seconds, self._prefix)
        return response

    def _set_cookie(self, response: Response, name: str, value: str, seconds: int | None, prefix: str) -> None:
        settings = self._settings
        secure = bool(settings.tls_cert) or (settings.public_url or "").startswith("https:")
        response.set_cookie(name, value, seconds, path=f"{prefix}/ui", secure=secure, httponly=True, samesite="lax")


def _status_of(error: RaftqError | SqsError) -> int:
    if isinstance(error, SqsError):
        return error.status
    return _STATUS.get(type(error), 503)


def _text_of(error: RaftqError | SqsError, *, is_post: bool) -> str:
    if is_post and isinstance(error, RaftqError) and error.outcome == "unknown":
        return f"{error}. The change may still have been made; check before you repeat it"
    return str(error)
