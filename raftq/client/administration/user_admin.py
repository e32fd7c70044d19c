"""The client's methods for users, permissions, tokens, access keys and quotas, and their results."""

from base64 import b32encode
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from dataclasses import fields as dataclass_fields
from typing import Any, Final, TypeVar

from raftq.base import levels
from raftq.base.env.entropy import secure_bytes
from raftq.base.env.threads import offload
from raftq.base.security import scram
from raftq.base.security.permissions import PERMISSIONS, Grant, User, named_queues
from raftq.base.text.parsing import Duration, Size, parse_choice, parse_duration, parse_size
from raftq.base.wire import operations as ops
from raftq.client.administration.older_clusters import call_needing
from raftq.client.environment import SECOND_US
from raftq.client.transport.retry import RetryDeadline
from raftq.client.transport.routing import Router
from raftq.errors import InvalidArgument, UnsupportedVersion

_Row = TypeVar("_Row")


class _Unchanged:
    """The default of a limit in `set_quota`, where None lifts it."""

    def __repr__(self) -> str:
        return "UNCHANGED"


_UNCHANGED: Final[Any] = _Unchanged()


@dataclass(frozen=True, slots=True)
class Token:
    """A login token. `expires_at` is in seconds since 1970, or None. Only `create_token` returns the `secret`."""

    id: str
    user: str
    expires_at: float | None
    secret: str | None = field(default=None, repr=False)


@dataclass(frozen=True, slots=True)
class AccessKey:
    """Credentials for the SQS gateway. Only `create_access_key` returns the `secret`."""

    id: str
    user: str
    secret: str | None = field(default=None, repr=False)


@dataclass(frozen=True, slots=True)
class SigningKey:
    """The AWS Signature Version 4 key of an access key for one day, region and service."""

    user: str
    key: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class Quota:
    """The limits of one user or one queue; None means that none is set."""

    user: str | None = None
    queue: str | None = None
    messages_per_second: int | None = None
    bytes_per_second: int | None = None
    connections: int | None = None
    queues: int | None = None
    stored_bytes: int | None = None
    producers: int | None = None
    sessions: int | None = None


