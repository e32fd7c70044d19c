"""Applies the metadata commands about users, their credentials and quotas. Each is safe to repeat.

It also enforces each user's limits on queues, partitions, dedicated groups and federated queues.
These count against their creator, who is recorded from feature level 3, so that one user cannot use up the
cluster's capacity. Without a creator nothing is checked.
"""

from collections.abc import Callable
from hashlib import sha256
from itertools import islice
from typing import Final

from msgspec.structs import replace

from raftq.base import levels
from raftq.base.limits import MAX_CREDENTIALS, MAX_CREDENTIALS_PER_USER, MAX_GRANTS, MAX_USERS
from raftq.base.queue_options import FILTERS_KEY, may_have_had_filter
from raftq.base.security.account_rows import QUOTA_LIMITS, AccessKeyRow, Account, PolicyRow, QuotaRow, TokenRow
from raftq.base.security.permissions import (
    ADMIN,
    Grant,
    check_user_name,
    covers,
    make_grants,
    names_subscription,
    split_pattern,
)
from raftq.base.security.scram import is_session_token
from raftq.base.security.user_limits import exceeds_share, share_used_up
from raftq.broker.metadata import commands
from raftq.broker.metadata.commands import MAX_GROUPS
from raftq.broker.metadata.replies import Unfinished
from raftq.broker.metadata.table_rows import OrphanedGrants, Queue
from raftq.broker.metadata.tables import Tables
from raftq.errors import AccessDenied, Busy, InvalidArgument, QueueNotFound

FORGOTTEN_AT_ONCE: Final = 500
"""The queues whose creator one `DeleteUser` command clears, which takes about 10 ms."""


def check_queue_quota(tables: Tables, creator: str, *, free: int) -> None:
    """Check that the user may create another queue. Raises: AccessDenied, Throttled."""
    if creator:
        held = tables.queues_by_creator.get(creator, 0)
        row = tables.quotas.get(f"user:{creator}")
        advice = "delete some, or ask an administrator for `raftq quota set --queues`"
        _check(tables, creator, "queues", advice, held=held, free=free, quota=row.queues if row else 0)


def check_partition_quota(tables: Tables, creator: str, adding: int, *, free: int, is_dedicated: bool) -> None:
    """Check that the user's queues may have more partitions. Raises: AccessDenied, Throttled."""
    if not creator:
        return
    held = tables.partitions_by_creator.get(creator, 0)
    advice = "delete queues, or use fewer partitions"
    _check(tables, creator, "partitions", advice, held=held, free=free, adding=adding)
    if is_dedicated:
        held = sum(
            group.is_dedicated and (creator, group.group) in tables.load_by_creator for group in tables.groups.values()
        )
        free = MAX_GROUPS - sum(
            not group.is_dedicated or bool(tables.load.get(group.group)) for group in tables.groups.values()
        )
        _check(tables, creator, "dedicated groups", advice, held=held, free=free, adding=adding)


def check_config_bytes(tables: Tables, creator: str, adding: int, *, free: int) -> None:
    """Check that the configurations of the user's queues may grow. Raises: AccessDenied, Throttled."""
    if creator:
        held = tables.config_bytes_by_creator.get(creator, 0)
        what, advice = "bytes of queue options", "delete queues, or remove labels"
        _check(tables, creator, what, advice, held=held, free=free, adding=adding)


def check_federated_queue_quota(tables: Tables, creator: str, *, free: int) -> None:
    """Check that the user may register another federated queue. Raises: AccessDenied, Throttled.

    A registry shard does not require the account to exist, because the user may belong to the cluster that
    forwarded the request.
    """
    held, what, advice = tables.federated_by.get(creator, 0), "federated queues", "delete some"
    if tables.shard_role is None:
        _check(tables, creator, what, advice, held=held, free=free)
    elif exceeds_share(held=held, free=free, quota=0, adding=1):
        raise share_used_up(f"user {creator!r}", what, held=held, quota=0, advice=advice)


def forget_creator(tables: Tables, user: str) -> bool:
    """Clear a deleted user as the creator of queues, so that they do not count against a new user of that name.

    Returns False if there are more than one command may change, so that another must follow.
    """
    held = tables.queues_by_creator.get(user, 0)
    most = min(held, FORGOTTEN_AT_ONCE) if levels.MANY_QUEUES.at(tables.level) else held
    created = (each for each in tables.queues.values() if each.creator == user)
    for queue in list(islice(created, most)):
        tables.put_queue(replace(queue, creator=""))
    if most < held:
        return False
    if tables.federated_by.pop(user, 0):
        for name in [row.queue for row in tables.federation_creators.values() if row.user == user]:
            del tables.federation_creators[name]
    return True


