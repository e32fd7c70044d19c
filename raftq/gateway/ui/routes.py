"""The HTTP layer of the dashboard: maps URLs to pages and actions, and handles logins and error pages.

Every POST passes the CSRF check, and no GET changes anything. `_act` does for every form what they have in common:

1. A form that was made for an earlier queue of the same name is refused.
2. If its action has a question, it runs only once that is answered.
3. The next page shows the subscription that was open.
4. A refused form comes back as it was typed, also if the cluster does not respond.
"""

import asyncio
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import parse_qs, quote, urlencode

from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import HTMLResponse, RedirectResponse, Response
from starlette.routing import BaseRoute, Mount, Route
from starlette.staticfiles import StaticFiles

from raftq.base.env.entropy import RealEntropy
from raftq.base.limits import MIB
from raftq.base.task_groups import cancel_all
from raftq.client.internal.serving import ReadAllowance
from raftq.client.internal.setting_checks import Keyring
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
from raftq.gateway.memory import GatewayMemory, MemoryBudget, MemoryClaim, MemoryOwner, counted, overloaded
from raftq.gateway.settings import Settings
from raftq.gateway.sqs.errors import SqsError
from raftq.gateway.ui import (
    dead_letter_pages,
    job_pages,
    message_pages,
    pages,
    questions,
    queue_forms,
    subscription_page,
    user_pages,
)
from raftq.gateway.ui.forms import (
    CSRF_COOKIE,
    LABELS,
    MAX_FORM_BYTES,
    PASSWORDS,
    SESSION_COOKIE,
    FormTooLarge,
    PostedForm,
    WrongField,
    csrf_token,
    explain,
    integer,
    labels_in,
    read_form,
    return_path,
)
from raftq.gateway.ui.message_history import ReplayLimiter
from raftq.gateway.ui.questions import Question
from raftq.gateway.ui.queue_settings import SETTINGS
from raftq.gateway.ui.queue_statistics import StatsSampler
from raftq.gateway.ui.rendering import SECURITY_HEADERS, render
from raftq.gateway.ui.visit import (
    SESSION_SECONDS,
    Context,
    NewSession,
    Params,
    SecretPage,
    Visit,
    VisitorSessions,
    visit_of,
)
from raftq.jobs.calls.job_actions import ACTS_ON

PAGE_BYTES_MAX: Final = 12 * MIB
LARGE_PAGE_BYTES_MAX: Final = 128 * MIB
"""For rule 2 of `PageMemory`: the messages that the page shows, and the copies of the batch that it decodes."""
_HISTORY_BYTES_MAX: Final = 20 * MIB
"""The most that is read of one job's results or one flow's journal. The largest message fits."""
_WAIT_SECONDS: Final = 15.0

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


class PageMemory:
    """The reservations of one gateway process.

    Nobody knows the size of a batch before it has arrived, and one can take 16 MiB in each of several copies.

    Rules:

    1. A page reserves enough for ordinary batches. Three such pages read at once, two of them of one user.
    2. A page that meets a large batch first waits for the one reservation for those, and keeps it until it is
       rendered. Its holder waits for no other memory, so pages cannot deadlock. Other pages do not wait for it.
    """

    def __init__(self) -> None:
        self._ordinary = MemoryBudget(3 * PAGE_BYTES_MAX)
        self._large = asyncio.Lock()

    @asynccontextmanager
    async def reserved(self, user: str | None, *, reads_messages: bool) -> AsyncIterator[None]:
        """Wait for a page's memory, and apply its bounds to the reads within the block. Raises: Busy."""
        claim = MemoryClaim(self._ordinary, MemoryOwner(user, "/ui"))
        size = PAGE_BYTES_MAX if reads_messages else 0
        allowance = ReadAllowance(self._large, wait_seconds=_WAIT_SECONDS, history_bytes_max=_HISTORY_BYTES_MAX)
        try:
            if not await self._ordinary.reserve(claim, size, seconds=_WAIT_SECONDS):
                raise overloaded()
            with allowance.applied():
                yield
        finally:
            claim.release()
            allowance.end()


class _DashboardPage(NamedTuple):
    """A page's template, and the function that loads its data."""

    template: str
    load: Callable[[Visit, Params], Awaitable[Context]]
    works_without_quorum: bool = False


