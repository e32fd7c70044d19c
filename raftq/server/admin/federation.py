"""Operations for federations: the home cluster's registry, and what moves and mirrors need."""

from collections.abc import Callable, Iterable, Mapping
from typing import Final, cast

import msgspec
from xxhash import xxh3_64_intdigest

from raftq.errors import Busy, InvalidArgument
from raftq.ids import METADATA_GROUP, Partition, QueueId
from raftq.metadata import MetadataMachine, commands
from raftq.placement.federation import QueueRecord
from raftq.queue.commands import SESSIONLESS, encode_subscribe
from raftq.queue.commands.holds import SetHold, encode_set_hold
from raftq.server.admin.tenants import creator_of
from raftq.server.routing.dispatcher import serves
from raftq.server.routing.executors import check_partitions
from raftq.server.routing.fan_out import each_partition
from raftq.server.routing.server_call import ServerCall
from raftq.server.stats.hosted import check_available
from raftq.wire import operations as ops

_PAGE_PARTS: Final = 1_000


@serves(ops.PUT_FEDERATION_CLUSTER)
async def _put_cluster(call: ServerCall, fields: Mapping[str, object]) -> ops.Revision:
    return await _change(call, ops.PUT_FEDERATION_CLUSTER, fields)


@serves(ops.REMOVE_FEDERATION_CLUSTER)
async def _remove_cluster(call: ServerCall, fields: Mapping[str, object]) -> ops.Revision:
    return await _change(call, ops.REMOVE_FEDERATION_CLUSTER, fields)


@serves(ops.PUT_FEDERATION_QUEUE)
async def _put_queue(call: ServerCall, fields: Mapping[str, object]) -> ops.Revision:
    if creator := creator_of(call.request, call.metadata):
        fields = {**fields, "creator": creator}
    return await _change(call, ops.PUT_FEDERATION_QUEUE, fields)


async def _change(
    call: ServerCall, operation: ops.AnyOperation, fields: Mapping[str, object]
) -> ops.Revision:
    """These operations have the names and fields of their metadata commands."""
    try:
        command = msgspec.convert(dict(operation(**fields)), commands.ANY_COMMAND)
    except msgspec.ValidationError as error:
        raise InvalidArgument(f"{operation.name}: {error}") from error
    return {"revision": cast("int | None", await call.change(command))}


def _check_selection(fields: ops.GetRegistry) -> None:
    if fields.get("since") is not None and (fields.get("name"), fields.get("after")) != (
        None,
        None,
    ):
        raise InvalidArgument("federation takes `since` only without `name` and `after`")


@serves(ops.FEDERATION, check=_check_selection)
async def _registry(call: ServerCall, fields: ops.GetRegistry) -> ops.Registry:
    """The accepting node knows the caller, so it filters the leader's response."""
    [page] = await call.cluster.gather([ops.FEDERATION_PAGE(**fields)])
    user = call.request.principal
    reply: ops.Registry = {
        "clusters": page["clusters"],
        "queues": [queue for queue in page["queues"] if user.sees(queue[0])],
        "next": page["next"],
    }
    if "history" in page:
        # A change that was hidden from the user is not repeated once they may see the queue.
        scope = xxh3_64_intdigest(msgspec.json.encode([page["history"], sorted(user.grants)]))
        reply["revision"], reply["scope"] = page["version"], scope >> 1
    if "gone" in page:
        reply["deleted"] = list(filter(user.sees, page["gone"]))
    return reply


@serves(ops.FEDERATION_PAGE)
async def _page(call: ServerCall, fields: ops.GetRegistry) -> ops.RegistryPage:
    metadata = call.metadata
    clusters, queues = metadata.federation
    if (name := fields.get("name")) is not None:
        rows = [queues[name]] if name in queues else []
        return _reply(metadata, rows[0].layout.involved if rows else [], rows)
    if (since := fields.get("since")) is not None:
        return _changes(metadata, since)
    after = fields.get("after")
    rows, is_full = _fill(() if after is None else metadata.registry_index.queues_after(after))
    return _reply(metadata, clusters, rows, rows[-1].revision if is_full else None)


def _changes(metadata: MetadataMachine, since: int) -> ops.RegistryPage:
    clusters, queues = metadata.federation
    changed = metadata.registry_index.changed_since(since) if since <= metadata.version else None
    if changed is not None:
        names = sorted(changed[1])
        rows, is_full = _fill(queues[name] for name in names if name in queues)
        if not is_full:
            wanted = changed[0].union(*(row.layout.involved for row in rows))
            page = _reply(metadata, filter(clusters.__contains__, wanted), rows)
            page["gone"] = [name for name in names if name not in queues]
            return page
    return _reply(metadata, [], [])


def _fill(queues: Iterable[QueueRecord]) -> tuple[list[QueueRecord], bool]:
    """The first queues that fit on a page, and whether they fill it."""
    rows, parts = [], 0
    for queue in queues:
        rows.append(queue)
        parts += len(queue.layout.parts) + len(queue.layout.slots)
        if parts >= _PAGE_PARTS:
            return rows, True
    return rows, False


def _reply(
    metadata: MetadataMachine,
    clusters: Iterable[str],
    queues: list[QueueRecord],
    following: int | None = None,
) -> ops.RegistryPage:
    known, group = metadata.federation[0], metadata.group(METADATA_GROUP)
    assert group is not None
    return {
        "clusters": msgspec.to_builtins([known[name] for name in sorted(clusters)]),
        "queues": msgspec.to_builtins(queues),
        "next": following,
        "version": metadata.version,
        "history": max(group.nodes),
    }


@serves(ops.UNSETTLED)
async def _unsettled(call: ServerCall, fields: ops.FromOffset) -> ops.Unsettled:
    return cast("ops.Unsettled", _inspect(call, fields, call.machine.unsettled))


@serves(ops.UNDELIVERED)
async def _undelivered(call: ServerCall, fields: ops.FromOffset) -> ops.Undelivered:
    return cast("ops.Undelivered", _inspect(call, fields, call.machine.undelivered))


def _inspect(
    call: ServerCall, fields: ops.FromOffset, read: Callable[[QueueId, Partition, int], object]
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

    def header(partition: Partition) -> bytes:
        offset, target = offsets.get(partition, 0), fields["target"]
        return encode_set_hold(SetHold(queue.queue, partition, fields["hold"], offset, target))

    await call.cluster.gather(each_partition(queue, header))
    return {}


@serves(ops.REMOVE_HOLD)
async def _remove_hold(call: ServerCall, fields: ops.OfHold) -> ops.Empty:
    queue = call.queue(fields["name"])

    def header(partition: Partition) -> bytes:
        return encode_set_hold(SetHold(queue.queue, partition, fields["hold"], None, ""))

    await call.cluster.gather(each_partition(queue, header))
    return {}


@serves(ops.SUBSCRIBE_PARTITION)
async def _subscribe(call: ServerCall, fields: ops.SubscribePartition) -> ops.Empty:
    queue, partition = call.queue(fields["name"]), fields["partition"]
    check_partitions(queue, [partition])
    header = encode_subscribe(
        SESSIONLESS,
        queue=queue.queue,
        partition=Partition(partition),
        subscription=fields["subscription"],
        start="latest" if (start := fields.get("start")) is None else start,
        expires_us=fields["expires_after"],
    )
    await call.cluster.gather([ops.GROUP_PROPOSE(group=queue.groups[partition], header=header)])
    return {}