def _check(
    tables: Tables, user: str, what: str, advice: str, *, held: int, free: int, quota: int = 0, adding: int = 1
) -> None:
    if user not in tables.accounts:
        raise AccessDenied(f"user {user!r} has been deleted")
    if exceeds_share(held=held, free=free, quota=quota, adding=adding):
        raise share_used_up(f"user {user!r}", what, held=held, quota=quota, advice=advice)


def create(tables: Tables, command: commands.CreateUser) -> None:
    name, state = check_user_name(command.name), tables.security
    known = tables.accounts.get(name)
    if state.seed and command.mode == "first":
        if known is not None and known.verifier == command.verifier:
            return
        raise InvalidArgument("the cluster was secured meanwhile; log in to create users")
    if command.mode == "plain" and known is not None:
        if known.verifier == command.verifier:
            return
        raise InvalidArgument(f"user {name!r} exists; use set_password to change the password")
    if command.mode == "plain" and len(tables.accounts) >= MAX_USERS:
        raise InvalidArgument(f"a cluster has at most {MAX_USERS} users")
    account = Account(name, state.next_user, command.verifier)
    if command.mode != "plain":
        if not command.verifier:
            raise InvalidArgument("the first user is the administrator and needs a password")
        if not state.seed:
            members = [node for node in tables.nodes.values() if node.is_member]
            if any(node.incarnation not in command.prepared for node in members):
                raise Busy("the cluster's members changed while it was being secured; retry")
            state = replace(state, seed=sha256(command.verifier.encode()).digest())
        _drop_credentials(tables, name)
        account = replace(known or account, verifier=command.verifier, grants=(ADMIN[:],))
    tables.accounts[name] = account
    tables.security_changed(replace(state, next_user=state.next_user + 1))


def delete(tables: Tables, command: commands.DeleteUser) -> Unfinished | None:
    account = tables.accounts.get(command.name)
    if account is None or account.id != command.id:
        return None
    _check_other_admin(tables, account)
    _drop_credentials(tables, account.name)
    _drop_policy_grants(tables, account.name, lambda _: True)
    if forget_creator(tables, account.name):
        del tables.accounts[account.name]
        tables.quotas.pop(f"user:{account.name}", None)
    else:
        tables.accounts[account.name] = Account(account.name, account.id, verifier="")
    tables.security_changed()
    return Unfinished() if account.name in tables.accounts else None


def _drop_credentials(tables: Tables, user: str) -> None:
    for rows in (tables.tokens, tables.access_keys):
        for key in [key for key, row in rows.items() if row.user == user]:
            del rows[key]


def set_password(tables: Tables, command: commands.SetPassword) -> None:
    _put(tables, replace(_account(tables, command.name), verifier=command.verifier))
    if levels.SESSIONS_END.at(tables.level):
        for token in list(tables.tokens.values()):
            if token.user == command.name and is_session_token(token.id):
                delete_credential(tables, commands.DeleteCredential(token.id))


def grant(tables: Tables, command: commands.GrantPermissions) -> None:
    account = _account(tables, command.name)
    added = [grant[:] for grant in make_grants(command.permissions, command.queues)]
    grants = tuple(sorted({*account.grants, *added}))
    if len(grants) > MAX_GRANTS:
        raise InvalidArgument(f"a user has at most {MAX_GRANTS} grants; use wider patterns")
    _put(tables, replace(account, grants=grants))
    for permission, pattern in added:
        if permission == "receive":  # A grant that is given again is meant for the next queue of that name.
            queue, _ = split_pattern(pattern)
            _put_orphaned(tables, queue, {*_orphaned(tables, queue)} - {(account.id, pattern)})


def revoke(tables: Tables, command: commands.RevokePermissions) -> None:
    account = _account(tables, command.name)
    revoked = make_grants(command.permissions, command.queues)

    def is_kept(held: Grant) -> bool:
        if command.keeps_subscriptions and names_subscription(held.queues):
            return True
        return not any(covers(each, held) for each in revoked)

    kept = tuple(held for held in account.grants if is_kept(Grant(*held)))
    for permission, queues in kept:
        if any(covers(Grant(permission, queues), each) for each in revoked):
            raise InvalidArgument(
                f"user {account.name!r} has {permission} on {queues!r}, which includes "
                f"{command.queues!r}; revoke that pattern and grant narrower ones"
            )
    if ADMIN not in kept:
        _check_other_admin(tables, account)
    _put(tables, replace(account, grants=kept))
    _drop_policy_grants(tables, account.name, lambda held: not is_kept(held))


