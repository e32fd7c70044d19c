"""Handles the dashboard's logins. A session is a cluster token in a cookie, so every gateway accepts it.

Each request connects with the visitor's token, never as the gateway: nodes check all permissions.
"""

import asyncio
import time
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from hashlib import sha256
from typing import Final, NamedTuple

from raftq import AsyncClient
from raftq.base.security.permissions import NOBODY, User
from raftq.base.security.rate import FailureLimit
from raftq.base.security.scram import TOKEN
from raftq.client.internal.serving import create_session_token
from raftq.errors import AuthenticationFailed, InvalidArgument, Throttled, Timeout
from raftq.gateway.clients import GatewayClients
from raftq.gateway.ui.health import lacks_leader
from raftq.gateway.ui.refusals import WrongField

SESSION_SECONDS: Final = 12 * 3600
_TIMEOUT_SECONDS: Final = 10.0
_VERIFYING_MAX: Final = 8
_WAITING_MAX: Final = 256
_FAILURE_PAUSE_SECONDS: Final = 0.4
_SUPPLIED: Final = "supplied."
"""Prefix of a cookie whose token the user typed in. Logging out does not revoke it."""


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
