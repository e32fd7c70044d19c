"""Plans the partition moves of a rebalance from the metadata and fresh measurements.

It prepares the input of the pure `PartitionPlanner`, and runs that in steps so that the node does not stall.
A `PartitionBundle` is a set of partitions that must move together. `spreading.py` starts the moves.
"""

import asyncio
from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple

from raftq.base.ids import GroupId
from raftq.base.limits import DISK_PRESSED_BYTES
from raftq.base.placement.partitions import BundleMove, Part, PartitionBundle, PartitionPlanner
from raftq.broker.metadata import MetadataMachine
from raftq.broker.server.controller.bundles import PartitionTies
from raftq.broker.server.stats.partition_loads import MeasuredLoads

MOVES_MAX: Final = 2_000
"""The most moves in one plan. A rebalance that needs more plans again when these are done."""
_NOTES_MAX: Final = 20
_STEPS_AT_ONCE: Final = 20
_UNLIMITED: Final = 1 << 62


class PartitionPlan(NamedTuple):
    """The planned moves, `notes` that explain them, and `problems` that leave the groups uneven."""

    moves: list[BundleMove]
    notes: list[str]
    problems: list[str]
    is_complete: bool


async def plan_moves(
    metadata: MetadataMachine,
    loads: MeasuredLoads,
    groups: Mapping[GroupId, Sequence[str]],
    *,
    force: bool,
    pinned: Collection[Part] = (),
) -> PartitionPlan:
    """Plan the moves among `groups`, which are given with their nodes. Running moves count as done."""
    ties = PartitionTies(metadata, of_transactions=not force)
    arriving = {
        (part.queue, part.partition): part.target
        for row in metadata.partition_moves()
        if row.phase == "copying"
        for part in row.parts
    }
    leaving = {each.queue for each in metadata.queues() if each.state in {"sealing", "deleting"}}
    leaving |= {row.queue for row in metadata.standbys.values() if not row.move}
    bundles: list[PartitionBundle] = []
    for group, parts in ties.bundles():
        size, traffic = (sum(each[part] for part in parts) for each in loads[:2])
        is_pinned = any(p in pinned or p in arriving or p[0] in leaving for p in parts)
        bundles.append(PartitionBundle(parts, arriving.get(parts[0], group), size, traffic, is_pinned))
        if not len(bundles) % (20 * _STEPS_AT_ONCE):
            await asyncio.sleep(0)
    # A node that is down catches up later, or is replaced.
    nodes = {group: [n for n in names if n in loads.free_bytes] for group, names in groups.items()}
    room = {name: free - DISK_PRESSED_BYTES for name, free in loads.free_bytes.items()}
    moves, is_complete = await _run(PartitionPlanner(bundles, nodes, room))
    problems = []
    if min(room.values()) <= sum(each.stored_bytes for each in bundles) * len(groups):
        wanted, _ = await _run(PartitionPlanner(bundles, nodes, dict.fromkeys(room, _UNLIMITED)))
        if wanted != moves and (short := _short_of_space(wanted, nodes, room)):
            problems.append(f"too little disk space on {', '.join(short[:10])} for an even share")
    return PartitionPlan(moves, list(ties.notes())[:_NOTES_MAX], problems, is_complete)


async def _run(planner: PartitionPlanner) -> tuple[list[BundleMove], bool]:
    for step, _ in enumerate(planner.steps()):
        if planner.moved >= MOVES_MAX:
            return planner.moves(), False
        if not step % _STEPS_AT_ONCE:
            await asyncio.sleep(0)
    return planner.moves(), True


def _short_of_space(
    moves: Sequence[BundleMove], nodes: Mapping[GroupId, Sequence[str]], room: Mapping[str, int]
) -> list[str]:
    left: dict[str, int] = {}
    for bundle, target in moves:
        for name in nodes[target]:
            left[name] = left.get(name, room[name]) - max(bundle.stored_bytes, 1)
    return sorted(name for name, free in left.items() if free < 0)
