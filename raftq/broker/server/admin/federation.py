"""Serves a federation's operations on one of its clusters. A federation is several clusters behind one name.

Clients read pages of the registry, which stores the clusters that have each queue, and may be divided among
several clusters, its shards. Moves and mirrors between clusters inspect a partition's backlog, subscribe to
single partitions, and set holds, which keep messages on disk until a mirror has copied them.
"""

from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final, cast

import msgspec

from raftq.base.ids import METADATA_GROUP, PartitionNumber, QueueId
from raftq.base.placement.federation import QueueRecord
from raftq.base.wire import operations as ops
from raftq.broker.metadata import MetadataMachine
from raftq.broker.metadata.records import ShardRole
from raftq.broker.queue.commands import SESSIONLESS, encode_subscribe
from raftq.broker.queue.commands.holds import SetHold, encode_set_hold
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.executors import check_partitions
from raftq.broker.server.routing.fan_out import each_partition
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.hosted import check_available
from raftq.errors import Busy

_PAGE_PARTS: Final = 1_000


def registry_page(metadata: MetadataMachine, fields: ops.GetRegistry) -> ops.RegistryPage:
    clusters, queues = metadata.federation
    name, since, after = fields.get("name"), fields.get("since"), fields.get("after")
    # `role` is this cluster's copy of the shard map, which only the home cluster changes.
    if (role := metadata.shard_role) and (others := _elsewhere(metadata, role, name)):
        page = _reply(metadata, [], [])
        page["elsewhere"] = others
        return page
    if name is not None:
        rows = [queues[name]] if name in queues else []
        return _reply(metadata, rows[0].layout.involved if rows else [], rows)
    if since is not None:
        return _changes(metadata, since)
    named = cast("ops.GetRegistryPage", fields)
    if (start := named.get("start")) is not None:
        return _by_name(metadata, start, named.get("limit") or 1)
    rows, is_full = fill(() if after is None else metadata.registry_index.queues_after(after))
    following = rows[-1].revision if is_full else None
    if metadata.handovers:  # Records are being transferred between shards.
        rows = [row for row in rows if not metadata.route(row.name).elsewhere]
    return _reply(metadata, clusters, rows, following)


def _by_name(metadata: MetadataMachine, start: str, limit: int) -> ops.RegistryPage:
    (clusters, queues), index = metadata.federation, metadata.registry_index
    rows, _ = fill(queues[name] for name in islice(index.names_from(start), limit))
    page = _reply(metadata, clusters, [r for r in rows if not metadata.route(r.name).elsewhere])
    page["next_name"] = next(islice(index.names_from(start), len(rows), None), None)
    return page


def _elsewhere(metadata: MetadataMachine, role: ShardRole, name: str | None) -> list[str]:
    """The clusters to query instead of this one, in order."""
    is_holder = role.own in role.map.holders and role.own not in role.map.lost
    if not (role.is_home or is_holder or metadata.handovers):
        # A former, future or lost shard gets no updates of the shard map, so refer to the home cluster first.
        return [role.map.home, *(each for each in role.map.participants if each != role.map.home)]
    if name is None or not metadata.route(name).elsewhere:
        return []
    return [each for each in role.map.candidates(name) if each != role.own]


def _changes(metadata: MetadataMachine, since: int) -> ops.RegistryPage:
    clusters, queues = metadata.federation
    changed = metadata.registry_index.changed_since(since) if since <= metadata.version else None
    if changed is not None and not metadata.handovers:
        names = sorted(changed[1])
        rows, is_full = fill(queues[name] for name in names if name in queues)
        if not is_full:
            wanted = changed[0].union(*(row.layout.involved for row in rows))
            page = _reply(metadata, filter(clusters.__contains__, wanted), rows)
            page["gone"] = [name for name in names if name not in queues]
            return page
    return _reply(metadata, [], [])


