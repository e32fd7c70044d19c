"""Rebuilds the registry records of a lost shard (a cluster that stored a share of a federation's registry) from
the queues found on the members. `remove_shard(force=True)` runs it.

A queue whose name the shard owned becomes a part of the federated queue if it has a marker cursor
(`clusters/slot_markers.py`), or a move has marked it. The operator decides about the others, unless the
markers found under their name already account for all hash slots of the key space.

An exact move (`moves/exact.py`) whose source has switched is finished, and any other is cancelled. If its source
is lost, a complete copy takes its place.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final, Literal, NamedTuple, TypedDict

import msgspec

from raftq.base.placement.federation import Layout, Move, QueueRecord
from raftq.base.placement.shards import ShardMap, is_rebuilt, pages
from raftq.base.reserved_names import MOVE_LABEL, UPSTREAM_CURSOR_PREFIX
from raftq.base.security.permissions import SYSTEM_QUEUES
from raftq.base.task_groups import at_most, together
from raftq.base.text.commands import raftq_command
from raftq.base.text.plurals import abridged
from raftq.base.wire import operations as ops
from raftq.client.results import QueueSummary
from raftq.errors import AccessDenied, ConnectionFailed, InvalidArgument, QueueNotFound, RaftqError
from raftq.federation.clusters.registry import Registry
from raftq.federation.clusters.slot_markers import SlotMarker, are_complete, noted_layout, read_notes
from raftq.federation.member import DepartureStatus, MemberClient
from raftq.federation.moves import ending, legacy, orphans

_AT_ONCE: Final = 32
_NAMES_SHOWN: Final = 20

Unnoted = Literal["refuse", "adopt", "skip"]
"""What to do with a queue that has no marker ("note"), and no other sign of being federated."""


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
        elif await orphans.open_if_complete(member, await member.current_queue(name)):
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
        await ending.end_move(member, departure.move, switch=False)
        departure = await member.departure(queue.name, queue.id)
    arrival = await orphans.arrival_of(member, queue.id, registry.clusters)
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
        await together(ending.remove_copy(rebuilt, each.member) for each in copies)


async def end_move(registry: Registry, queue: QueueRecord) -> None:
    """Finish the move in a rebuilt record, and undo what any other has done to its parts."""
    queue = await ending.finish_decided(registry, queue)
    for member in map(registry.member, queue.layout.parts):
        with suppress(QueueNotFound):
            await orphans.reopen_source(registry, queue, member)
            await legacy.adopt_copy(member, queue.name)


async def end_moves(registry: Registry, shards: ShardMap) -> None:
    """Run `end_move` for the records as a rebuild has left them.

    They are read from the registry, so that a repeated command completes one that failed after storing them.
    """
    lost = _lost_names(registry, shards)
    rebuilt = filter(is_rebuilt, await registry.list_queues())
    await at_most(_AT_ONCE, (end_move(registry, each) for each in rebuilt if lost.isdisjoint(each.layout.involved)))