class UserAdministration:
    """The security methods of `AsyncClient`. They need the admin permission unless they say otherwise.

    All raise AccessDenied without the permission, and InvalidArgument for a malformed argument or an
    unknown user.
    """

    _router: Router  # The client's connections and cached metadata.
    _seconds: float

    async def whoami(self) -> User:
        """Return the logged-in user and their grants. The name is None on an open cluster.

        Any user may call it.
        """
        return _user(await self._operation(ops.WHOAMI()))

    async def create_user(self, name: str, password: str | None = None, *, staged: bool = False) -> User:
        """Create a user without permissions.

        On an open cluster, creating the user "admin" turns access control on for good and makes it the
        administrator. Clients without valid credentials are then disconnected. Other users must be `staged`.

        Args:
            name: 1 to 64 of A-Z a-z 0-9 _ . @ -.
            password: Hashed here and never sent. Without one, only tokens and access keys work.
            staged: Leave an open cluster open, to prepare users before securing it.

        Raises:
            InvalidArgument: The user exists. If neither it nor this call has a password, it is returned instead.
                Or the cluster is open, and the user would become its administrator.
            Busy: The cluster is open and one of its nodes is down.
        """
        verifier = None if password is None else await hash_password(password)
        return _user(await self._operation(ops.CREATE_USER(user=name, verifier=verifier, staged=staged)))

    async def delete_user(self, name: str) -> None:
        """Delete the user `name` with their tokens, access keys and quota, and disconnect them.

        Raises: InvalidArgument for the last administrator.
        """
        await self._delete(lambda retry: ops.DELETE_USER(missing_ok=retry, user=name))

    async def list_users(self) -> list[User]:
        """Return all users, by name. The audit permission is enough."""
        return [_user(item) for item in await self._pages(lambda after: ops.LIST_USERS(after=after))]

    async def set_password(self, user: str, password: str) -> None:
        """Set the `password` of `user`; users may set their own.

        Clients that logged in with the old password are disconnected, this one included.
        The user's dashboard logins end.
        """
        await self._operation(ops.SET_PASSWORD(user=user, verifier=await hash_password(password)))

    async def grant(self, user: str, permissions: Iterable[str], queues: str | None = None) -> None:
        """Give permissions to a user.

        Args:
            user: The user's name.
            permissions: Of "send", "receive" and "manage" for queues, or "audit" and "admin".
            queues: A queue name in which * matches any characters. Permissions for queues need it.
                "orders~billing" gives "receive" or "manage" on one subscription.
        """
        joined = _joined(permissions)
        pattern = named_queues(joined.split(","), queues)
        await self._operation(ops.GRANT(user=user, permissions=joined, queues=pattern))

    async def revoke(
        self, user: str, permissions: Iterable[str], queues: str = "*", *, keep_subscriptions: bool = False
    ) -> None:
        """Remove permissions from a user. This takes effect within two seconds.

        Args:
            user: The user's name.
            permissions: As for `grant`.
            queues: Remove the grants that this pattern covers. A queue covers its subscriptions.
            keep_subscriptions: Leave the grants that name a subscription.

        Raises:
            InvalidArgument: Another grant would still allow some of it, so nothing was revoked; or
                this is the last administrator.
        """
        request = ops.REVOKE(
            user=user, permissions=_joined(permissions), queues=queues, keep_subscriptions=keep_subscriptions
        )
        await self._operation(request)

    async def create_token(self, user: str | None = None, *, expires_in: Duration | None = None) -> Token:
        """Create a token with the permissions of its user: `AsyncClient(url, token=token.secret)`.

        Args:
            user: By default the caller, who needs only to have logged in by password.
            expires_in: Seconds, or like "12h"; by default it does not expire.
        """
        micros = None
        if expires_in is not None:
            seconds = parse_duration(expires_in, "expires_in")
            if not 1 <= seconds * SECOND_US <= ops.TOKEN_US_MAX:
                raise InvalidArgument("expires_in must be above 0 and at most 100 years")
            micros = int(seconds * SECOND_US)
        while True:
            token_id = f"rqt_{secure_bytes(8).hex()}"
            if not scram.is_session_token(token_id):
                return await self._create_token(token_id, user, micros)

    async def _create_session_token(self, seconds: int) -> Token:
        """Create a token for a dashboard login. Its expiry is reported by no check or alert."""
        token_id = scram.SESSION_ID_PREFIX + secure_bytes(5).hex()
        return await self._create_token(token_id, None, seconds * SECOND_US)

    async def _create_token(self, token_id: str, user: str | None, micros: int | None) -> Token:
        secret, salt = f"{token_id}.{secure_bytes(32).hex()}", secure_bytes(scram.SALT_BYTES)
        verifier = await offload(scram.make_verifier, secret, salt, scram.TOKEN_ITERATIONS)
        reply = await self._operation(ops.CREATE_TOKEN(id=token_id, user=user, verifier=verifier, expires_in=micros))
        return _token(reply, secret)

    async def list_tokens(self, user: str | None = None) -> list[Token]:
        """Return the valid tokens of `user`; by default one's own, or all for an administrator."""
        return [_token(item) for item in await self._pages(lambda after: ops.LIST_TOKENS(after=after, user=user))]

    async def revoke_token(self, token_id: str) -> None:
        """Revoke a token and close its connections. Users may revoke their own.

        Args:
            token_id: The token's id or secret.

        Raises:
            InvalidArgument: There is no such token.
        """
        await self._delete(lambda retry: ops.REVOKE_TOKEN(missing_ok=retry, id=str(token_id).partition(".")[0]))

    async def create_access_key(self, user: str) -> AccessKey:
        """Create an access key with which SQS clients act as `user`."""
        key_id = "RQ" + b32encode(secure_bytes(15)).decode()[:18]
        reply = await self._operation(ops.CREATE_ACCESS_KEY(id=key_id, user=user))
        return AccessKey(key_id, user, reply["secret"])

    async def list_access_keys(self, user: str | None = None) -> list[AccessKey]:
        """Return the access keys of `user`, or of all users."""
        items = await self._pages(lambda after: ops.LIST_ACCESS_KEYS(after=after, user=user))
        return [AccessKey(item["id"], item["user"]) for item in items]

    async def delete_access_key(self, access_key_id: str) -> None:
        """Delete an access key.

        Args:
            access_key_id: The key's id.

        Raises:
            InvalidArgument: There is no such key.
        """
        await self._delete(lambda retry: ops.DELETE_ACCESS_KEY(missing_ok=retry, id=access_key_id))

    async def signing_key(
        self, access_key_id: str, *, date: str, region: str, service: str = "sqs"
    ) -> SigningKey | None:
        """Return the key that verifies an access key's signatures, or None if the id is unknown.

        Args:
            access_key_id: The access key's id.
            date: The day in the signed request's credential scope, as YYYYMMDD.
            region: The region in that scope.
            service: The service in that scope.
        """
        reply = await self._operation(ops.SIGNING_KEY(id=access_key_id, date=date, region=region, service=service))
        return SigningKey(reply["user"], reply["key"]) if reply else None

    async def set_quota(
        self,
        user: str | None = None,
        *,
        queue: str | None = None,
        messages_per_second: int | None = _UNCHANGED,
        bytes_per_second: Size | None = _UNCHANGED,
        connections: int | None = _UNCHANGED,
        queues: int | None = _UNCHANGED,
        stored_bytes: Size | None = _UNCHANGED,
        producers: int | None = _UNCHANGED,
        sessions: int | None = _UNCHANGED,
    ) -> None:
        """Change the given limits of a user or a queue, and keep the others. None or 0 lifts a limit.

        Args:
            user: The user to limit.
            queue: The queue to limit, for all users together.
            messages_per_second: Messages sent, in the whole cluster.
            bytes_per_second: Bytes sent, in the whole cluster: a number, or like "10MB".
            connections: Connections to each node; for a queue, those that have used it.
            queues: Queues that the user has created.
            stored_bytes: Bytes stored in those queues, whoever sent them: a number, or like "10GB".
            producers: The user's named producers in each group; each partition counts separately.
            sessions: The user's sessions in each group; a client that receives has one.

        Raises:
            QueueNotFound: There is no such queue.
            InvalidArgument: The cluster is open, no limit is given, or one of the last four is set for a queue.
        """
        limits: dict[str, Any] = {
            "messages_per_second": messages_per_second,
            "bytes_per_second": bytes_per_second,
            "connections": connections,
            "queues": queues,
            "stored_bytes": stored_bytes,
            "producers": producers,
            "sessions": sessions,
        }
        changes = {name: _limit(name, value) for name, value in limits.items() if value is not _UNCHANGED}
        if not changes:
            raise InvalidArgument("no limit to change is given; to lift one, give it as 0")
        request = ops.SET_QUOTA(user=user, queue=queue, keeps_others=True, **changes)
        with suppress(UnsupportedVersion):  # At the last release's level, a quota can only be replaced whole.
            await call_needing(levels.QUOTA_CHANGES, self._router, request, self._seconds)
            return
        present = (each for each in await self.list_quotas() if (each.user, each.queue) == (user, queue))
        quota = asdict(next(present, Quota(user, queue))) | changes
        await self._operation(ops.SET_QUOTA(**quota))

    async def list_quotas(self) -> list[Quota]:
        """Return all quotas. The audit permission is enough."""
        quotas = []
        for item in await self._pages(lambda after: ops.LIST_QUOTAS(after=after)):
            kind, _, name = item["subject"].partition(":")
            limits: dict[str, Any] = {each.name: item.get(each.name) or None for each in dataclass_fields(Quota)}
            limits[kind] = name
            quotas.append(Quota(**limits))
        return quotas

    async def _operation(self, request: ops.Call[ops.Reply]) -> ops.Reply:
        return await self._router.call(request, self._seconds)

    async def _pages(self, request: Callable[[str], ops.Call[ops.RowsPage[_Row]]]) -> list[_Row]:
        items, after = [], ""
        while True:
            page = await self._operation(request(after))
            items += page["items"]
            if page["after"] is None:
                return items
            after = page["after"]

    async def _delete(self, request: Callable[[bool], ops.Call[ops.Empty]]) -> None:
        """Send a deletion with retries. `request` takes `missing_ok`, set once an attempt may have succeeded."""

        async def attempt(retries: RetryDeadline) -> None:
            connection = await self._router.to_any(retries.left())
            await connection.control(request(retries.unknown), retries.left())

        await self._router.with_retries(attempt, self._seconds)


def _limit(name: str, value: Any) -> Any:
    """Convert a limit of a quota to its form in a request, where None is no limit. Raises: InvalidArgument."""
    if value is not None and name in {"bytes_per_second", "stored_bytes"}:
        value = parse_size(value, name)
    return None if value == 0 else value


async def hash_password(password: str) -> str:
    """Return the SCRAM verifier of a password, with a new salt. Raises: InvalidArgument."""
    return await offload(scram.make_verifier, password, secure_bytes(scram.SALT_BYTES))


def _joined(permissions: Iterable[str]) -> str:
    names = permissions.replace(",", " ").split() if isinstance(permissions, str) else permissions
    chosen = {parse_choice(name, PERMISSIONS, "a permission") for name in names}
    if not chosen:
        raise InvalidArgument(f"name at least one permission: {', '.join(PERMISSIONS)}")
    return ",".join(sorted(chosen))


def _user(item: ops.UserRow) -> User:
    return User(item["name"], tuple(map(Grant._make, item["grants"])))


def _token(item: ops.TokenRow, secret: str | None = None) -> Token:
    return Token(item["id"], item["user"], item["expires_at"] / SECOND_US or None, secret)
