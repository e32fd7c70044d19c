"""Operations on users, their credentials and quotas. The accepting node serves them."""

import hmac
import re
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import msgspec

from raftq.errors import InvalidArgument, RaftqError, UnsupportedVersion
from raftq.metadata import commands
from raftq.metadata.users import no_such_user
from raftq.observability.logs import logger
from raftq.security import scram
from raftq.security.permissions import User, check_revocable, check_user_name, make_grants
from raftq.server.access.calls import Calls
from raftq.server.access.guard import denied
from raftq.server.access.lease import MetadataLease, unconfirmed
from raftq.server.access.master_keys import MasterKeys
from raftq.server.access.policy import Policy
from raftq.server.access.securing import Securing
from raftq.server.admin.fan_out import Map
from raftq.server.context import NodeContext
from raftq.server.routing.operations import Operations, Permission
from raftq.server.routing.request import Request

_log = logger("raftq.server")

_ACCESS_KEY_ID: Final = re.compile(r"RQ[A-Z2-7]{18}")
_PAGE_ITEMS: Final = 500
_PAGE_USERS: Final = 25
"""So that a response fits a frame, whatever their grants."""

_Handler = Callable[[User, Map], Awaitable[Map | None]]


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
        operations.register("whoami", _whoami, Permission.AUTHENTICATED)
        handlers: dict[str, tuple[_Handler, Permission]] = {
            "create_user": (self._create_user, Permission.ADMIN),
            "delete_user": (self._delete_user, Permission.ADMIN),
            "list_users": (self._list_users, Permission.AUDIT),
            "set_password": (self._set_password, Permission.AUTHENTICATED),
            "grant": (partial(self._change_grants, commands.GrantPermissions), Permission.ADMIN),
            "revoke": (partial(self._change_grants, commands.RevokePermissions), Permission.ADMIN),
            "create_token": (self._create_token, Permission.AUTHENTICATED),
            "list_tokens": (self._list_tokens, Permission.AUTHENTICATED),
            "revoke_token": (self._revoke_token, Permission.AUTHENTICATED),
            "create_access_key": (self._create_access_key, Permission.ADMIN),
            "list_access_keys": (self._list_access_keys, Permission.ADMIN),
            "delete_access_key": (self._delete_access_key, Permission.ADMIN),
            "signing_key": (self._signing_key, Permission.ADMIN),
            "set_quota": (self._set_quota, Permission.ADMIN),
            "list_quotas": (self._list_quotas, Permission.AUDIT),
        }
        for name, (handler, permission) in handlers.items():
            operations.register(name, partial(self._start, handler), permission)

    def _start(self, handler: _Handler, request: Request, fields: Map) -> None:
        if self._context.host.identity.level < 2:
            raise InvalidArgument("users need feature level 2; upgrade every node")
        self._calls.spawn(self._serve(handler, request, fields))

    async def _serve(self, handler: _Handler, request: Request, fields: Map) -> None:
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
            _log.exception("request failed", operation=fields["do"])
            request.fail(error)

    async def _confirm(self) -> None:
        if not await self._lease.confirmed():
            raise unconfirmed()
        self._policy.refresh()

    async def _create_user(self, _caller: User, fields: Map) -> Map:
        name, verifier = check_user_name(fields["user"]), fields.get("verifier") or ""
        if self._policy.is_secured or fields.get("staged"):
            await self._calls.propose(commands.CreateUser(name, verifier))
            return _user_map(User(name))
        if not verifier:
            raise InvalidArgument("the first user is the administrator and needs a password")
        await self._securing.create_admin(name, verifier, "first")
        return {"name": name, "grants": [["admin", "*"]]}

    async def _delete_user(self, _caller: User, fields: Map) -> None:
        account = self._policy.directory.accounts.get(fields["user"])
        if account is not None:
            await self._calls.propose(commands.DeleteUser(account.name, account.id))
        elif not fields.get("missing_ok"):
            raise no_such_user(fields["user"])

    async def _list_users(self, _caller: User, fields: Map) -> Map:
        accounts = self._policy.directory.accounts
        return _page(list(accounts), fields, lambda key: _user_map(accounts[key].user), _PAGE_USERS)

    async def _set_password(self, caller: User, fields: Map) -> None:
        await self._calls.propose(commands.SetPassword(_target(caller, fields), fields["verifier"]))

    async def _change_grants(
        self, kind: type[commands.GrantPermissions], _caller: User, fields: Map
    ) -> None:
        permissions = tuple(fields["permissions"].split(","))
        account = self._policy.directory.accounts.get(fields["user"])
        if kind is commands.RevokePermissions and account is not None:
            check_revocable(account.user, make_grants(permissions, fields["queues"]))
        await self._calls.propose(kind(fields["user"], permissions, fields["queues"]))

    async def _create_token(self, caller: User, fields: Map) -> Map:
        user, now = _target(caller, fields), self._context.environment.clock.wall()
        if not scram.TOKEN_ID.fullmatch(fields["id"]):
            raise InvalidArgument("a token id is rqt_ and 16 hexadecimal digits")
        expires_at = now + fields["expires_in"] if fields.get("expires_in") else 0
        await self._calls.propose(
            commands.CreateToken(fields["id"], user, fields["verifier"], expires_at, now)
        )
        return {"id": fields["id"], "user": user, "expires_at": expires_at}

    async def _list_tokens(self, caller: User, fields: Map) -> Map:
        user = fields.get("user") if caller.may("admin") else _target(caller, fields)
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

    async def _revoke_token(self, caller: User, fields: Map) -> None:
        row = self._policy.directory.tokens.get(fields["id"])
        if row is not None:
            _target(caller, {"user": row.user})
            await self._calls.propose(commands.DeleteCredential(row.id))
        elif not fields.get("missing_ok"):
            raise InvalidArgument("no token has this id; see `raftq user token list`")

    async def _create_access_key(self, _caller: User, fields: Map) -> Map:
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

    async def _list_access_keys(self, _caller: User, fields: Map) -> Map:
        rows = self._policy.directory.access_keys
        keys = [row.id for row in rows.values() if fields.get("user") in {None, row.user}]
        return _page(keys, fields, lambda key: {"id": key, "user": rows[key].user})

    async def _delete_access_key(self, _caller: User, fields: Map) -> None:
        if fields["id"] in self._policy.directory.access_keys:
            await self._calls.propose(commands.DeleteCredential(fields["id"]))
        elif not fields.get("missing_ok"):
            raise InvalidArgument("no access key has this id; see `raftq user access-key list`")

    async def _signing_key(self, _caller: User, fields: Map) -> Map | None:
        row = self._policy.directory.access_keys.get(fields["id"])
        if row is None:
            return None
        key = f"AWS4{await self._master_keys.secret(row)}".encode()
        for part in (fields["date"], fields["region"], fields["service"], "aws4_request"):
            key = hmac.digest(key, part.encode(), "sha256")
        return {"user": row.user, "key": key}

    async def _set_quota(self, _caller: User, fields: Map) -> None:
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
            raise UnsupportedVersion(
                "limits on queues, stored bytes, producers and sessions need feature level 3; "
                "upgrade every node"
            )
        await self._calls.propose(command)

    async def _list_quotas(self, _caller: User, fields: Map) -> Map:
        rows = self._policy.directory.quotas
        return _page(list(rows), fields, lambda key: msgspec.structs.asdict(rows[key]))


def _whoami(request: Request, _fields: Map) -> None:
    request.answer_map(_user_map(request.principal))


def _user_map(user: User) -> Map:
    return {"name": user.name, "grants": [list(grant) for grant in user.grants]}


def _target(caller: User, fields: Map) -> str:
    """The user that a request is about: the caller, or anybody for an administrator."""
    user = fields.get("user") or caller.name
    if user is None:
        raise InvalidArgument("this cluster is open, so nobody is logged in; name a user")
    if user != caller.name and not caller.may("admin"):
        raise denied(caller.name, "admin")
    return user


def _page(keys: list[str], fields: Map, item: Callable[[str], Map], size: int = _PAGE_ITEMS) -> Map:
    left = sorted(key for key in keys if key > (fields.get("after") or ""))
    return {
        "items": [item(key) for key in left[:size]],
        "after": left[size - 1] if len(left) > size else None,
    }
