"""Operations on users, their credentials and quotas. The accepting node serves them."""

import hmac
import re
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, TypeVar, cast

from msgspec.structs import asdict

from raftq import levels
from raftq.errors import InvalidArgument, RaftqError, UnsupportedVersion
from raftq.metadata import commands
from raftq.metadata.users import no_such_user
from raftq.observability.logs import logger
from raftq.security import scram
from raftq.security.permissions import User, check_revocable, check_user_name, make_grants
from raftq.server.access.guard import denied
from raftq.server.access.lease import MetadataLease, unconfirmed
from raftq.server.access.master_keys import MasterKeys
from raftq.server.access.policy import Policy
from raftq.server.access.securing import Securing
from raftq.server.context import NodeContext
from raftq.server.routing.calls import Calls
from raftq.server.routing.operations import Fields, Operations
from raftq.server.routing.request import Reply, Request
from raftq.wire import operations as ops

_log = logger("raftq.server")

_ACCESS_KEY_ID: Final = re.compile(r"RQ[A-Z2-7]{18}")
_PAGE_ITEMS: Final = 500
_PAGE_USERS: Final = 25
"""Small enough for a page to fit a frame, however many grants the users have."""

_Row = TypeVar("_Row")
_Handler = Callable[[User, Fields], Awaitable[Reply | None]]
"""None is an empty reply."""


