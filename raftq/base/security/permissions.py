"""Defines the permissions that can be granted to users, and decides what a user's grants allow.

A grant is a permission and a pattern of queue names. `raftq.broker.server.access` checks each request against them.
"""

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
SUBSCRIPTION_PERMISSIONS: Final = ("receive", "manage")

SEPARATOR: Final = "~"
"""Stands between the queue and the subscription in a pattern. No name has it."""

AUDIT_QUEUE: Final = "__audit"
USAGE_QUEUE: Final = "__usage"
SYSTEM_QUEUES: Final = (AUDIT_QUEUE, USAGE_QUEUE)
"""Only nodes write them. Reading needs `audit`; no pattern matches them."""

NODE_USER: Final = (1 << 32) - 1
"""The user id of a node's own requests in a secured cluster. 0 stands for no user."""
REGISTRY_USER: Final = NODE_USER - 1
"""The user id of another cluster of a federation, which stores a part of the same registry of queues."""

_USER_NAME: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._@-]{0,63}")
_PATTERN: Final = re.compile(r"(?!\.|__)[A-Za-z0-9._*-]{1,81}")
_SUBSCRIPTION_PATTERN: Final = re.compile(r"[A-Za-z0-9._*-]{1,81}")


class Grant(NamedTuple):
    """A permission on the queues that match a pattern; "*" for a cluster permission.

    A pattern such as "orders~billing" limits it to the matching subscriptions of those queues.
    """

    permission: str
    queues: str = "*"


class GrantPattern(NamedTuple):
    """The two sides of a grant's pattern.

    They are matched separately. Otherwise `*ing`, which names queues, would cover `orders~billing`.
    """

    queues: str
    subscriptions: str | None
    """None stands for the whole queue, which is more than all of its subscriptions."""

    def includes(self, queue: str, subscription: str | None) -> bool:
        """Whether it covers the subscription, or with None the whole queue."""
        if not fnmatchcase(queue, self.queues):
            return False
        if self.subscriptions is None:
            return True
        return subscription is not None and fnmatchcase(subscription, self.subscriptions)


def split_pattern(text: str) -> GrantPattern:
    queues, separator, subscriptions = text.partition(SEPARATOR)
    return GrantPattern(queues, subscriptions if separator else None)


def names_subscription(pattern: str) -> bool:
    return SEPARATOR in pattern


ADMIN: Final = Grant("admin")
ADMIN_USER: Final = "admin"
"""The user that secures a cluster, unless another one has been given `admin` on purpose."""
REGISTRY: Final = Grant("registry")
"""Only `REGISTRY_USER` has it. It cannot be granted."""


@dataclass(frozen=True, slots=True)
class User:
    """A user and their grants. On an open cluster the caller has no name and is an administrator."""

    name: str | None
    grants: tuple[Grant, ...] = ()

    def may(self, permission: str, queue: str | None = None, subscription: str | None = None) -> bool:
        """Whether the user has `permission`; send, receive and manage refer to `queue`.

        With `subscription`, a grant on that subscription is enough.
        """
        if queue in SYSTEM_QUEUES and permission in QUEUE_PERMISSIONS:
            return permission == "receive" and self.may("audit")
        if ADMIN in self.grants:
            return True
        if permission in CLUSTER_PERMISSIONS or permission == REGISTRY.permission:
            return Grant(permission) in self.grants
        return queue is not None and any(
            granted == permission and split_pattern(pattern).includes(queue, subscription)
            for granted, pattern in self.grants
        )

    def sees(self, queue: str) -> bool:
        """Whether the user may list and describe `queue`."""
        return self.may("audit") or any(may_in_part(self, each, queue) for each in QUEUE_PERMISSIONS)


def may_in_part(user: User, permission: str, queue: str) -> bool:
    """Whether the user has a queue permission on the queue, or on any of its subscriptions."""
    if queue in SYSTEM_QUEUES or ADMIN in user.grants:
        return user.may(permission, queue)
    return any(
        granted == permission and fnmatchcase(queue, split_pattern(pattern).queues) for granted, pattern in user.grants
    )


