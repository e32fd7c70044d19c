"""Grants, and what they allow."""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from fnmatch import fnmatchcase
from itertools import takewhile
from typing import Final, NamedTuple

from raftq.errors import InvalidArgument

QUEUE_PERMISSIONS: Final = ("send", "receive", "manage")
CLUSTER_PERMISSIONS: Final = ("audit", "admin")
PERMISSIONS: Final = QUEUE_PERMISSIONS + CLUSTER_PERMISSIONS

AUDIT_QUEUE: Final = "__audit"
USAGE_QUEUE: Final = "__usage"
SYSTEM_QUEUES: Final = (AUDIT_QUEUE, USAGE_QUEUE)
"""Only nodes write them. Reading needs `audit`; no pattern matches them."""

NODE_USER: Final = (1 << 32) - 1
"""The user id of a node's own requests in a secured cluster. 0 stands for no user."""
REGISTRY_USER: Final = NODE_USER - 1
"""The user id of another cluster that holds a part of the same sharded registry."""

_USER_NAME: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._@-]{0,63}")
_PATTERN: Final = re.compile(r"(?!\.|__)[A-Za-z0-9._*-]{1,81}")


class Grant(NamedTuple):
    """A permission on the queues that match a pattern; "*" for a cluster permission."""

    permission: str
    queues: str = "*"


ADMIN: Final = Grant("admin")
REGISTRY: Final = Grant("registry")
"""Only `REGISTRY_USER` has it. It cannot be granted."""


@dataclass(frozen=True, slots=True)
class User:
    """A user and their grants. On an open cluster the caller has no name and is an administrator."""

    name: str | None
    grants: tuple[Grant, ...] = ()

    def may(self, permission: str, queue: str | None = None) -> bool:
        """Whether the user has `permission`; send, receive and manage refer to `queue`."""
        if queue in SYSTEM_QUEUES and permission in QUEUE_PERMISSIONS:
            return permission == "receive" and self.may("audit")
        if ADMIN in self.grants:
            return True
        if permission in CLUSTER_PERMISSIONS or permission == REGISTRY.permission:
            return Grant(permission) in self.grants
        return queue is not None and any(
            granted == permission and fnmatchcase(queue, pattern)
            for granted, pattern in self.grants
        )

    def sees(self, queue: str) -> bool:
        """Whether the user may list and describe `queue`."""
        return self.may("audit") or any(self.may(each, queue) for each in QUEUE_PERMISSIONS)


UNRESTRICTED: Final = User(None, (ADMIN,))
NOBODY: Final = User(None)


def check_user_name(name: object) -> str:
    """Raises: InvalidArgument."""
    if not isinstance(name, str) or not _USER_NAME.fullmatch(name):
        raise InvalidArgument(
            f"{name!r:.100} is not a user name: use 1 to 64 of A-Z a-z 0-9 _ . @ -, "
            "starting with a letter, a digit or _"
        )
    return name


def make_grants(permissions: Iterable[str], queues: str) -> list[Grant]:
    """Raises: InvalidArgument."""
    if not _PATTERN.fullmatch(queues):
        raise InvalidArgument(
            f"{queues!r:.100} is not a queue pattern: use a queue name with * as the wildcard, such "
            "as 'orders*' (reading __audit and __usage needs the audit permission)"
        )
    grants = [Grant(permission, queues) for permission in permissions]
    for permission, _ in grants:
        if permission not in PERMISSIONS:
            raise InvalidArgument(
                f"{permission!r:.100} is not a permission; choose from {', '.join(PERMISSIONS)}"
            )
        if permission in CLUSTER_PERMISSIONS and queues != "*":
            raise InvalidArgument(f"{permission} applies to the whole cluster; name no queues")
    return grants


def overlaps(one: str, other: str) -> bool:
    """Whether some name matches both patterns."""
    if "*" not in one or "*" not in other:
        return fnmatchcase(one, other) or fnmatchcase(other, one)
    # The wildcards can absorb whatever the other pattern has in the middle.
    start, longer_start = sorted((one.partition("*")[0], other.partition("*")[0]), key=len)
    end, longer_end = sorted((one.rpartition("*")[2], other.rpartition("*")[2]), key=len)
    return longer_start.startswith(start) and longer_end.endswith(end)


def check_revocable(user: User, revoked: list[Grant]) -> None:
    """Raises: InvalidArgument if a remaining grant would still allow some of what is revoked."""
    kept = [held for held in user.grants if not any(covers(each, held) for each in revoked)]
    if revoked and ADMIN in kept:
        raise InvalidArgument(
            f"user {user.name!r} has admin, which includes every permission; nothing was revoked. "
            "Revoke admin first"
        )
    for held in kept:
        for each in revoked:
            if held.permission != each.permission or not overlaps(held.queues, each.queues):
                continue
            relation = "includes" if covers(held, each) else "overlaps"
            pairs = zip(held.queues, each.queues, strict=False)
            start = "".join(one for one, _ in takewhile(lambda two: two[0] == two[1] != "*", pairs))
            wider = held.queues if covers(held, each) else f"{start}*"
            raise InvalidArgument(
                f"user {user.name!r} has {held.permission} on {held.queues!r}, which {relation} "
                f"{each.queues!r}; nothing was revoked. Revoke {wider!r}, then grant narrower patterns"
            )


def covers(wider: Grant, grant: Grant) -> bool:
    """Whether `wider` allows all that `grant` does."""
    return wider.permission == grant.permission and fnmatchcase(grant.queues, wider.queues)
