"""Makes a partition's `erased_before` cover the other groups that it has moved from or to.

`describe_queue` reports that time: messages that were due for erasure before it have left every disk. But
the group that a partition has left keeps its batches, and the target of an unfinished or cancelled move has
copies of them. A report from the partition's own group alone could be false.

The metadata keeps only a partition's last moves. Where it may have dropped one, all groups are asked: each has a
record of the partitions that have left it, for as long as their queue exists.
"""

from collections.abc import Mapping, Sequence
from itertools import product
from typing import NamedTuple

from raftq.base.ids import METADATA_GROUP, GroupId, PartitionNumber, QueueId
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import WireError
from raftq.broker.metadata import MetadataMachine
from raftq.broker.metadata.history import partitions_lacking_moves
from raftq.broker.metadata.records import OUTSIDE
from raftq.broker.server.routing.server_call import ServerCall


class _GroupReport(NamedTuple):
    status: ops.ErasureStatus
    away: Sequence[PartitionNumber] | None = None
    """The queue's partitions of which the group may have copies; None if it has not said so."""


async def add_groups_of_moves(call: ServerCall, queue: QueueId, rows: Mapping[int, ops.PartitionStatus]) -> None:
    """Lower `erased_before` in each row that has erasure. A group that fails to respond makes it unknown."""
    erasing = {PartitionNumber(number): row for number, row in rows.items() if "erasure" in row}
    if not erasing:
        return
    recorded = _groups_of_moves(call.metadata, queue)
    possible = recorded | _groups_of_forgotten_moves(call.metadata, queue)
    pairs = sorted((number, group) for number, group in possible if number in erasing)
    pairs = [(number, group) for number, group in pairs if group != erasing[number]["group"]]
    reports = await _reports(call, queue, sorted({group for _, group in pairs}))
    for number, group in pairs:
        status, away = reports[group]
        if (number, group) in recorded or away is None or number in away:
            _lower(erasing[number]["erasure"], status, group)


def _groups_of_moves(metadata: MetadataMachine, queue: QueueId) -> set[tuple[PartitionNumber, GroupId]]:
    """The source and the target of each past or running move, as far as those groups still exist."""
    history = metadata.queue_history.get(queue)
    past = history.moves if history else ()
    running = [part for move in metadata.partition_moves() for part in move.parts if part.queue == queue]
    involved = {(move.partition, group) for move in past for group in (move.source, move.target)}
    involved |= {(part.partition, group) for part in running for group in (part.source, part.target)}
    return {
        (partition, group) for partition, group in involved if group != OUTSIDE and metadata.group(group) is not None
    }


def _groups_of_forgotten_moves(metadata: MetadataMachine, queue: QueueId) -> set[tuple[PartitionNumber, GroupId]]:
    """Every group, for each partition of which the metadata may not have all moves."""
    history = metadata.queue_history.get(queue)
    if history is None:
        return set()
    groups = [each.group for each in metadata.groups() if each.group != METADATA_GROUP]
    return set(product(partitions_lacking_moves(history), groups))


async def _reports(call: ServerCall, queue: QueueId, groups: Sequence[GroupId]) -> dict[GroupId, _GroupReport]:
    reports = dict.fromkeys(groups, _GroupReport(_unknown("it has no leader")))
    reachable = [group for group in groups if call.cluster.can_reach([group])]
    requests = [ops.GROUP_DESCRIBE(group=group, queue=queue, partitions=[]) for group in reachable]
    for group, reply in zip(reachable, await call.cluster.each(requests), strict=True):
        if isinstance(reply, WireError):
            reports[group] = _GroupReport(_unknown("it does not answer"))
        else:
            status = reply.get("erasure", _unknown("none of its nodes has --erase-within"))
            reports[group] = _GroupReport(status, away=reply.get("away"))
    return reports


def _unknown(reason: str) -> ops.ErasureStatus:
    return {"within_us": 0, "erased_before": None, "blocker": reason}


def _lower(own: ops.ErasureStatus, other: ops.ErasureStatus, group: GroupId) -> None:
    if own["erased_before"] is None or other["erased_before"] is None:
        own["erased_before"] = None
    else:
        own["erased_before"] = min(own["erased_before"], other["erased_before"])
    if other["blocker"] and not own["blocker"]:
        own["blocker"] = f"a move has involved group {group}; {other['blocker']}"
