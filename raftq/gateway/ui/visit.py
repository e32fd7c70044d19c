"""`Visit`: the context that every page and action of the dashboard gets, with a client logged in as the visitor.

A login session is a cluster token in a cookie, so every gateway accepts it.
Each request connects with the visitor's token, never as the gateway: nodes check all permissions.
"""

import asyncio
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from typing import Any, Final, NamedTuple, get_type_hints

import msgspec

from raftq import AsyncClient
from raftq.base.ids import QueueId
from raftq.base.security.permissions import NOBODY, User
from raftq.base.security.scram import TOKEN
from raftq.base.security.user_limits import FailureLimit
from raftq.client.internal.serving import create_session_token
from raftq.client.internal.setting_checks import Keyring
from raftq.errors import AccessDenied, AuthenticationFailed, InvalidArgument, Throttled, Timeout
from raftq.gateway.clients import GatewayClients
from raftq.gateway.settings import Settings
from raftq.gateway.sqs.call import Json, QueueCache, SqsCall
from raftq.gateway.sqs.endpoint import OPERATIONS
from raftq.gateway.ui.attention import lacks_leader
from raftq.gateway.ui.forms import WrongField, integer

SESSION_SECONDS: Final = 12 * 3600
_TIMEOUT_SECONDS: Final = 10.0
_VERIFYING_MAX: Final = 8
_WAITING_MAX: Final = 256
_FAILURE_PAUSE_SECONDS: Final = 0.4
_SUPPLIED: Final = "supplied."
"""Prefix of a cookie whose token the user typed in. Logging out does not revoke it."""

Context = dict[str, Any]
Params = Mapping[str, str]


class VisitorSession(NamedTuple):
    """The visitor of one request. The token is empty on a cluster without users."""

    client: AsyncClient
    user: User
    token: str
    is_supplied: bool
    """Whether the visitor typed the token in, so that it outlives the session."""


class VisitorSessions:
    """Creates, opens and ends sessions."""

    def __init__(self, clients: GatewayClients) -> None:
        self._clients = clients
        self._failures = FailureLimit(rate=1, burst=20)
        self._verifying = asyncio.Semaphore(_VERIFYING_MAX)
        self._waiting = 0
        self._verified: deque[bytes] = deque(maxlen=1000)

    async def log_in(self, user: str, secret: str) -> str:
        """The session cookie for a password or token. Raises: AuthenticationFailed, Throttled."""
        if TOKEN.fullmatch(token := secret.strip()):
            async with self.open(token, status_only=True):
                return _SUPPLIED + token
        if not user or not secret:
            raise AuthenticationFailed
        async with self._client(user, secret) as client:
            await self._verify(client)
            created = await create_session_token(client, SESSION_SECONDS)
        assert created.secret is not None
        return created.secret

    async def change_password(self, user: str, *, current: str, new: str) -> None:
        """Change a user's own password. Raises: WrongField if `current` is wrong; Throttled."""
        wrong = WrongField("current", InvalidArgument("the current password is wrong"))
        if not user or not current or TOKEN.fullmatch(current):
            raise wrong
        async with self._client(user, current) as client:
            try:
                await self._verify(client)
            except AuthenticationFailed:
                raise wrong from None
            await client.set_password(user, new)

    async def log_out(self, cookie: str) -> None:
        if TOKEN.fullmatch(cookie):
            with suppress(AuthenticationFailed, InvalidArgument):  # It has ended already.
                async with self.open(cookie) as session:
                    await session.client.revoke_token(cookie)

    @asynccontextmanager
    async def open(self, cookie: str, *, status_only: bool = False) -> AsyncIterator[VisitorSession]:
        """Connect as the visitor. Raises: AuthenticationFailed if the cluster has users and the cookie is invalid.

        Without a quorum, nodes serve the status but not `whoami`; `status_only` tolerates that.
        """
        token = cookie.removeprefix(_SUPPLIED)
        if await self._is_open():
            token = ""
        elif not TOKEN.fullmatch(token):
            raise AuthenticationFailed
        async with self._client("", token) as client:
            await self._resume(client, token)
            try:
                user = await asyncio.wait_for(client.whoami(), 2 if status_only else None)
            except TimeoutError:
                if not status_only:
                    raise
                user = NOBODY if lacks_leader(await client.status()) else await client.whoami()
            yield VisitorSession(client, user, token, bool(token) and cookie.startswith(_SUPPLIED))

    async def _is_open(self) -> bool:
        try:
            async with asyncio.timeout(self._clients.allow(_TIMEOUT_SECONDS)):
                return await self._clients.is_open()
        except TimeoutError:
            raise Timeout("the cluster does not respond; check that its nodes are running") from None

    @asynccontextmanager
    async def _client(self, user: str, secret: str) -> AsyncIterator[AsyncClient]:
        # A token works as a password. Empty strings override the gateway's own login.
        client = self._clients.create(user=user, password=secret, token=None, timeout=_TIMEOUT_SECONDS)
        try:
            yield client
        finally:
            await client.close(flush=False)

    async def _resume(self, client: AsyncClient, token: str) -> None:
        """Connect with a token. One that worked before bypasses the limit, so others' failures lock no session out."""
        digest = sha256(token.encode()).digest()
        if digest not in self._verified:
            await self._verify(client)
            self._verified.append(digest)
            return
        try:
            await client.connect()
        except AuthenticationFailed:
            with suppress(ValueError):
                self._verified.remove(digest)
            raise

    async def _verify(self, client: AsyncClient) -> None:
        """Connect with new credentials, only a few at once, because each login costs the gateway a password hash.

        After many failures, each further one keeps its slot for a while. That slows a flood, and correct logins
        still pass.
        """
        if self._waiting >= _WAITING_MAX:
            raise Throttled("too many logins are in progress; try again in a few seconds")
        self._waiting += 1
        try:
            async with self._verifying:
                try:
                    await client.connect()
                except AuthenticationFailed:
                    now = time.monotonic_ns() // 1000
                    if not self._failures.wait(None, now):
                        self._failures.failed(None, now)
                        raise
                    await asyncio.sleep(_FAILURE_PAUSE_SECONDS)
                    raise Throttled("too many failed logins; check the name and password") from None
        finally:
            self._waiting -= 1


