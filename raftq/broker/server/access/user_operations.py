"""Serves the operations on users, their passwords, tokens, access keys and quotas.

The node that got the request serves it, and proposes any change to the metadata group. Only tokens are created by
that group's leader, which knows the time on a quorum's clocks.
"""

import hmac
import re
from collections.abc import Callable, Mapping
from typing import Any, Final, TypeVar, cast, get_args

from msgspec.structs import asdict, replace

from raftq.base import last_release, levels
from raftq.base.security import scram
from raftq.base.security.account_rows import QUOTA_LIMITS, TokenRow, deletable_until, superseded_tokens
from raftq.base.security.permissions import (
    ADMIN,
    ADMIN_USER,
    User,
    check_revocable,
    check_user_name,
    make_grants,
    names_subscription,
)
from raftq.base.text.shell_commands import raftq_command
from raftq.base.wire import operations as ops
from raftq.broker.metadata import commands
from raftq.broker.metadata.accounts import no_such_user
from raftq.broker.server.access.access_policy import AccessPolicy, SecuritySetup, unconfirmed
from raftq.broker.server.access.guard import denied
from raftq.broker.server.access.master_keys import MasterKeys
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.metadata_confirmation import MetadataConfirmation
from raftq.broker.server.routing.node_calls import NodeCalls
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import InvalidArgument, UnsupportedVersion

_ACCESS_KEY_ID: Final = re.compile(r"RQ[A-Z2-7]{18}")
_PAGE_ITEMS: Final = 500
_PAGE_USERS: Final = 25
"""Small enough for a page to fit a frame, however many grants the users have."""

_Row = TypeVar("_Row")