class UserOperations:
    """Each operation first confirms the local metadata, so reads are linearizable."""

    def __init__(
        self,
        context: NodeContext,
        operations: Operations,
        calls: Calls,
        policy: Policy,
        lease: MetadataLease,
        securing: Securing,
        master_keys: MasterKeys,
    ) -> None:
        self._context = context
        self._calls = calls
        self._policy = policy
        self._lease = lease
        self._securing = securing
        self._master_keys = master_keys
        operations.register(ops.WHOAMI, _whoami)

        def register(
            operation: ops.Operation[..., Fields, Reply], handler: _Handler[Fields, Reply]
        ) -> None:
            operations.register(operation, partial(self._start, operation.name, handler))

        register(ops.CREATE_USER, self._create_user)
        register(ops.DELETE_USER, self._delete_user)
        register(ops.LIST_USERS, self._list_users)
        register(ops.SET_PASSWORD, self._set_password)
        register(ops.GRANT, partial(self._change_grants, commands.GrantPermissions))
        register(ops.REVOKE, partial(self._change_grants, commands.RevokePermissions))
        register(ops.CREATE_TOKEN, self._create_token)
        register(ops.LIST_TOKENS, self._list_tokens)
        register(ops.REVOKE_TOKEN, self._revoke_token)
        register(ops.CREATE_ACCESS_KEY, self._create_access_key)
        register(ops.LIST_ACCESS_KEYS, self._list_access_keys)
        register(ops.DELETE_ACCESS_KEY, self._delete_access_key)
        register(ops.SIGNING_KEY, self._signing_key)
        register(ops.SET_QUOTA, self._set_quota)
        register(ops.LIST_QUOTAS, self._list_quotas)

    def _start(self, name: str, handler: _Handler[Any, Any], request: Request, fields: Any) -> None:
        if not levels.USERS.at(self._context.host.identity.level):
            raise InvalidArgument(f"{levels.USERS.requirement}; upgrade every node")
        self._calls.spawn(self._serve(name, handler, request, fields))

    async def _serve(
        self, name: str, handler: _Handler[Any, Any], request: Request, fields: Any
    ) -> None:
        try:
            if fields.get("verifier") is not None:
                scram.parse_verifier(fields["verifier"])
            await self._confirm()
            if self._policy.is_secured and not request.user_id:
                raise unconfirmed()  # It was secured just now; the retry has to log in.
            request.answer_map(await handler(request.principal, fields) or {})
        except RaftqError as error:
            request.fail(error)
        except Exception as error:
            _log.exception("request failed", operation=name)
            request.fail(error)

    async def _confirm(self) -> None:
        if not await self._lease.confirmed():
            raise unconfirmed()
        self._policy.refresh()

    async def _create_user(self, _caller: User, fields: ops.CreateUser) -> ops.UserRow:
        name, verifier = check_user_name(fields["user"]), fields.get("verifier") or ""
        if self._policy.is_secured or fields.get("staged"):
            await self._calls.propose(commands.CreateUser(name, verifier))
            return _user_map(User(name))
        if not verifier:
            raise InvalidArgument("the first user is the administrator and needs a password")
        await self._securing.create_admin(name, verifier, "first")
        return {"name": name, "grants": [["admin", "*"]]}

    async def _delete_user(self, _caller: User, fields: ops.DeleteUser) -> None:
        account = self._policy.directory.accounts.get(fields["user"])
        if account is not None:
            await self._calls.propose(commands.DeleteUser(account.name, account.id))
        elif not fields.get("missing_ok"):
            raise no_such_user(fields["user"])

    async def _list_users(self, _caller: User, fields: ops.ListRequest) -> ops.Users:
        accounts = self._policy.directory.accounts
        return _page(list(accounts), fields, lambda key: _user_map(accounts[key].user), _PAGE_USERS)

    async def _set_password(self, caller: User, fields: ops.SetPassword) -> None:
        await self._calls.propose(
            commands.SetPassword(_target(caller, fields["user"]), fields["verifier"])
        )

    async def _change_grants(
        self, kind: type[commands.GrantPermissions], _caller: User, fields: ops.ChangeGrants
    ) -> None:
        permissions = tuple(fields["permissions"].split(","))
        account = self._policy.directory.accounts.get(fields["user"])
        if kind is commands.RevokePermissions and account is not None:
            check_revocable(account.user, make_grants(permissions, fields["queues"]))
        await self._calls.propose(kind(fields["user"], permissions, fields["queues"]))

    async def _create_token(self, caller: User, fields: ops.NewToken) -> ops.TokenRow:
        user, now = _target(caller, fields.get("user")), self._context.environment.clock.wall()
        if not scram.TOKEN_ID.fullmatch(fields["id"]):
            raise InvalidArgument("a token id is rqt_ and 16 hexadecimal digits")
        expires_at = now + lifetime if (lifetime := fields.get("expires_in")) else 0
        await self._calls.propose(
            commands.CreateToken(fields["id"], user, fields["verifier"], expires_at, now)
        )
        return {"id": fields["id"], "user": user, "expires_at": expires_at}

    async def _list_tokens(self, caller: User, fields: ops.ListOfUser) -> ops.Tokens:
        user = fields.get("user") if caller.may("admin") else _target(caller, fields.get("user"))
        rows, now = self._policy.directory.tokens, self._context.environment.clock.wall()
        return _page(
            [
                row.id
                for row in rows.values()
                if user in {None, row.user} and not row.is_expired(now)
            ],
            fields,
            lambda key: {"id": key, "user": rows[key].user, "expires_at": rows[key].expires_at},
        )

    async def _revoke_token(self, caller: User, fields: ops.DeleteById) -> None:
        row = self._policy.directory.tokens.get(fields["id"])
        if row is not None:
            _target(caller, row.user)
            await self._calls.propose(commands.DeleteCredential(row.id))
        elif not fields.get("missing_ok"):
            raise InvalidArgument("no token has this id; see `raftq user token list`")

    async def _create_access_key(self, _caller: User, fields: ops.KeyRow) -> ops.NewKey:
        if not _ACCESS_KEY_ID.fullmatch(fields["id"]):
            raise InvalidArgument("an access key id is RQ and 18 of A-Z 2-7")
        master = await self._master_keys.durable()
        await self._calls.propose(commands.CreateAccessKey(fields["id"], fields["user"], master))
        await self._lease.confirmed()
        row = self._policy.directory.access_keys.get(fields["id"])
        if row is None:
            error = unconfirmed()
            error.outcome = "unknown"
            raise error
        return {"id": row.id, "user": row.user, "secret": await self._master_keys.secret(row)}

    async def _list_access_keys(self, _caller: User, fields: ops.ListOfUser) -> ops.AccessKeys:
        rows = self._policy.directory.access_keys
        keys = [row.id for row in rows.values() if fields.get("user") in {None, row.user}]
        return _page(keys, fields, lambda key: {"id": key, "user": rows[key].user})

    async def _delete_access_key(self, _caller: User, fields: ops.DeleteById) -> None:
        if fields["id"] in self._policy.directory.access_keys:
            await self._calls.propose(commands.DeleteCredential(fields["id"]))
        elif not fields.get("missing_ok"):
            raise InvalidArgument("no access key has this id; see `raftq user access-key list`")

    async def _signing_key(self, _caller: User, fields: ops.KeyScope) -> ops.DerivedKey | None:
        row = self._policy.directory.access_keys.get(fields["id"])
        if row is None:
            return None
        key = f"AWS4{await self._master_keys.secret(row)}".encode()
        for part in (fields["date"], fields["region"], fields["service"], "aws4_request"):
            key = hmac.digest(key, part.encode(), "sha256")
        return {"user": row.user, "key": key}

    async def _set_quota(self, _caller: User, fields: ops.SetQuota) -> None:
        user, queue = fields.get("user"), fields.get("queue")
        if (user is None) == (queue is None):
            raise InvalidArgument("a quota is for either a user or a queue")
        if not self._policy.is_secured:
            raise InvalidArgument("quotas need a secured cluster; see `raftq user --help`")
        command = commands.SetQuota(
            "user" if user else "queue",
            str(user or queue),
            fields.get("messages_per_second") or 0,
            fields.get("bytes_per_second") or 0,
            fields.get("connections") or 0,
            queues=fields.get("queues") or 0,
            stored_bytes=fields.get("stored_bytes") or 0,
            producers=fields.get("producers") or 0,
            sessions=fields.get("sessions") or 0,
        )
        assert self._context.metadata.machine is not None
        if command.required_level() > self._context.metadata.machine.level:
            # A leader of an earlier release could not even decode the command.
            raise UnsupportedVersion(f"{levels.TENANTS.requirement}; upgrade every node")
        await self._calls.propose(command)

    async def _list_quotas(self, _caller: User, fields: ops.ListRequest) -> ops.Quotas:
        rows = self._policy.directory.quotas
        return _page(list(rows), fields, lambda key: cast("ops.QuotaRow", asdict(rows[key])))


def _whoami(request: Request[ops.UserRow], _fields: ops.Empty) -> None:
    request.answer_map(_user_map(request.principal))


def _user_map(user: User) -> ops.UserRow:
    return {"name": user.name, "grants": [list(grant) for grant in user.grants]}


def _target(caller: User, named: str | None) -> str:
    """The user that a request is about: the caller, or anybody for an administrator."""
    user = named or caller.name
    if user is None:
        raise InvalidArgument("this cluster is open, so nobody is logged in; name a user")
    if user != caller.name and not caller.may("admin"):
        raise denied(caller.name, "admin")
    return user


def _page(
    keys: list[str], fields: ops.ListRequest, item: Callable[[str], _Row], size: int = _PAGE_ITEMS
) -> ops.Page[_Row]:
    left = sorted(key for key in keys if key > (fields.get("after") or ""))
    return {
        "items": [item(key) for key in left[:size]],
        "after": left[size - 1] if len(left) > size else None,
    }
