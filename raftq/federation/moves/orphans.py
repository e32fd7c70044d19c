"""Decides what becomes of a move's copy, or of its source, if the other side or the move's record is lost for good.

Removing a cluster by force and rebuilding a lost shard both decide here, so that they keep the same messages.
"""

from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

from raftq.base.placement.federation import Layout, QueueRecord
from raftq.base.wire import operations as ops
from raftq.client.transport.queue_info import QueueInfo
from raftq.errors import AccessDenied, InvalidArgument
from raftq.federation.clusters.registry import Registry
from raftq.federation.member import MemberClient
from raftq.federation.moves import ending, legacy


class Arrival(NamedTuple):
    """The exact move that fills a queue, or has filled it."""

    source: str
    is_open: bool


async def arrival_of(target: MemberClient, queue: int, sources: Iterable[str]) -> Arrival | None:
    """Return the queue's move from one of these clusters. A restore of a backup is an import too, but is none.

    The label cannot tell, because it is removed before the copy is opened.
    """
    with suppress(AccessDenied):  # Such a user makes no move.
        if imported := await ending.import_of(target, queue):
            for source in sources:
                if imported["note"] == ending.note_of(source):
                    return Arrival(source, is_open=imported["phase"] == "switched")
    return None


async def keep_copy(target: MemberClient, copy: QueueInfo, layout: Layout) -> bool:
    """Put the target's queue of the move in `layout` into service, if it is of use. Return whether it was kept."""
    assert layout.move is not None
    if target.name in layout.parts:  # A merge has no copy.
        return True
    if ending.attempt_of(copy) is not None or await arrival_of(target, copy.id, [layout.move.source]):
        return await open_if_complete(target, copy)
    # The last step removes the placeholder, by which a copy is known.
    if layout.move.phase != "switching" and await legacy.is_own_queue(target, copy):
        return False
    await legacy.adopt_copy(target, copy.name)
    return True


async def reopen_source(registry: Registry, queue: QueueRecord, member: MemberClient) -> None:
    """Put a part back into service, if the registry has ended its move without telling it."""
    await ending.clean_source(queue, member)
    await legacy.reopen(registry, queue, member)


async def open_if_complete(target: MemberClient, copy: QueueInfo) -> bool:
    """Put the copy of an exact move into service, or delete it if it is incomplete. Return whether it was kept."""
    if imported := await ending.import_of(target, copy.id):
        if imported["phase"] == "switched":
            return True
        await ending.copy_config(target, copy.id, copy.config, None)
        with suppress(InvalidArgument):
            reply = await target.call(ops.END_MOVE(move=imported["move"], switch=True))
            if reply["move"]["phase"] == "switched":
                return True
    await target.call(ops.DELETE_QUEUE(name=copy.name, force=True, id=copy.id))
    return False
