"""Finds queues that were federated but are missing from the registry, and registers ("adopts") them again.

It runs after `add_cluster` and `add_shard`, and `status` uses it to list conflicts. Such queues are on a cluster
that was removed by force, or a registry shard created or moved them after it was marked as lost. Their marker
cursors (`clusters/slot_markers.py`) prove that they belong to this federation, and name their hash slots.
No queue is deleted, and no record loses a part that still exists.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Final, TypedDict

from raftq.base.placement.federation import QueueRecord
from raftq.base.redaction import printable
from raftq.base.task_groups import at_most, together
from raftq.base.wire import operations as ops
from raftq.client.results import QueueSummary
from raftq.errors import QueueNotFound, RaftqError
from raftq.federation.clusters.health import ConflictRow
from raftq.federation.clusters.registry import Registry
from raftq.federation.clusters.shards import ATTEMPT_SECONDS
from raftq.federation.clusters.slot_markers import are_complete, read_notes
from raftq.federation.member import MemberClient, log
from raftq.federation.moves import ending
from raftq.federation.rebuilding import FoundQueue, end_move, inspect, layout_of, may_be_part, remove_copies
from raftq.federation.subscriptions import specs_of, subscribe_like

_AT_ONCE: Final = 32
_FENCE_SECONDS: Final = 5.0
_POLL_SECONDS: Final = 0.2


class Adoption(TypedDict):
    """The queues that were `adopted`, the names in conflict, and why the search is `incomplete`."""

    adopted: list[str]
    conflicts: list[ConflictRow]
    incomplete: list[str]


def conflict_text(row: ConflictRow) -> str:
    return (
        f"queue {row['name']!r} is federated on {', '.join(row['clusters'])}, and a conflicting one "
        f"is kept on {', '.join(row['kept_on'])}; consume and delete it through that cluster's URL"
    )


def warnings_of(adoption: Adoption) -> list[str]:
    repeat = "queues may be left to adopt, so repeat the command later: {}".format
    return [*map(conflict_text, adoption["conflicts"]), *map(repeat, adoption["incomplete"])]


async def adopt(registry: Registry, added: str, report: Callable[[Adoption], None] | None) -> None:
    """Register the missing queues after the cluster or shard `added` has joined. A failure does not undo the join.

    The result goes to `report`; without one, its warnings are logged.
    """
    result: Adoption = {"adopted": [], "conflicts": [], "incomplete": []}

    async def register(name: str, located: list[FoundQueue]) -> None:
        try:
            await _register(registry, name, located, result)
        except RaftqError as error:
            result["incomplete"].append(f"queue {name!r}: {printable(error)}")

    if registry.shards is not None:
        await _await_fence(registry, registry.member(added))
        try:
            clusters = await registry.list_clusters()
            queues = await registry.list_queues(seconds=registry.home.allow(ATTEMPT_SECONDS))
        except RaftqError as error:
            result["incomplete"].append(printable(error))
        else:
            records = {queue.name: queue for queue in queues}
            strays, result["incomplete"] = await _find_strays(registry, clusters, records, bool)
            await at_most(_AT_ONCE, (register(*each) for each in sorted(strays.items())))
    result["adopted"].sort()
    result["conflicts"].sort(key=lambda row: row["name"])
    if report is not None:
        report(result)
    else:
        for text in warnings_of(result):
            log.warning("%s", text)


async def find_conflicts(registry: Registry, clusters: Iterable[str], queues: list[QueueRecord]) -> list[ConflictRow]:
    """Find unregistered queues that have a federated queue's name, on the clusters that respond."""
    if registry.shards is None or not queues:
        return []
    records = {queue.name: queue for queue in queues}
    strays, _ = await _find_strays(registry, clusters, records, records.__contains__)
    rows = (_conflict(records[name], located) for name, located in sorted(strays.items()))
    return [row for row in rows if row["kept_on"]]


def _conflict(queue: QueueRecord, located: list[FoundQueue]) -> ConflictRow:
    kept = sorted(each.member.name for each in _rivals(queue, located))
    return {"name": queue.name, "clusters": sorted(queue.layout.parts), "kept_on": kept}


def _rivals(queue: QueueRecord, located: list[FoundQueue]) -> list[FoundQueue]:
    """Return the queues of this name that are not in the record, except the leftovers of a move between clusters."""
    strays = (each for each in located if _is_stray(queue, each.member, each.queue.id))
    # Those are a move's unfinished target, and a source that has handed the queue over.
    return [each for each in strays if not (each.is_copy or each.has_switched)]


def _is_stray(queue: QueueRecord | None, member: MemberClient, part: int) -> bool:
    if queue is None:
        return True
    if move := queue.layout.move:
        return member.name not in {*queue.layout.involved, move.source}
    return queue.layout.parts.get(member.name) != part


async def _await_fence(registry: Registry, member: MemberClient) -> None:
    """Wait briefly for a returning shard to learn that it was marked as lost. Until then it creates queues."""
    shards, deadline = registry.shards, registry.now() + _FENCE_SECONDS
    with suppress(RaftqError):
        while shards and registry.now() < deadline:
            its = (await member.call_within(ops.FEDERATION(), ATTEMPT_SECONDS)).get("map")
            # `ring_epoch` counts the changes of the shard map.
            if not its or its["home"] != shards.home or its["ring_epoch"] >= shards.ring_epoch:
                return
            await asyncio.sleep(_POLL_SECONDS)


