"""Restores the records that a federation's registry lacks, from the queues found on the members.

A part's marker cursors (`clusters/cursor_markers.py`) prove that it belongs to this federation, and name its hash
slots.

`remove_shard(force=True)` *rebuilds* the records of a lost shard, a cluster that stored a share of the registry.
A queue whose name the shard owned becomes a part of the federated queue if it has a marker cursor, or a move has marked
it. The operator decides about the others, unless the markers found under their name already account for all hash slots
of the key space. An exact move (`moves/exact_move.py`) whose source has switched is finished, and any other is
cancelled. If its source is lost, a complete copy takes its place.

`add_cluster` and `add_shard` *adopt* queues that were federated but are missing from the registry: they register them
again, and `status` lists the conflicts. Such queues are on a cluster that was removed by force, or a shard created or
moved them after it was marked as lost. Adoption deletes no queue, and no record loses a part that still exists.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Final, Literal, NamedTuple, TypedDict

import msgspec

from raftq.base.placement.federation_layout import Layout, Move, QueueRecord, ShardMap, is_rebuilt, pages
from raftq.base.redaction import printable
from raftq.base.reserved_names import MOVE_LABEL, UPSTREAM_CURSOR_PREFIX
from raftq.base.security.permissions import SYSTEM_QUEUES
from raftq.base.task_groups import at_most, together
from raftq.base.text.quantities import abridged
from raftq.base.text.shell_commands import raftq_command
from raftq.base.wire import operations as ops
from raftq.client.results import QueueSummary
from raftq.errors import AccessDenied, ConnectionFailed, InvalidArgument, QueueNotFound, RaftqError
from raftq.federation.clusters.cluster_health import ConflictRow
from raftq.federation.clusters.cursor_markers import SlotMarker, are_complete, noted_layout, read_notes
from raftq.federation.clusters.registry_cache import ATTEMPT_SECONDS, Registry
from raftq.federation.member_client import DepartureStatus, MemberClient, log
from raftq.federation.moves import legacy, lost_parts, move_ending
from raftq.federation.part_subscriptions import specs_of, subscribe_like

_AT_ONCE: Final = 32
_NAMES_SHOWN: Final = 20

Unnoted = Literal["refuse", "adopt", "skip"]
"""What to do with a queue that has no marker ("note"), and no other sign of being federated."""

_FENCE_SECONDS: Final = 5.0
_POLL_SECONDS: Final = 0.2


class RebuiltQueue(TypedDict):
    """The `clusters` of a rebuilt record's parts, and those whose queue of that name was `skipped`."""

    name: str
    clusters: list[str]
    skipped: list[str]


class FoundQueue(NamedTuple):
    """A queue that was found on one member, with the evidence of whether it is federated."""

    member: MemberClient
    queue: QueueSummary
    departure: DepartureStatus
    """Whether it is moving or has moved to another cluster."""
    cursors: list[str]
    notes: list[SlotMarker]
    is_federated: bool
    """It has a marker, or is the source or the copy of a move."""
    arriving_from: str | None = None
    """The source of the exact move that fills it."""

    @property
    def is_copy(self) -> bool:
        """Whether it is the copy of an exact move that has not opened it."""
        return self.arriving_from is not None or f"label:{MOVE_LABEL}" in self.queue.config

    @property
    def is_mirror(self) -> bool:
        return any(each.startswith(UPSTREAM_CURSOR_PREFIX) for each in self.cursors)

    @property
    def has_switched(self) -> bool:
        destination = self.departure.destination
        return bool(self.departure.has_left and destination and destination.queue)