class UserOperations:
    """Handles those operations. Each but `whoami` begins with `_confirm`, so reads are linearizable."""

    def __init__(
        self,
        context: NodeContext,
        calls: NodeCalls,
        policy: AccessPolicy,
        confirmation: MetadataConfirmation,
        securing: SecuritySetup,
        master_keys: MasterKeys,
    ) -> None:
        self._context = context
        self._calls = calls
        self._policy = policy
        self._confirmation = confirmation
        self._securing = securing
        self._master_keys = master_keys

    async def _confirm(self, call: ServerCall, fields: Mapping[str, Any]) -> User:
        """Check the request, bring the policy up to date, and return the caller."""
        if fields.get("verifier") is not None:  # Clients send a SCRAM verifier, never a password.
            scram.parse_verifier(fields["verifier"])
        if not await self._confirmation.confirmed():  # A linearizable read of the metadata.
            raise unconfirmed()
        self._policy.refresh()
        if self._policy.is_secured and not call.request.user_id:
            raise unconfirmed()  # It was secured just now; the retry has to log in.
        return call.request.principal

    @serves(ops.WHOAMI)
    async def _whoami(self, call: ServerCall, _fields: ops.Empty) -> ops.CallerRow:
        user = call.request.principal
        quota = self._policy.directory.quotas.get(f"user:{user.name}")
        has_storage_quota = quota is not None and bool(quota.queues or quota.stored_bytes)
        return {**_user_map(user), "has_storage_quota": has_storage_quota}

    @serves(ops.CREATE_USER)
    async def _create_user(self, call: ServerCall, fields: ops.CreateUser) -> ops.UserRow:
        await self._confirm(call, fields)
        name, verifier = check_user_name(fields["user"]), fields.get("verifier") or ""
        # A staged user is created in advance, and leaves an open cluster open.
        if self._policy.is_secured or fields.get("staged"):
            await self._calls.propose(commands.CreateUser(name, verifier))
            # An equal verifier counts as a repetition, so the user may be an earlier one that has grants.
            account = self._policy.directory.accounts.get(name)
            return _user_map(account.user if account else User(name))
        staged = self._policy.directory.accounts.get(name)
        if name != ADMIN_USER and (staged is None or ADMIN not in staged.grants):
            raise InvalidArgument(
                f"this cluster is open, so {name!r} would become its administrator; secure it first with "
                f"`{raftq_command('user create', ADMIN_USER)}`, or prepare this user with --staged (staged=True)"
            )
        if not verifier:
            raise InvalidArgument("the first user is the administrator and needs a password")
        await self._securing.create_admin(name, verifier, "first")
        return {"name": name, "grants": [["admin", "*"]]}

    @serves(ops.DELETE_USER)
    async def _delete_user(self, call: ServerCall, fields: ops.DeleteUser) -> ops.Empty:
        await self._confirm(call, fields)
        account = self._policy.directory.accounts.get(fields["user"])
        if account is not None:
            await self._calls.propose(commands.DeleteUser(account.name, account.id))
        elif not fields.get("missing_ok"):
            raise no_such_user(fields["user"])
        return {}

    @serves(ops.LIST_USERS)
    async def _list_users(self, call: ServerCall, fields: ops.ListRequest) -> ops.Users:
        await self._confirm(call, fields)
        accounts = self._policy.directory.accounts
        return _page(list(accounts), fields, lambda key: _user_map(self._policy.user(accounts[key].id)), _PAGE_USERS)

    @serves(ops.SET_PASSWORD)
    async def _set_password(self, call: ServerCall, fields: ops.SetPassword) -> ops.Empty:
        caller = await self._confirm(call, fields)
        user = _target(caller, fields["user"])
        if last_release.KEEPS_SESSIONS and not levels.SESSIONS_END.at(call.metadata.level):
            for token in list(self._policy.directory.tokens.values()):
                if token.user == user and scram.is_session_token(token.id):
                    await self._calls.propose(commands.DeleteCredential(token.id))
        await self._calls.propose(commands.SetPassword(user, fields["verifier"]))
        return {}

    @serves(ops.GRANT)
    async def _grant(self, call: ServerCall, fields: ops.ChangeGrants) -> ops.Empty:
        await self._confirm(call, fields)
        permissions = tuple(fields["permissions"].split(","))
        command = commands.GrantPermissions(fields["user"], permissions, fields["queues"])
        await self._calls.propose(command)
        return {}

    @serves(ops.REVOKE)
    async def _revoke(self, call: ServerCall, fields: ops.RevokeGrants) -> ops.Empty:
        await self._confirm(call, fields)
        permissions = tuple(fields["permissions"].split(","))
        if fields.get("keep_subscriptions") and names_subscription(fields["queues"]):
            raise InvalidArgument("keep_subscriptions would keep this grant; name whole queues")
        keeps_any = False
        if (account := self._policy.directory.accounts.get(fields["user"])) is not None:
            grants = account.user.grants
            if fields.get("keep_subscriptions"):
                grants = tuple(each for each in grants if not names_subscription(each.queues))
                keeps_any = len(grants) < len(account.grants)
            check_revocable(User(account.name, grants), make_grants(permissions, fields["queues"]))
        command = commands.RevokePermissions(
            fields["user"], permissions, fields["queues"], keeps_subscriptions=keeps_any
        )
        await self._calls.propose(command)
        return {}

    @serves(ops.CHANGE_POLICY)
    async def _change_policy(self, call: ServerCall, fields: ops.PolicyChange) -> ops.Empty:
        await self._confirm(call, fields)
        change = cast("commands.PolicyChange", fields["change"])
        if change not in get_args(commands.PolicyChange):
            raise InvalidArgument("a change is add, remove or adopt")
        command = commands.ChangePolicy(fields["name"], fields["user"], fields["permission"], change)
        await self._calls.propose(command)
        return {}

    @serves(ops.CREATE_TOKEN)
    async def _create_token(self, call: ServerCall, fields: ops.NewToken) -> ops.TokenRow:
        # Expired tokens are deleted here. By this node's clock, which may be wrong, that could be all that expire.
        now = call.group.raft.log_time() - call.group.raft.lead_us()
        caller = await self._confirm(call, fields)
        user = _target(caller, fields.get("user"))
        if not scram.TOKEN_ID.fullmatch(fields["id"]):
            raise InvalidArgument("a token id is rqt_ and 16 hexadecimal digits")
        expires_at = now + lifetime if (lifetime := fields.get("expires_in")) else 0
        tokens = self._policy.directory.tokens.values()
        cutoff = deletable_until(tokens, now)
        new = TokenRow(fields["id"], user, fields["verifier"], expires_at)
        # Otherwise short-lived tokens would pile up behind the cutoff, until the limit ends every warning.
        for token in superseded_tokens(tokens, new, now):
            if not token.is_expired(cutoff):
                await self._calls.propose(commands.DeleteCredential(token.id))
        command = commands.CreateToken(fields["id"], user, fields["verifier"], expires_at, cutoff)
        try:
            await self._calls.propose(command)
        except InvalidArgument:
            if cutoff == now:
                raise
            # The expired tokens that were kept count toward the limits, and must not block a new one.
            await self._calls.propose(replace(command, now=now))
        return {"id": fields["id"], "user": user, "expires_at": expires_at}

    @serves(ops.LIST_TOKENS)
    async def _list_tokens(self, call: ServerCall, fields: ops.ListOfUser) -> ops.Tokens:
        caller = await self._confirm(call, fields)
        user = fields.get("user") if caller.may("admin") else _target(caller, fields.get("user"))
        rows, now = self._policy.directory.tokens, self._context.environment.clock.wall()
        return _page(
            [row.id for row in rows.values() if user in {None, row.user} and not row.is_expired(now)],
            fields,
            lambda key: {"id": key, "user": rows[key].user, "expires_at": rows[key].expires_at},
        )

    @serves(ops.REVOKE_TOKEN)
    async def _revoke_token(self, call: ServerCall, fields: ops.DeleteById) -> ops.Empty:
        caller = await self._confirm(call, fields)
        row = self._policy.directory.tokens.get(fields["id"])
        if row is not None:
            _target(caller, row.user)
            await self._calls.propose(commands.DeleteCredential(row.id))
        elif not fields.get("missing_ok"):
            raise InvalidArgument("no token has this id; see `raftq user token list`")
        return {}

    @serves(ops.CREATE_ACCESS_KEY)
    async def _create_access_key(self, call: ServerCall, fields: ops.KeyRow) -> ops.NewKey:
        await self._confirm(call, fields)
        if not _ACCESS_KEY_ID.fullmatch(fields["id"]):
            raise InvalidArgument("an access key id is RQ and 18 of A-Z 2-7")
        master = await self._master_keys.durable()  # The key from which its secret is derived.
        await self._calls.propose(commands.CreateAccessKey(fields["id"], fields["user"], master))
        await self._confirmation.confirmed()
        row = self._policy.directory.access_keys.get(fields["id"])
        if row is None:
            error = unconfirmed()
            error.outcome = "unknown"
            raise error
        return {"id": row.id, "user": row.user, "secret": await self._master_keys.secret(row)}

    @serves(ops.LIST_ACCESS_KEYS)
    async def _list_access_keys(self, call: ServerCall, fields: ops.ListOfUser) -> ops.AccessKeys:
        await self._confirm(call, fields)
        rows = self._policy.directory.access_keys
        keys = [row.id for row in rows.values() if fields.get("user") in {None, row.user}]
        return _page(keys, fields, lambda key: {"id": key, "user": rows[key].user})

    @serves(ops.DELETE_ACCESS_KEY)
    async def _delete_access_key(self, call: ServerCall, fields: ops.DeleteById) -> ops.Empty:
        await self._confirm(call, fields)
        if fields["id"] in self._policy.directory.access_keys:
            await self._calls.propose(commands.DeleteCredential(fields["id"]))
        elif not fields.get("missing_ok"):
            raise InvalidArgument("no access key has this id; see `raftq user access-key list`")
        return {}

    @serves(ops.SIGNING_KEY)
    async def _signing_key(self, call: ServerCall, fields: ops.KeyScope) -> ops.DerivedKey:
        await self._confirm(call, fields)
        row = self._policy.directory.access_keys.get(fields["id"])
        if row is None:
            return {}
        key = f"AWS4{await self._master_keys.secret(row)}".encode()
        for part in (fields["date"], fields["region"], fields["service"], "aws4_request"):
            key = hmac.digest(key, part.encode(), "sha256")
        return {"user": row.user, "key": key}

    @serves(ops.SET_QUOTA)
    async def _set_quota(self, call: ServerCall, fields: ops.SetQuota) -> ops.Empty:
        await self._confirm(call, fields)
        user, queue = fields.get("user"), fields.get("queue")
        if (user is None) == (queue is None):
            raise InvalidArgument("a quota is for either a user or a queue")
        if not self._policy.is_secured:
            raise InvalidArgument("quotas need a secured cluster; see `raftq user --help`")
        if fields.get("keeps_others") and not levels.QUOTA_CHANGES.at(call.metadata.level):
            raise UnsupportedVersion(levels.QUOTA_CHANGES.requirement)  # An older leader could not read the command.
        absent = tuple(name for name in QUOTA_LIMITS if name not in fields)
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
            kept=absent if fields.get("keeps_others") else (),
        )
        await self._calls.propose(command)
        return {}

    @serves(ops.LIST_QUOTAS)
    async def _list_quotas(self, call: ServerCall, fields: ops.ListRequest) -> ops.Quotas:
        await self._confirm(call, fields)
        rows = self._policy.directory.quotas
        return _page(list(rows), fields, lambda key: cast("ops.QuotaRow", asdict(rows[key])))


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
) -> ops.RowsPage[_Row]:
    left = sorted(key for key in keys if key > (fields.get("after") or ""))
    return {"items": [item(key) for key in left[:size]], "after": left[size - 1] if len(left) > size else None}
