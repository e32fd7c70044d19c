"""Rebuilds the records of a lost shard from the queues that the members hold.

Every queue whose name the shard owned becomes a part, except standbys, unfinished copies, and mirrors of a
queue with the same name. An exact move whose source has switched is finished, and any other is cancelled.
"""

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

import msgspec

from raftq.client.results import QueueSummary
from raftq.errors import AccessDenied, ConnectionFailed
from raftq.federation.clusters.layout_notes import read_notes
from raftq.federation.clusters.registry import Registry
from raftq.federation.member import DepartureStatus, MemberClient
from raftq.federation.mirrors.lineage import CURSOR_PREFIX
from raftq.federation.moves import compat, ending
from raftq.federation.moves.republishing import adopt_copy
from raftq.placement.federation import MOVE_LABEL, Layout, Move, QueueRecord
from raftq.placement.shards import ShardMap, pages
from raftq.security.permissions import SYSTEM_QUEUES
from raftq.tasks import at_most, together
from raftq.wire import operations as ops

_AT_ONCE: Final = 32


class _Held(NamedTuple):
    """A queue on one member."""

    member: MemberClient
    queue: QueueSummary
    departure: DepartureStatus
    cursors: list[str]

    @property
    def is_copy(self) -> bool:
        return f"label:{MOVE_LABEL}" in self.queue.config

    @property
    def is_mirror(self) -> bool:
        return any(each.startswith(CURSOR_PREFIX) for each in self.cursors)

    @property
    def has_switched(self) -> bool:
        destination = self.departure.destination
        return bool(self.departure.has_left and destination and destination.queue)


async def rebuild(registry: Registry, shards: ShardMap, report: Callable[[int], None]) -> None:
    """Finish the handovers from lost shards. `report` gets the number of records so far."""
    pairs = [pair for pair in shards.handovers() if pair[0] in shards.lost]
    found: dict[tuple[str, str], list[QueueRecord]] = {
        pair: [] for pair in pairs if pair[1] not in shards.lost
    }
    if not found:
        return

    def pair_of(name: str) -> tuple[str, str]:
        return shards.previous_owner(name), shards.owner(name)

    held = await _survey(registry, shards, lambda name: pair_of(name) in found)
    for at, name in enumerate(sorted(held)):
        if layout := _layout(held[name]):
            found[pair_of(name)].append(QueueRecord(name, shards.rebuilt_revision + at, layout))
    count = 0
    for (lost, heir), records in found.items():
        for page in pages(records):
            creators = {row.name: user for row in page if (user := _creator(held[row.name]))}
            encoded = msgspec.json.encode([page, creators])
            await _restore(registry, shards, lost, heir, encoded, is_last=False)
            report(count := count + len(page))
        await _restore(registry, shards, lost, heir, b"[[],{}]", is_last=True)
    for record in (record for records in found.values() for record in records):
        if any(each.departure.destination or each.is_copy for each in held[record.name]):
            await _end_move(registry, record, held[record.name])


async def _restore(
    registry: Registry, shards: ShardMap, lost: str, heir: str, records: bytes, *, is_last: bool
) -> None:
    await registry.call_home(
        ops.RESTORE_RECORDS(
            ring_epoch=shards.ring_epoch, lost=lost, to=heir, records=records, is_last=is_last
        )
    )


async def _survey(
    registry: Registry, shards: ShardMap, is_wanted: Callable[[str], bool]
) -> dict[str, list[_Held]]:
    """Needs every member that is not lost, and the right to see all its queues."""
    held: dict[str, list[_Held]] = {}

    async def inspect(member: MemberClient, queue: QueueSummary) -> None:
        departure = await member.departure(queue.name, queue.id)
        if departure.move and not departure.has_left:  # A fenced queue does not list its cursors.
            await ending.end_move(member, departure.move, switch=False)
            departure = await member.departure(queue.name, queue.id)
        found = _Held(member, queue, departure, [])
        if not (found.is_copy or found.has_switched):
            found.cursors.extend(await member.cursors(queue.name))
        held.setdefault(queue.name, []).append(found)

    async def survey(member: MemberClient) -> None:
        try:
            await member.reach()
        except ConnectionFailed as error:
            raise ConnectionFailed(
                f"{error}; a rebuild needs every member. If it is lost for good too, run `raftq "
                f"federation shard remove {member.name} --force`"
            ) from error
        if not (await member.whoami()).may("admin"):
            raise AccessDenied(f"a rebuild needs the admin permission on cluster {member.name!r}")
        queues = (
            queue
            for queue in await member.list_queues()
            if queue.name not in SYSTEM_QUEUES and queue.state not in {"standby", "deleting"}
        )
        await at_most(_AT_ONCE, (inspect(member, each) for each in queues if is_wanted(each.name)))

    clusters = (await registry.list_clusters()).values()
    await together(survey(registry.member(c.name)) for c in clusters if c.id not in shards.lost)
    return held


def _layout(held: list[_Held]) -> Layout | None:
    """A source that has switched stands in for its target, which takes its slots."""
    by_id = {(each.member.name, each.queue.id): each for each in held}
    chosen, switched = [each for each in held if not (each.is_copy or each.has_switched)], None
    for each in held:
        to = each.departure.destination
        if to and each.has_switched and (target := by_id.get((to.cluster, to.queue))):
            chosen = [each, *(other for other in chosen if other is not target)]
            switched = each.member.name, to.cluster, to.queue
    if not (chosen := [each for each in chosen if not each.is_mirror] or chosen):
        return None
    parts = {each.member.name: each.queue.id for each in chosen}
    layout = read_notes(parts, {each.member.name: each.cursors for each in chosen})
    if switched is None:
        return layout
    move = Move(switched[0], switched[1], "switching")
    return msgspec.structs.replace(layout.replacing(*switched), move=move)


def _creator(held: Iterable[_Held]) -> str | None:
    return min(filter(None, (each.queue.creator for each in held)), default=None)


async def _end_move(registry: Registry, rebuilt: QueueRecord, held: list[_Held]) -> None:
    """The lost shard may have handed the true record over, which then stands."""
    queue = await registry.fetch(rebuilt.name)
    if queue != rebuilt:
        return
    queue = await ending.finish_decided(registry, queue)
    for each in held:
        if each.member.name not in queue.layout.parts:
            await ending.remove_copy(queue, each.member)
        else:
            await compat.reopen_source(queue, each.member)
            await adopt_copy(each.member, queue.name)
