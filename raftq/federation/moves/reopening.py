"""Puts the source of a move back into service, if the registry has ended that move without telling it."""

from contextlib import suppress

from raftq.base.placement.federation import QueueRecord
from raftq.errors import QueueNotFound
from raftq.federation.clusters.registry import Registry
from raftq.federation.member import MemberClient
from raftq.federation.moves import ending
from raftq.federation.moves.republishing import close_part, remove_guards


async def reopen_source(registry: Registry, queue: QueueRecord, member: MemberClient) -> None:
    """Undo the fence, the guards and the redirection that either kind of move has left on this part."""
    await ending.clean_source(queue, member)
    part = queue.layout.parts[member.name]
    found = await member.departure(queue.name, part)
    with suppress(QueueNotFound):
        await remove_guards(registry, queue, member)
    if found.has_left and not found.move:
        await close_part(member, queue.name, part, None)
