"""`Visit`: the context that every page and action of the dashboard gets, with a client logged in as the visitor."""

from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, get_type_hints

import msgspec

from raftq import AsyncClient
from raftq.base.ids import QueueId
from raftq.base.security.permissions import User
from raftq.client.internal.settings import Keyring
from raftq.errors import AccessDenied, InvalidArgument
from raftq.gateway.clients import GatewayClients
from raftq.gateway.settings import Settings
from raftq.gateway.sqs.call import Json, QueueCache, SqsCall
from raftq.gateway.sqs.requests import OPERATIONS
from raftq.gateway.ui.forms import integer
from raftq.gateway.ui.sessions import VisitorSession

Context = dict[str, Any]
Params = Mapping[str, str]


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
    return Visit(session.client, session.user, session.token, call)