class SecretPage(NamedTuple):
    """An action's result that renders a page instead of redirecting, to keep a new secret out of URLs."""

    page: str
    context: Context


@dataclass(frozen=True, slots=True)
class Visit:
    """One request of a visitor. The nodes check their permissions on everything `client` does."""

    client: AsyncClient
    user: User
    token: str
    call: SqsCall
    gateway_client: AsyncClient
    """Has the gateway's permissions, to complete what the visitor was allowed to do."""

    def require(self, permission: str, queue: str | None = None, subscription: str | None = None) -> None:
        """Refuse to show a page or form for which the visitor lacks the permission. Raises: AccessDenied."""
        if not self.user.may(permission, queue, subscription):
            where = f" on queue {queue!r}" if queue else ""
            raise AccessDenied(f"this page needs the {permission} permission{where}")

    async def queue_id(self, params: Params) -> QueueId:
        """The id of the queue that a form was made for, to pass to the cluster. Raises: QueueNotFound."""
        return QueueId(integer(params, "queue_id") or (await self.call.queue(params["name"])).id)

    async def sqs(self, operation: str, **fields: object) -> Json:
        """Run an SQS operation as the gateway would. Raises: SqsError, RaftqError."""
        handler = OPERATIONS[operation]
        try:
            request = msgspec.convert(fields, get_type_hints(handler)["request"])
        except msgspec.ValidationError as error:
            raise InvalidArgument(str(error)) from None
        return await handler(self.call, request) or {}


class NewSession(NamedTuple):
    """The result of an action that has ended the visitor's session: where to go, and the next session's cookie."""

    path: str
    cookie: str


def visit_of(
    session: VisitorSession,
    settings: Settings,
    clients: GatewayClients,
    keyring: Keyring,
    *,
    base_url: str,
    spawn: Callable[[Coroutine[Any, Any, None]], None],
) -> Visit:
    async def never_polls() -> None:
        raise AssertionError("the dashboard makes no long polls")

    async def has_valid_key() -> bool:
        """A redrive outlives a password login, but not a token that the visitor entered."""
        if not session.is_supplied:
            return True
        tokens = await clients.own.list_tokens(session.user.name)
        return any(each.id == session.token.partition(".")[0] for each in tokens)

    call = SqsCall(
        settings=settings,
        keyring=keyring,
        cache=QueueCache(),
        client=session.client,
        user=session.user.name,
        base_url=(settings.public_url or base_url).rstrip("/"),
        invocation_id="",
        spawn=spawn,
        abandoned=never_polls,
        has_valid_key=has_valid_key,
        task_client=partial(clients.for_task, session.user.name, home_only=True),
    )
    return Visit(session.client, session.user, session.token, call, gateway_client=clients.own)