async def rebuild(
    registry: Registry, shards: ShardMap, unnoted: Unnoted, report: Callable[[int], None]
) -> list[RebuiltQueue]:
    """Rebuild the lost shards' records and store them in their new shards.

    `report` gets the number of records so far.
    """
    # A handover is a pair of shards: the previous owner of some names, and the new one.
    pairs = [pair for pair in shards.handovers() if pair[0] in shards.lost]
    found: dict[tuple[str, str], list[QueueRecord]] = {pair: [] for pair in pairs if pair[1] not in shards.lost}
    if not found:
        return []

    def pair_of(name: str) -> tuple[str, str]:
        return shards.previous_owner(name), shards.owner(name)

    by_name = await _find_queues(registry, shards, lambda name: pair_of(name) in found)
    located, rows = _choose(by_name, unnoted), list[RebuiltQueue]()
    for at, name in enumerate(sorted(located)):
        skipped = _clusters(by_name[name]) - _clusters(located[name])
        located[name] = await _settle_orphans(located[name], _lost_names(registry, shards))
        if layout := layout_of(located[name]):
            found[pair_of(name)].append(QueueRecord(name, shards.rebuilt_revision + at, layout))
        parts = sorted(layout.parts if layout else ())
        rows.append({"name": name, "clusters": parts, "skipped": sorted(skipped)})
    count = 0
    for (lost, receiver), records in found.items():
        for page in pages(records):
            creators = {row.name: user for row in page if (user := _creator(located[row.name]))}
            encoded = msgspec.json.encode([page, creators])
            await _restore(registry, shards, lost, receiver, encoded, is_last=False)
            report(count := count + len(page))
        await _restore(registry, shards, lost, receiver, b"[[],{}]", is_last=True)
    for record in (record for records in found.values() for record in records):
        await remove_copies(registry, record, located[record.name])
    if changed := {name for name, some in located.items() if not _is_noted(some)}:
        # For the next rebuild. Read them again: the lost shard may have transferred the real records.
        with suppress(RaftqError):
            queues = [each for each in await registry.list_queues() if each.name in changed]
            await at_most(_AT_ONCE, (registry.note(each.name, each.layout) for each in queues))
    return rows


async def _settle_orphans(located: list[FoundQueue], lost: set[str]) -> list[FoundQueue]:
    """Open or delete each exact copy whose source is on a `lost` cluster, and return the queues that remain."""
    if are_complete(_notes(located)):  # No part is missing, so a copy is left over from a cancelled move.
        return located
    remaining = []
    for each in located:
        member, name = each.member, each.queue.name
        if each.arriving_from not in lost:
            remaining.append(each)
        elif await lost_parts.open_if_complete(member, await member.current_queue(name)):
            remaining.append(each._replace(queue=await member.get_queue(name), arriving_from=None))
    return remaining


def _lost_names(registry: Registry, shards: ShardMap) -> set[str]:
    return {each.name for each in registry.clusters.values() if each.id in shards.lost}


def _clusters(located: list[FoundQueue]) -> set[str]:
    return {each.member.name for each in located}


def _is_noted(located: list[FoundQueue]) -> bool:
    return all(each.notes for each in located) and are_complete(_notes(located))


def _notes(located: list[FoundQueue]) -> list[SlotMarker]:
    return [note for each in located for note in each.notes]


def _choose(by_name: dict[str, list[FoundQueue]], unnoted: Unnoted) -> dict[str, list[FoundQueue]]:
    """The queues that belong to the federation. Raises: InvalidArgument if only the operator can tell."""
    chosen, doubtful = {}, list[str]()
    for name, located in sorted(by_name.items()):
        targets = {(to.cluster, to.queue) for each in located if (to := each.departure.destination)}
        sure = [e for e in located if e.is_federated or (e.member.name, e.queue.id) in targets]
        others = [each for each in located if each.member.name not in _clusters(sure)]
        if sure or not all(each.is_mirror for each in others):
            others = [each for each in others if not each.is_mirror]
        if are_complete(_notes(sure)):
            others = []
        doubtful += sorted(f"{name} on {each.member.name}" for each in others)
        chosen[name] = sure + others if unnoted == "adopt" else sure
    if doubtful and unnoted == "refuse":
        names = abridged(doubtful, _NAMES_SHOWN, grouped=True)
        raise InvalidArgument(
            f"nothing shows whether these queues were federated: {names}; "
            "repeat the command with `--unnoted skip` or `--unnoted adopt`"
        )
    return chosen


async def _restore(
    registry: Registry, shards: ShardMap, lost: str, receiver: str, records: bytes, *, is_last: bool
) -> None:
    await registry.call_home(
        ops.RESTORE_RECORDS(ring_epoch=shards.ring_epoch, lost=lost, to=receiver, records=records, is_last=is_last)
    )


def may_be_part(queue: QueueSummary) -> bool:
    return queue.name not in SYSTEM_QUEUES and queue.state not in {"standby", "deleting"}


