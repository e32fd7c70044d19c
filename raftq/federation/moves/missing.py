"""Corrects a layout that names a part which no longer exists, before a move of that part.

A restored home cluster lacks the moves since its archive. A restored member, or a deletion that bypasses the
federation, loses a part. Sends with that part's keys fail, and no other command changes a single part.

Only the record changes, by compare-and-swap, so no message is deleted and a running move is not disturbed.
"""

from collections.abc import Collection
from typing import NamedTuple

from raftq.base.placement.federation import QueueRecord
from raftq.base.task_groups import together
from raftq.errors import Busy, ConnectionFailed, InvalidArgument, QueueNotEmpty
from raftq.federation.clusters.registry import Registry
from raftq.federation.clusters.unregistered import clusters_with_messages
from raftq.federation.member import log
from raftq.federation.moves.ending import find_queue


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