async def _find_strays(
    registry: Registry, clusters: Iterable[str], records: Mapping[str, QueueRecord], is_wanted: Callable[[str], bool]
) -> tuple[dict[str, list[FoundQueue]], list[str]]:
    """Return this federation's queues that are not in their record, and the errors of the search."""
    assert registry.shards is not None
    home, strays, errors = registry.shards.home, dict[str, list[FoundQueue]](), list[str]()

    async def look_at(member: MemberClient, queue: QueueSummary) -> None:
        with suppress(QueueNotFound):
            departure = await member.departure(queue.name, queue.id)  # Its move away, if any.
            found = FoundQueue(member, queue, departure, [], [], is_federated=True)
            if departure.destination:
                if await registry.member_at(departure.destination) is None:
                    return
            elif not found.is_copy:
                cursors = await member.cursors(queue.name)
                # The notes are the parsed marker cursors.
                found.notes.extend(read_notes(home, member, queue.id, cursors))
                if not found.notes:
                    return
            strays.setdefault(queue.name, []).append(found)

    async def search(member: MemberClient) -> None:
        try:
            await member.probe(min(member.allow(ATTEMPT_SECONDS), registry.timeout))
            member.problem = None
            queues = (
                each
                for each in filter(may_be_part, await member.run(member.list_queues()))
                if is_wanted(each.name) and _is_stray(records.get(each.name), member, each.id)
            )
            await at_most(_AT_ONCE, (look_at(member, each) for each in queues))
        except RaftqError as error:
            errors.append(f"cluster {member.name!r}: {printable(error)}")

    await together(search(registry.member(each)) for each in clusters)
    return strays, sorted(errors)


async def _register(registry: Registry, name: str, located: list[FoundQueue], result: Adoption) -> None:
    """Adopt the queues of one name, or report a conflict.

    The record is read again, because another client may be creating, moving or deleting the queue.
    """
    try:
        queue = await registry.fetch(name)
    except QueueNotFound:
        if await _write_record(registry, name, 0, located):
            result["adopted"].append(name)
        return
    if not (rivals := _rivals(queue, located)):
        return
    gone = [] if queue.layout.move else await _gone_parts(registry, queue)
    if len(gone) == len(queue.layout.parts):
        is_adopted = await _write_record(registry, name, queue.revision, located)
    elif gone:
        is_adopted = await _follow_moves(registry, queue, gone, rivals)
    else:
        is_adopted = await _rejoin(registry, queue, rivals)
    if is_adopted:
        result["adopted"].append(name)
    else:
        result["conflicts"].append(_conflict(queue, rivals))


async def _exists(member: MemberClient, name: str, part: int) -> bool:
    found = await member.run(ending.find_queue(member, name))
    return found is not None and found.id == part


async def _gone_parts(registry: Registry, queue: QueueRecord) -> list[str]:
    """The clusters whose part was deleted or moved away without a change of this record."""
    return [
        cluster
        for cluster, part in sorted(queue.layout.parts.items())
        if not await _exists(registry.member(cluster), queue.name, part)
    ]


async def _follow_moves(registry: Registry, queue: QueueRecord, gone: list[str], located: list[FoundQueue]) -> bool:
    """Replace each part that is gone with the queue whose markers claim its slots. False unless all match."""
    layout, slots = queue.layout, queue.layout.slots
    replacements = {
        slots[note.slot]: each
        for each in located
        for note in each.notes
        if note.slot is not None and note.slots == len(slots)
    }
    if sorted(replacements) != gone or any(each not in replacements.values() for each in located):
        return False
    parts = {name: part for name, part in layout.parts.items() if name not in gone}
    await registry.update(
        queue,
        parts=parts | {each.member.name: each.queue.id for each in located},
        slots=tuple(replacements[name].member.name if name in replacements else name for name in slots),
    )
    return True


async def _write_record(registry: Registry, name: str, revision: int, located: list[FoundQueue]) -> bool:
    located = [
        await inspect(registry, each.member, each.queue)
        for each in located
        if await _exists(each.member, name, each.queue.id)
    ]
    if (layout := layout_of(located)) is None:
        return False
    queue = QueueRecord(name, await registry.write(name, revision, layout), layout)
    await remove_copies(registry, queue, located)
    await end_move(registry, queue)
    return True


async def _rejoin(registry: Registry, queue: QueueRecord, located: list[FoundQueue]) -> bool:
    """Re-add former parts of a queue that spans clusters. The others have their keys now, so they get no hash slot."""
    layout, notes = queue.layout, [note for each in located for note in each.notes]
    if layout.move or are_complete(notes) or not all(each.notes for each in located):
        return False
    if {(note.slots, note.prefer) for note in notes} != {(len(layout.slots), layout.prefer)}:
        return False
    first = registry.member(layout.slots[0])
    model = await first.run(first.describe_queue(queue.name))
    if any(each.queue.config != model.config for each in located):
        return False
    specs = await specs_of(first, queue.name, registry.timeout)
    for each in located:
        present = (await each.member.describe_queue(queue.name)).subscriptions
        for name in sorted(specs.keys() - present.keys()):
            await subscribe_like(each.member, queue.name, specs[name])
    await registry.update(queue, parts=layout.parts | {e.member.name: e.queue.id for e in located})
    return True