def fill(queues: Iterable[QueueRecord]) -> tuple[list[QueueRecord], bool]:
    """The first queues that fit on a page, and whether they fill it.

    Records from different shards may have equal revisions, and a page never ends between those.
    """
    rows: list[QueueRecord] = []
    parts = 0
    for queue in queues:
        if parts >= _PAGE_PARTS and queue.revision != rows[-1].revision:
            break
        rows.append(queue)
        parts += len(queue.layout.parts) + len(queue.layout.slots)
    return rows, parts >= _PAGE_PARTS


def _reply(
    metadata: MetadataMachine, clusters: Iterable[str], queues: list[QueueRecord], following: int | None = None
) -> ops.RegistryPage:
    known, group = metadata.federation[0], metadata.group(METADATA_GROUP)
    assert group is not None
    if role := metadata.shard_role:
        ids = {role.map.home, *role.map.shards, *role.map.previous}
        clusters = {*clusters, *(name for name, row in known.items() if row.id in ids)}
    page: ops.RegistryPage = {
        "clusters": msgspec.to_builtins([known[name] for name in sorted(clusters)]),
        "queues": msgspec.to_builtins(queues),
        "next": following,
        "version": metadata.version,
        "history": max(group.nodes),  # The highest replica id of the metadata group.
    }
    if role:
        fields = msgspec.to_builtins(role.map)
        del fields["token"], fields["verifier"]
        page["map"], page["shard"] = fields, role.own
        page["handovers"] = [(row.peer, row.phase) for row in metadata.handovers.values()]
    return page


@serves(ops.UNSETTLED)
async def _unsettled(call: ServerCall, fields: ops.FromOffset) -> ops.Unsettled:
    return cast("ops.Unsettled", _inspect(call, fields, call.machine.unsettled))


@serves(ops.UNDELIVERED)
async def _undelivered(call: ServerCall, fields: ops.FromOffset) -> ops.Undelivered:
    return cast("ops.Undelivered", _inspect(call, fields, call.machine.undelivered))


def _inspect(
    call: ServerCall, fields: ops.FromOffset, read: Callable[[QueueId, PartitionNumber, int], object]
) -> object:
    queue, partition = call.partition
    check_available(call.machine, queue, [partition])
    if (found := read(queue, partition, fields["start"])) is None:
        raise Busy(f"queue {fields['name']!r} is being created or deleted")
    return found


@serves(ops.SET_HOLD)
async def _set_hold(call: ServerCall, fields: ops.SetHold) -> ops.Empty:
    queue, offsets = call.queue(fields["name"]), {row[0]: row[1] for row in fields["offsets"]}
    check_partitions(queue, offsets)

    def header(partition: PartitionNumber) -> bytes:
        offset, target = offsets.get(partition, 0), fields["target"]
        return encode_set_hold(SetHold(queue.queue, partition, fields["hold"], offset, target))

    await call.cluster.gather(each_partition(queue, header), writes=True)
    return {}


@serves(ops.REMOVE_HOLD)
async def _remove_hold(call: ServerCall, fields: ops.OfHold) -> ops.Empty:
    queue = call.queue(fields["name"])

    def header(partition: PartitionNumber) -> bytes:
        return encode_set_hold(SetHold(queue.queue, partition, fields["hold"], None, ""))

    await call.cluster.gather(each_partition(queue, header), writes=True)
    return {}


@serves(ops.SUBSCRIBE_PARTITION)
async def _subscribe(call: ServerCall, fields: ops.SubscribePartition) -> ops.Empty:
    queue, partition = call.queue(fields["name"]), fields["partition"]
    check_partitions(queue, [partition])
    header = encode_subscribe(
        SESSIONLESS,
        queue=queue.queue,
        partition=PartitionNumber(partition),
        subscription=fields["subscription"],
        start="latest" if (start := fields.get("start")) is None else start,
        expires_us=fields["expires_after"],
    )
    await call.cluster.gather([ops.GROUP_PROPOSE(group=queue.groups[partition], header=header)])
    return {}
