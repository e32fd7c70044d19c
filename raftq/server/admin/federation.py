"""Operations for federations: the home cluster's registry, and what moves and mirrors need."""

from collections.abc import Callable, Mapping
from typing import Final, cast

import msgspec

from raftq.errors import Busy, InvalidArgument
from raftq.ids import Partition, QueueId
from raftq.metadata import commands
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


@serves(ops.FEDERATION)
async def _registry(call: ServerCall, fields: ops.GetRegistry) -> ops.Registry:
    """The accepting node knows the caller, so it filters the leader's response."""
    [page] = await call.cluster.gather([ops.FEDERATION_PAGE(**fields)])
    return page | {"queues": [q for q in page["queues"] if call.request.principal.sees(q[0])]}


@serves(ops.FEDERATION_PAGE)
async def _page(call: ServerCall, fields: ops.GetRegistry) -> ops.Registry:
    clusters, queues = call.metadata.federation
    name, after = fields.get("name"), fields.get("after")
    rows, names, following, parts = [], sorted(clusters), None, 0
    if name is not None:
        rows = [queues[name]] if name in queues else []
        names = rows[0].layout.involved if rows else []
    elif after is not None:
        newer = (queue for queue in queues.values() if queue.revision > after)
        for queue in sorted(newer, key=lambda queue: queue.revision):
            rows.append(queue)
            parts += len(queue.layout.parts) + len(queue.layout.slots)
            if parts >= _PAGE_PARTS:
                following = queue.revision
                break
    return {
        "clusters": msgspec.to_builtins([clusters[each] for each in names]),
        "queues": msgspec.to_builtins(rows),
        "next": following,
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