async def inspect(registry: Registry, member: MemberClient, queue: QueueSummary) -> FoundQueue:
    """Collect the evidence about one queue. An exact move of it that has not switched is cancelled first."""
    assert registry.shards is not None
    departure = await member.departure(queue.name, queue.id)
    if departure.move and not departure.has_left:  # A fenced queue does not list its cursors.
        await move_ending.end_move(member, departure.move, switch=False)
        departure = await member.departure(queue.name, queue.id)
    arrival = await lost_parts.arrival_of(member, queue.id, registry.clusters)
    source = arrival.source if arrival and not arrival.is_open else None
    found = FoundQueue(member, queue, departure, [], [], is_federated=True, arriving_from=source)
    if not (found.is_copy or found.has_switched):
        found.cursors.extend(await member.cursors(queue.name))
        found.notes.extend(read_notes(registry.shards.home, member, queue.id, found.cursors))
        if not (found.notes or departure.destination):
            found = found._replace(is_federated=await legacy.is_unfinished_copy(member, queue.name))
    return found


async def _find_queues(
    registry: Registry, shards: ShardMap, is_wanted: Callable[[str], bool]
) -> dict[str, list[FoundQueue]]:
    """Inspect the wanted queues on all members that are not lost. Each must respond, and show all its queues."""
    located: dict[str, list[FoundQueue]] = {}

    async def add(member: MemberClient, queue: QueueSummary) -> None:
        found = await inspect(registry, member, queue)
        located.setdefault(queue.name, []).append(found)

    async def search(member: MemberClient) -> None:
        try:
            await member.reach()
        except ConnectionFailed as error:
            command = raftq_command("federation shard remove", member.name, options=["--force"])
            raise ConnectionFailed(
                f"{error}; a rebuild needs every member. If it is lost for good too, run `{command}`"
            ) from error
        if not (await member.whoami()).may("admin"):
            raise AccessDenied(f"a rebuild needs the admin permission on cluster {member.name!r}")
        queues = filter(may_be_part, await member.list_queues())
        await at_most(_AT_ONCE, (add(member, each) for each in queues if is_wanted(each.name)))

    clusters = (await registry.list_clusters()).values()
    await together(search(registry.member(c.name)) for c in clusters if c.id not in shards.lost)
    return located


def layout_of(located: list[FoundQueue]) -> Layout | None:
    """Derive a layout from the queues of one name. A source that has switched passes its slots to its target."""
    by_id = {(each.member.name, each.queue.id): each for each in located}
    chosen, switched = [each for each in located if not (each.is_copy or each.has_switched)], None
    for each in located:
        to = each.departure.destination
        if to and each.has_switched and (target := by_id.get((to.cluster, to.queue))):
            chosen = [each, *(other for other in chosen if other is not target)]
            switched = each.member.name, to.cluster, to.queue
    if not chosen:
        return None
    parts = {each.member.name: each.queue.id for each in chosen}
    layout = noted_layout(parts, {each.member.name: each.notes for each in chosen})
    if switched is None:
        return layout
    move = Move(switched[0], switched[1], "switching")
    return msgspec.structs.replace(layout.replacing(*switched), move=move)


def _creator(located: Iterable[FoundQueue]) -> str | None:
    return min(filter(None, (each.queue.creator for each in located)), default=None)


async def remove_copies(registry: Registry, rebuilt: QueueRecord, located: list[FoundQueue]) -> None:
    """Delete the unfinished copies that are no part of a rebuilt record.

    Does nothing if the record differs: the lost shard may have transferred the real one, which then stands.
    """
    copies = [each for each in located if each.is_copy and each.member.name not in rebuilt.layout.parts]
    if copies and await registry.fetch(rebuilt.name) == rebuilt:
        await together(move_ending.remove_copy(rebuilt, each.member) for each in copies)


async def end_move(registry: Registry, queue: QueueRecord) -> None:
    """Finish the move in a rebuilt record, and undo what any other has done to its parts."""
    queue = await move_ending.finish_decided(registry, queue)
    for member in map(registry.member, queue.layout.parts):
        with suppress(QueueNotFound):
            await lost_parts.reopen_source(registry, queue, member)
            await legacy.adopt_copy(member, queue.name)


async def end_moves(registry: Registry, shards: ShardMap) -> None:
    """Run `end_move` for the records as a rebuild has left them.

    They are read from the registry, so that a repeated command completes one that failed after storing them.
    """
    lost = _lost_names(registry, shards)
    rebuilt = filter(is_rebuilt, await registry.list_queues())
    await at_most(_AT_ONCE, (end_move(registry, each) for each in rebuilt if lost.isdisjoint(each.layout.involved)))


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
    found = await member.run(move_ending.find_queue(member, name))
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