class _Form(NamedTuple):
    """An action, the path of the page that shows its form, and what to ask first."""

    act: _Action
    page: str
    ask: Callable[[Visit, Params], Awaitable[Question | None]] | None = None
    max_bytes: int = MAX_FORM_BYTES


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
            f"{queue}/messages": _DashboardPage("messages", message_pages.page),
            f"{queue}/send": _DashboardPage("send", message_pages.send_form),
            f"{queue}/dead": _DashboardPage("dead", dead_letter_pages.page),
            f"{queue}/move": _DashboardPage("move", dead_letter_pages.moves),
            f"{queue}/history": _DashboardPage("history", history.page),
            f"{queue}/edit": _DashboardPage("edit", queue_forms.edit_form),
            f"{queue}/purge": _DashboardPage("purge", queue_forms.purge_form),
            f"{queue}/delete": _DashboardPage("delete", queue_forms.delete_form),
            "/jobs": _DashboardPage("jobs", job_pages.overview),
            "/jobs/list": _DashboardPage("job_list", job_pages.listing),
            "/jobs/job": _DashboardPage("job", job_pages.job),
            "/users": _DashboardPage("users", user_pages.list_page),
            user: _DashboardPage("user", user_pages.page),
            "/account": _DashboardPage("account", user_pages.account),
        }
        return [
            *(route("GET", path, partial(self._page, page)) for path, page in shown.items()),
            *(
                route("POST", path, partial(self._act, form, shown[form.page]), form.max_bytes)
                for path, form in self._forms(queue, user).items()
            ),
            route("GET", "/login", self._login_form),
            route("POST", "/login", self._log_in),
            route("POST", "/logout", self._log_out),
            Mount(f"{root}/static", StaticFiles(packages=[("raftq.gateway.ui", "static")])),
            route("GET", "/{path:path}", self._not_found),
        ]

    def _forms(self, queue: str, user: str) -> dict[str, _Form]:
        subscription, job, ask_job = f"{queue}/subscription", "/jobs/job", questions.change_job
        final = "This cannot be undone."
        return {
            "/create": _Form(queue_forms.create, "/create"),
            f"{queue}/edit": _Form(queue_forms.edit, f"{queue}/edit", questions.edit),
            f"{queue}/pause": _Form(queue_forms.pause, queue),
            f"{queue}/resume": _Form(queue_forms.resume, queue),
            f"{queue}/promote": _Form(queue_forms.promote, queue, questions.promote),
            f"{queue}/purge": _Form(queue_forms.purge, f"{queue}/purge"),
            f"{queue}/delete": _Form(queue_forms.delete, f"{queue}/delete"),
            f"{queue}/send": _Form(message_pages.send, f"{queue}/send", max_bytes=message_pages.MAX_FORM_BYTES),
            f"{queue}/cancel": _Form(message_pages.cancel, f"{queue}/messages", questions.cancel_message),
            f"{queue}/redrive": _Form(dead_letter_pages.redrive, f"{queue}/dead", questions.redrive),
            f"{queue}/move": _Form(dead_letter_pages.start_move, f"{queue}/move", questions.move),
            f"{queue}/move/one": _Form(dead_letter_pages.move_one, f"{queue}/messages", questions.move_one),
            f"{queue}/move/cancel": _Form(dead_letter_pages.cancel_move, f"{queue}/move"),
            **{
                f"{subscription}/{path}": _Form(act, subscription, questions.skip if path == "skip" else None)
                for path, act in subscription_page.ACTIONS.items()
            },
            **{
                f"/jobs/{verb}": _Form(
                    partial(job_pages.change_all, verb), "/jobs/list", partial(questions.change_jobs, verb)
                )
                for verb in ACTS_ON
            },
            "/jobs/run": _Form(job_pages.run_all, "/jobs/list", questions.run_jobs),
            f"{job}/run": _Form(job_pages.run_one, job, partial(ask_job, "Run", "It runs before it is due.")),
            f"{job}/abort": _Form(
                job_pages.abort_one, job, partial(ask_job, "Abort", f"It stops, as do the jobs of a flow. {final}")
            ),
            f"{job}/retry": _Form(partial(job_pages.change_one, "retry"), job),
            f"{job}/cancel": _Form(partial(job_pages.change_one, "cancel"), job, partial(ask_job, "Cancel", final)),
            "/users": _Form(user_pages.create, "/users"),
            f"{user}/delete": _Form(user_pages.delete, user),
            f"{user}/grant": _Form(user_pages.grant, user),
            f"{user}/revoke": _Form(user_pages.revoke, user, questions.revoke),
            f"{user}/password": _Form(user_pages.set_password, user),
            f"{user}/tokens": _Form(user_pages.create_token, user),
            f"{user}/tokens/revoke": _Form(
                user_pages.revoke_token, user, partial(questions.end_credential, "Revoke", "token")
            ),
            f"{user}/keys": _Form(user_pages.create_key, user),
            f"{user}/keys/delete": _Form(
                user_pages.delete_key, user, partial(questions.end_credential, "Delete", "access key")
            ),
            "/account": _Form(partial(user_pages.change_own_password, self._sessions), "/account"),
        }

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
            response = self._error(request, _status_of(error), str(error))
        except FormTooLarge as error:
            fields = error.fields | request.path_params | ({error.cut: ""} if error.cut in LABELS else {})
            posted = PostedForm(fields, action=self._path(request), problem=error.detail, wrong=error.cut)
            response = self._bare_form(request, fields, posted, "/ui", error.status_code)
        except HTTPException as error:
            response = self._error(request, error.status_code, error.detail)
        except ClientDisconnect:
            response = Response(status_code=400)
        finally:
            form_claim.release()
        response.headers.update(SECURITY_HEADERS)
        return counted(response, response_claim)  # The memory stays reserved until it is read.

    def _path(self, request: Request) -> str:
        """The path of a request as the browser knows it."""
        path = quote(request.url.path)
        return path if path.startswith(f"{self._prefix}/ui") else self._prefix + path

    def _to_login(self, request: Request) -> Response:
        path = self._path(request).removeprefix(self._prefix)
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

    async def _act(self, form: _Form, page: _DashboardPage, request: Request, params: Params) -> Response:
        async with AsyncExitStack() as stack:
            visit = None
            try:
                visit = await stack.enter_async_context(self._visit(request))
                await stack.enter_async_context(self._reserving_memory(page, visit))
                await _require_same_queue(visit, form, params)
                if form.ask and "confirmed" not in params and (question := await form.ask(visit, params)):
                    return self._question(request, question, params, _page_url(form, params))
                result = await form.act(visit, params)
            except AuthenticationFailed:
                raise
            except (RaftqError, SqsError, WrongField) as refusal:
                error, blamed = (refusal.error, refusal.field) if isinstance(refusal, WrongField) else (refusal, "")
                wrong, problem = explain(error, params, blamed)
                if isinstance(error, RaftqError) and error.outcome == "unknown":
                    problem += ". The change may still have been made; check before you repeat it"
                posted = PostedForm(params, action=self._path(request), problem=problem, wrong=wrong)
                if visit is not None:
                    with suppress(RaftqError, SqsError, HTTPException, TimeoutError):
                        async with asyncio.timeout(_FORM_SECONDS):
                            context = await page.load(visit, params)
                        if page.template != "subscription" or not context["lacks_sections"]:
                            context |= {"error": problem, "posted": posted}
                            return self._html(request, page.template, context, _status_of(error))
                return self._bare_form(request, params, posted, _page_url(form, params), _status_of(error))
        if isinstance(result, NewSession):
            return self._redirect(result.path, session=result.cookie)
        if isinstance(result, SecretPage):  # It is rendered at once, to keep a new secret out of URLs.
            return self._html(request, *result)
        return self._redirect(_in_same_subscription(result, params))

    def _question(self, request: Request, question: Question, params: Params, back: str) -> Response:
        fields = {name: text for name, text in params.items() if name != "name"} | dict(question.fields)
        context = {"question": question, "action": self._path(request), "fields": fields, "back": back}
        return self._html(request, "question", context)

    def _bare_form(self, request: Request, params: Params, posted: PostedForm, back: str, status: int) -> Response:
        """Show a refused form without its page, and so without asking the cluster."""
        context = {
            "error": posted.problem,
            "posted": posted,
            "subject": " · ".join(request.url.path.partition("/ui/")[2].split("/")),
            "typed": labels_in(params),
            "settings": {each.name: each for each in SETTINGS},
            "passwords": {name: LABELS[name] for name in PASSWORDS if name in params},
            "back": back,
        }
        return self._html(request, "refused", context, status)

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
        except RaftqError as error:
            if isinstance(error, (AuthenticationFailed, Throttled)):
                request.state.metrics.login_failures.inc()
            context = {"next": return_path(params), "failed": user}
            if isinstance(error, AuthenticationFailed):
                return self._html(request, "login", context, 401)
            return self._html(request, "login", context | {"error": str(error)}, _status_of(error))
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
        blank: Context = {"done": None, "error": None, "posted": PostedForm({})}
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