def end_filtered_grants(tables: Tables, queue: Queue) -> None:
    """Revoke the grants that confine users to the filtered subscriptions of a queue that is being removed.

    A new queue of that name would not know the filters, so such a user could subscribe there to every message.
    A standby queue is also deleted to be copied again, and a failover would then lack the grants. So they stay,
    and `settle_orphaned_grants` decides.
    """
    if not levels.FILTERED_GRANTS.at(tables.level) or FILTERS_KEY not in queue.config:
        return
    confining = {
        (account.id, held.queues)
        for account in tables.accounts.values()
        for held in account.user.grants
        if _confines_to_filter(account, held, queue)
    }
    if queue.queue in tables.standbys and not tables.standbys[queue.queue].move:
        _put_orphaned(tables, queue.name, confining.union(_orphaned(tables, queue.name)))
    else:
        _end_receiving(tables, confining)


def settle_orphaned_grants(tables: Tables, queue: Queue) -> None:
    """Revoke the grants left by a deleted standby queue whose filters `queue`, which now serves its name, lacks."""
    unconfined = set()
    for user, pattern in _orphaned(tables, queue.name):
        _, subscription = split_pattern(pattern)
        assert subscription is not None, "only a grant on a subscription confines"
        if not may_have_had_filter(queue.config, subscription):
            unconfined.add((user, pattern))
    _end_receiving(tables, unconfined)
    _put_orphaned(tables, queue.name, set())


def _orphaned(tables: Tables, queue: str) -> tuple[tuple[int, str], ...]:
    row = tables.orphaned_grants.get(queue)
    return row.grants if row else ()


def _put_orphaned(tables: Tables, queue: str, grants: set[tuple[int, str]]) -> None:
    row = OrphanedGrants(queue, tuple(sorted(grants)))
    if row.grants == _orphaned(tables, queue):
        return
    if row.grants:
        tables.orphaned_grants[queue] = row
    else:
        del tables.orphaned_grants[queue]
    tables.security_changed()


def _end_receiving(tables: Tables, ended: set[tuple[int, str]]) -> None:
    """Revoke `receive` for these pairs of a user's id and a pattern."""
    if not ended:
        return
    for account in list(tables.accounts.values()):
        kept = tuple(
            (permission, pattern)
            for permission, pattern in account.grants
            if permission != "receive" or (account.id, pattern) not in ended
        )
        _put(tables, replace(account, grants=kept))


def _confines_to_filter(account: Account, held: Grant, queue: Queue) -> bool:
    queue_name, subscription = split_pattern(held.queues)
    if held.permission != "receive" or queue_name != queue.name or subscription is None:
        return False
    chooses_filter = account.user.may("receive", queue.name) or account.user.may("manage", queue.name, subscription)
    return not chooses_filter and may_have_had_filter(queue.config, subscription)


def change_policy(tables: Tables, command: commands.ChangePolicy) -> None:
    account = _account(tables, command.user)
    if command.permission not in {"send", "receive"}:
        raise InvalidArgument("a policy grants only send and receive")
    row = tables.policies.get(command.queue)
    grants = set(row.grants if row else ())
    pair = account.name, command.permission
    own = command.permission, command.queue
    if command.change == "remove":
        _put_policy(tables, command.queue, grants - {pair})
    elif pair in grants:
        return
    elif command.change == "add":
        held = sum(user == account.name for each in tables.policies.values() for user, _ in each.grants)
        if held + len(account.grants) >= MAX_GRANTS:
            raise InvalidArgument(f"a user has at most {MAX_GRANTS} grants; use wider patterns")
        _put_policy(tables, command.queue, grants | {pair})
    elif own in account.grants:
        _put(tables, replace(account, grants=tuple(each for each in account.grants if each != own)))
        _put_policy(tables, command.queue, grants | {pair})


def _drop_policy_grants(tables: Tables, user: str, is_dropped: Callable[[Grant], bool]) -> None:
    for row in list(tables.policies.values()):
        dropped = {(name, each) for name, each in row.grants if name == user and is_dropped(Grant(each, row.queue))}
        if dropped:
            _put_policy(tables, row.queue, set(row.grants) - dropped)


def _put_policy(tables: Tables, queue: str, grants: set[tuple[str, str]]) -> None:
    row = PolicyRow(queue, tuple(sorted(grants)))
    if row == tables.policies.get(queue, PolicyRow(queue, ())):
        return
    if grants:
        tables.policies[queue] = row
    else:
        del tables.policies[queue]
    tables.security_changed()


