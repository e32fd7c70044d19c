"""Checks that a part of a federated queue may leave its cluster, before anything is changed."""

from collections.abc import Iterable

from raftq.base.reserved_names import UPSTREAM_CURSOR_PREFIX
from raftq.base.text.shell_commands import queue_command
from raftq.errors import AccessDenied, InvalidArgument
from raftq.federation.member_client import MemberClient


async def check_admin(members: Iterable[MemberClient]) -> None:
    """Raise AccessDenied unless the user is an administrator of all these clusters."""
    for member in members:
        if not (await member.whoami()).may("admin"):
            raise AccessDenied(f"moving a queue needs the admin permission on cluster {member.name!r}")


def cannot_leave(name: str, source: MemberClient, reason: str) -> InvalidArgument:
    return InvalidArgument(f"queue {name!r} cannot leave cluster {source.name!r}: {reason}")


async def check_dependents(source: MemberClient, name: str) -> None:
    """Raise InvalidArgument if another queue or a mirror writes to this part."""
    [stats] = await source.queue_stats(name)
    if others := stats.dead_letter_sources:
        raise cannot_leave(name, source, f"it takes the dead letters of {others[0]!r}; move that queue first")
    for cursor in await source.cursors(name):
        if cursor.startswith(UPSTREAM_CURSOR_PREFIX):
            reason = (
                "it is a mirror's target, and the mirror would lose its position; end that with "
                "`raftq mirror --remove`, or if its source is gone, "
                f"`{queue_command('cursors', name, '--drop', cursor)}`"
            )
            raise cannot_leave(name, source, reason)