async def _require_same_queue(visit: Visit, form: _Form, params: Params) -> None:
    """Refuse a form whose queue has been replaced. One that is gone is the action's matter."""
    is_of_queue = form.page.startswith("/queues/")
    if is_of_queue and "queue_id" not in params:
        raise InvalidArgument(
            "nothing was changed, because this form is from before an upgrade; check it, and try again"
        )
    if (shown_id := integer(params, "queue_id")) is None:
        return
    name = params["name"] if is_of_queue else params.get("queue", "")
    with suppress(QueueNotFound):
        if (await visit.client.get_queue(name)).id != shown_id:
            raise InvalidArgument(
                f"the queue {name!r} was deleted and created again since this form was opened, so nothing was "
                "changed; open its page anew"
            )


def _page_url(form: _Form, params: Params) -> str:
    """The address of the page that has shown a form."""
    names = ("queue", "task", "state", "id") if form.page.startswith("/jobs") else ("subscription",)
    query = urlencode({name: params[name] for name in names if params.get(name)})
    return f"/ui{form.page.format(name=quote(params.get('name', ''), safe=''))}?{query}".rstrip("?")


def _in_same_subscription(url: str, params: Params) -> str:
    """Add the subscription of a form to the address of its queue's next page."""
    path, _, query = url.partition("?")
    if "subscription" not in params or not path.startswith("/ui/queues/") or "subscription" in parse_qs(query):
        return url
    return f"{path}?{urlencode({'subscription': params['subscription']})}&{query}".rstrip("&")