def create_token(tables: Tables, command: commands.CreateToken) -> None:
    _account(tables, command.user)
    if (known := tables.tokens.get(command.id)) is not None:
        if (known.user, known.verifier) != (command.user, command.verifier):
            raise InvalidArgument(f"token {command.id} exists")
        return
    valid = {key: row for key, row in tables.tokens.items() if not row.is_expired(command.now)}
    _check_credential_limits([row.user for row in valid.values()], command.user, "tokens")
    for key in [key for key in tables.tokens if key not in valid]:
        del tables.tokens[key]
    tables.tokens[command.id] = TokenRow(command.id, command.user, command.verifier, command.expires_at)
    tables.security_changed()


def create_access_key(tables: Tables, command: commands.CreateAccessKey) -> None:
    _account(tables, command.user)
    if (known := tables.access_keys.get(command.id)) is not None:
        if known.user != command.user:
            raise InvalidArgument(f"access key {command.id} exists")
        return
    _check_credential_limits([row.user for row in tables.access_keys.values()], command.user, "access keys")
    row = AccessKeyRow(command.id, command.user, command.master, tables.security.revision)
    tables.access_keys[row.id] = row
    tables.security_changed()


def delete_credential(tables: Tables, command: commands.DeleteCredential) -> None:
    if tables.tokens.pop(command.id, None) or tables.access_keys.pop(command.id, None):
        tables.security_changed()


def set_quota(tables: Tables, command: commands.SetQuota) -> None:
    subject = f"{command.kind}:{command.name}"
    rates = (command.messages_per_second, command.bytes_per_second, command.connections)
    limits: tuple[int, ...] = (*rates, *command.holdings)
    if command.kind == "user":
        _account(tables, command.name)
    elif any(command.holdings):
        raise InvalidArgument(
            "queues, stored_bytes, producers and sessions limit a user; to limit the size of a queue, set its max_bytes"
        )
    elif tables.queue_named(command.name) is None and subject not in tables.quotas:
        raise QueueNotFound(f"no queue is called {command.name!r}; create it first")
    if (present := tables.quotas.get(subject)) is not None:
        pairs = zip(QUOTA_LIMITS, limits, strict=True)
        limits = tuple(getattr(present, name) if name in command.kept else limit for name, limit in pairs)
    if any(limits):
        tables.quotas[subject] = QuotaRow(subject, *limits)
    else:
        tables.quotas.pop(subject, None)
    tables.security_changed()


def restore(tables: Tables, command: commands.RestoreUser) -> None:
    """Create a user from a backup, leaving out credentials whose ids are in use. Raises: InvalidArgument."""
    name, state = check_user_name(command.account.name), tables.security
    if name in tables.accounts:
        return
    if len(tables.accounts) >= MAX_USERS:
        raise InvalidArgument(f"a cluster has at most {MAX_USERS} users")
    made = [each[:] for kind, on in command.account.grants for each in make_grants((kind,), on)]
    if len(made) > MAX_GRANTS:
        raise InvalidArgument(f"a user has at most {MAX_GRANTS} grants")
    for known, rows in (tables.tokens, command.tokens), (tables.access_keys, command.access_keys):
        if len(rows) > min(MAX_CREDENTIALS_PER_USER, MAX_CREDENTIALS - len(known)):
            raise InvalidArgument(f"user {name!r} has too many credentials for this cluster")
    grants = tuple(sorted(dict.fromkeys(made)))
    tables.accounts[name] = replace(command.account, id=state.next_user, grants=grants)
    for token in command.tokens:
        tables.tokens.setdefault(token.id, replace(token, user=name))
    for key in command.access_keys:
        tables.access_keys.setdefault(key.id, replace(key, user=name))
    if command.quota is not None:
        tables.quotas[f"user:{name}"] = replace(command.quota, subject=f"user:{name}")
    tables.security_changed(replace(state, next_user=state.next_user + 1))


def no_such_user(name: str) -> InvalidArgument:
    return InvalidArgument(f"no user is called {name!r}; see `raftq user list`")


def _account(tables: Tables, name: str) -> Account:
    if name not in tables.accounts:
        raise no_such_user(name)
    return tables.accounts[name]


def _put(tables: Tables, account: Account) -> None:
    if tables.accounts[account.name] != account:
        tables.accounts[account.name] = account
        tables.security_changed()


def _check_other_admin(tables: Tables, account: Account) -> None:
    admins = [each for each in tables.accounts.values() if ADMIN in each.grants and each.verifier]
    if tables.security.seed and admins == [account]:
        raise InvalidArgument(
            f"{account.name!r} is the last administrator with a password; grant admin to another user first"
        )


def _check_credential_limits(owners: list[str], user: str, what: str) -> None:
    if len(owners) >= MAX_CREDENTIALS or owners.count(user) >= MAX_CREDENTIALS_PER_USER:
        raise InvalidArgument(
            f"a user has at most {MAX_CREDENTIALS_PER_USER} {what} and a cluster {MAX_CREDENTIALS}; remove unused ones"
        )
