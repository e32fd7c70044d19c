"""Compatibility: completes the cancellation of a queue's move between clusters by a client of release 0.2.0.

It can go when no supported client is of that release.
"""

from contextlib import suppress

from raftq.base.placement.federation import QueueRecord
from raftq.errors import QueueNotFound
from raftq.federation.clusters.registry import Registry
from raftq.federation.member import MemberClient
from raftq.federation.moves import ending
from raftq.federation.moves.republishing import close_part, remove_guards


async def reopen_source(registry: Registry, queue: QueueRecord, member: MemberClient) -> None:
    """Put a move's source queue back into service.

    The old client ends the move in the registry without telling a source that is fenced or closed.
    """
    await ending.clean_source(queue, member)
    part = queue.layout.parts[member.name]
    found = await member.departure(queue.name, part)
    with suppress(QueueNotFound):
        await remove_guards(registry, queue, member)
    if found.has_left and not found.move:
        await close_part(member, queue.name, part, None)
