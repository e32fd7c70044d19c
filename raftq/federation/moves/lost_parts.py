"""Decides what becomes of a federated queue that has lost a part, or one side of a move.

A layout that names a part which no longer exists is corrected before a move of that part.

A restored home cluster lacks the moves since its archive. A restored member, or a deletion that bypasses the
federation, loses a part. Sends with that part's keys fail, and no other command changes a single part.

Only the record changes, by compare-and-swap, so no message is deleted and a running move is not disturbed.

If a move's source, its copy or its record is lost for good, what is left is an *orphan*. Removing a cluster by force
and rebuilding a lost shard both decide here about orphans, so that they keep the same messages.
"""

from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import NamedTuple

from raftq.base.placement.federation_layout import Layout, QueueRecord
from raftq.base.task_groups import together
from raftq.base.wire import operations as ops
from raftq.client.transport.router_cache import QueueInfo
from raftq.errors import AccessDenied, Busy, ConnectionFailed, InvalidArgument, QueueNotEmpty
from raftq.federation.clusters.registry_cache import Registry
from raftq.federation.clusters.stale_records import clusters_with_messages
from raftq.federation.member_client import MemberClient, log
from raftq.federation.moves import legacy, move_ending
from raftq.federation.moves.move_ending import find_queue


class _Part(NamedTuple):
    cluster: str
    queue: int


async def correct_parts(registry: Registry, queue: QueueRecord, sources: Collection[str], to: str) -> dict[str, str]:
    """Correct the record if a move from `sources` meets a missing part. Return who has each such cluster's keys.

    A part that has moved is followed. The keys of a source that is gone go to the part on `to`.
    If the part on `to` was created again, the new queue takes its place.
    """
    name, layout, move = queue.name, queue.layout, queue.layout.move
    if move and move.phase == "switching":  # That step deletes its source.
        return {}
    recorded = [_Part(*each) for each in sorted(layout.parts.items())]
    needed = {move.source} if move else {*sources, to}  # An interrupted move goes on while other parts are down.
    checks = (_is_missing(registry, name, each) for each in recorded if each.cluster in needed)
    try:
        if not any(await together(checks)):
            return {}
    except ConnectionFailed:
        if needed == {to}:  # Nothing is to be moved.
            return {}
        raise
    found = {each: await _locate(registry, name, each) for each in recorded}
    if move and not any(old.cluster == move.source and new not in (None, old) for old, new in found.items()):
        return {}
    parts = dict(each for each in found.values() if each)
    heirs = {old.cluster: new.cluster for old, new in found.items() if new and new != old}
    lost = [old for old, new in found.items() if new is None]
    for old in sorted(lost, key=lambda each: each.cluster != to):  # The others depend on that on `to`.
        present = await find_queue(registry.member(old.cluster), name)
        if present and (old.cluster == to or old.cluster in parts):
            parts[old.cluster] = present.id
            heirs[old.cluster] = old.cluster
        elif not present and old.cluster in sources and to in parts and old.cluster != to:
            heirs[old.cluster] = to
    parts |= {old.cluster: old.queue for old in lost if old.cluster not in heirs}
    if not heirs:
        return {}
    if any(old.cluster in heirs for old in lost):
        await _check_nothing_is_left(registry, name, parts)
    try:
        await registry.update(queue, parts=parts, slots=tuple(heirs.get(c, c) for c in layout.slots), move=None)
    except Busy:  # Another client has moved it, and the record was right.
        return {}
    for old_cluster, heir in heirs.items():
        log.warning("the part of %r on %r was missing; its keys go to the queue on %r", name, old_cluster, heir)
    return heirs


async def _check_nothing_is_left(registry: Registry, name: str, parts: Collection[str]) -> None:
    """Refuse to give up a part that may have moved without a trace. Its messages would never be delivered."""
    if others := [each for each in await clusters_with_messages(registry, name) if each not in parts]:
        raise QueueNotEmpty(
            f"a missing part of queue {name!r} may have moved to {', '.join(others)}, where a queue of that name has "
            "messages; consume or delete it through that cluster's URL, then repeat the move"
        )


async def _is_missing(registry: Registry, name: str, part: _Part) -> bool:
    member = registry.member(part.cluster)
    await member.reach()
    present = await find_queue(member, name)
    return present is None or present.id != part.queue


async def _locate(registry: Registry, name: str, part: _Part) -> _Part | None:
    """Follow a part through the moves that its clusters remember. Return None if it is nowhere."""
    member, seen = registry.member(part.cluster), set[_Part]()
    while part not in seen:
        seen.add(part)
        await member.reach()
        present = await find_queue(member, name)
        # An earlier release's move by publishing again has recorded 0 as the id at its destination.
        if present and part.queue in (0, present.id):
            return _Part(member.name, present.id)
        if not part.queue:
            break
        departure = await member.departure(name, part.queue)
        if not (departure.has_left and departure.destination):
            break
        following = await registry.member_at(departure.destination)
        if following is None:
            raise InvalidArgument(
                f"queue {name!r} has moved to {departure.destination}, which is not registered; add that cluster first"
            )
        member, part = following, _Part(following.name, departure.destination.queue)
    return None


class Arrival(NamedTuple):
    """The exact move that fills a queue, or has filled it."""

    source: str
    is_open: bool


async def arrival_of(target: MemberClient, queue: int, sources: Iterable[str]) -> Arrival | None:
    """Return the queue's move from one of these clusters. A restore of a backup is an import too, but is none.

    The label cannot tell, because it is removed before the copy is opened.
    """
    with suppress(AccessDenied):  # Such a user makes no move.
        if imported := await move_ending.import_of(target, queue):
            for source in sources:
                if imported["note"] == move_ending.note_of(source):
                    return Arrival(source, is_open=imported["phase"] == "switched")
    return None


async def keep_copy(target: MemberClient, copy: QueueInfo, layout: Layout) -> bool:
    """Put the target's queue of the move in `layout` into service, if it is of use. Return whether it was kept."""
    assert layout.move is not None
    if target.name in layout.parts:  # A merge has no copy.
        return True
    if move_ending.attempt_of(copy) is not None or await arrival_of(target, copy.id, [layout.move.source]):
        return await open_if_complete(target, copy)
    # The last step removes the placeholder, by which a copy is known.
    if layout.move.phase != "switching" and await legacy.is_own_queue(target, copy):
        return False
    await legacy.adopt_copy(target, copy.name)
    return True


async def reopen_source(registry: Registry, queue: QueueRecord, member: MemberClient) -> None:
    """Put a part back into service, if the registry has ended its move without telling it."""
    await move_ending.clean_source(queue, member)
    await legacy.reopen(registry, queue, member)


async def open_if_complete(target: MemberClient, copy: QueueInfo) -> bool:
    """Put the copy of an exact move into service, or delete it if it is incomplete. Return whether it was kept."""
    if imported := await move_ending.import_of(target, copy.id):
        if imported["phase"] == "switched":
            return True
        await move_ending.copy_config(target, copy.id, copy.config, None)
        with suppress(InvalidArgument):
            reply = await target.call(ops.END_MOVE(move=imported["move"], switch=True))
            if reply["move"]["phase"] == "switched":
                return True
    await target.call(ops.DELETE_QUEUE(name=copy.name, force=True, id=copy.id))
    return False
