"""Enforces each user's limits on queues, partitions, dedicated groups and federated queues in the metadata.

These count against their creator, who is recorded from feature level 3, so that one user cannot use up the
cluster's capacity. Without a creator nothing is checked.
"""

from itertools import islice
from typing import Final

from msgspec.structs import replace

from raftq.base import levels
from raftq.base.security.shares import exceeds_share, share_used_up
from raftq.broker.metadata.commands import MAX_GROUPS
from raftq.broker.metadata.tables import Tables
from raftq.errors import AccessDenied

FORGOTTEN_AT_ONCE: Final = 500
"""The queues whose creator one `DeleteUser` command clears, which takes about 10 ms."""


def check_queue(tables: Tables, creator: str, *, free: int) -> None:
    """Check that the user may create another queue. Raises: AccessDenied, Throttled."""
    if creator:
        held = tables.queues_by_creator.get(creator, 0)
        row = tables.quotas.get(f"user:{creator}")
        advice = "delete some, or ask an administrator for `raftq quota set --queues`"
        _check(tables, creator, "queues", advice, held=held, free=free, quota=row.queues if row else 0)


def check_partitions(tables: Tables, creator: str, adding: int, *, free: int, is_dedicated: bool) -> None:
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


def check_federated_queue(tables: Tables, creator: str, *, free: int) -> None:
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