def may_see(user: User, queue: str, subscription: str | None = None) -> bool:
    """Whether the user may see a subscription's counts, filter and options, or with None those of every one."""
    return user.may("audit") or any(user.may(each, queue, subscription) for each in QUEUE_PERMISSIONS)


UNRESTRICTED: Final = User(None, (ADMIN,))
NOBODY: Final = User(None)


def check_user_name(name: object) -> str:
    """Return the name, if it is a valid user name. Raises: InvalidArgument."""
    if not isinstance(name, str) or not _USER_NAME.fullmatch(name):
        raise InvalidArgument(
            f"{name!r:.100} is not a user name: use 1 to 64 of A-Z a-z 0-9 _ . @ -, "
            "starting with a letter, a digit or _"
        )
    return name


def named_queues(permissions: Iterable[str], queues: str | None) -> str:
    """Return the pattern of a new grant. Only cluster permissions need none. Raises: InvalidArgument."""
    if queues is not None:
        return queues
    if any(each in QUEUE_PERMISSIONS for each in permissions):
        raise InvalidArgument(
            "a grant of send, receive or manage must name its queues, such as --queues 'shop.*' "
            "(queues=\"shop.*\"); '*' means every queue"
        )
    return "*"


def make_grants(permissions: Iterable[str], queues: str) -> list[Grant]:
    """Validate the permissions and the pattern, and return a grant for each. Raises: InvalidArgument."""
    queue_side, subscriptions = split_pattern(queues)
    if not _PATTERN.fullmatch(queue_side):
        raise InvalidArgument(
            f"{queues!r:.100} is not a queue pattern: use a queue name with * as the wildcard, such "
            "as 'orders*' (reading __audit and __usage needs the audit permission)"
        )
    if subscriptions is not None and not _SUBSCRIPTION_PATTERN.fullmatch(subscriptions):
        raise InvalidArgument(
            f"{queues!r:.100} is not a subscription pattern: use a queue, one ~ and a subscription, "
            "such as 'orders~billing'"
        )
    grants = [Grant(permission, queues) for permission in permissions]
    for permission, _ in grants:
        if permission not in PERMISSIONS:
            raise InvalidArgument(f"{permission!r:.100} is not a permission; choose from {', '.join(PERMISSIONS)}")
        if permission in CLUSTER_PERMISSIONS and queues != "*":
            raise InvalidArgument(f"{permission} applies to the whole cluster; name no queues")
        if subscriptions is not None and permission not in SUBSCRIPTION_PERMISSIONS:
            raise InvalidArgument(
                f"{permission} applies to a whole queue, such as {queue_side!r}; only receive and "
                "manage can name a subscription"
            )
    return grants


def overlaps(one: str, other: str) -> bool:
    """Whether both patterns cover some queue or subscription."""
    first, second = split_pattern(one), split_pattern(other)
    if not _share_name(first.queues, second.queues):
        return False
    return _share_name(first.subscriptions or "*", second.subscriptions or "*")


def _share_name(one: str, other: str) -> bool:
    if "*" not in one or "*" not in other:
        return fnmatchcase(one, other) or fnmatchcase(other, one)
    # The wildcards can absorb whatever the other pattern has in the middle.
    start, longer_start = sorted((one.partition("*")[0], other.partition("*")[0]), key=len)
    end, longer_end = sorted((one.rpartition("*")[2], other.rpartition("*")[2]), key=len)
    return longer_start.startswith(start) and longer_end.endswith(end)


def check_revocable(user: User, revoked: list[Grant]) -> None:
    """Check that no remaining grant would still allow some of what is revoked. Raises: InvalidArgument."""
    kept = [held for held in user.grants if not any(covers(each, held) for each in revoked)]
    if revoked and ADMIN in kept:
        raise InvalidArgument(
            f"user {user.name!r} has admin, which includes every permission; nothing was revoked. Revoke admin first"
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
    if wider.permission != grant.permission:
        return False
    return split_pattern(wider.queues).includes(*split_pattern(grant.queues))
