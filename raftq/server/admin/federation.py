"""Operations for federations: the home cluster's registry, and what moves and mirrors need."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, cast

import msgspec

from raftq.errors import Busy, InvalidArgument
from raftq.host import Group
from raftq.ids import METADATA_GROUP, GroupId, Partition, QueueId
from raftq.metadata import commands
from raftq.queue.commands import encode_subscribe
from raftq.queue.commands.holds import SetHold, encode_set_hold
from raftq.queue.machine import QueueMachine
from raftq.server.admin.fan_out import SESSIONLESS, FanOut
from raftq.server.admin.metadata_proposer import MetadataProposer
from raftq.server.admin.tenants import creator_of
from raftq.server.context import NodeContext
from raftq.server.routing.answering import answer_map
from raftq.server.routing.executors import check_partitions
from raftq.server.routing.operations import Operations
from raftq.server.routing.request import Reply, Request
from raftq.server.routing.router import Router
from raftq.server.stats.hosted import check_available
from raftq.wire import operations as ops

_PAGE_PARTS: Final = 1_000
_Inspect = Callable[[QueueMachine, QueueId, Partition, int], Mapping[str, object] | None]


class FederationOperations:
    """All reads are linearizable."""

    def __init__(
        self,
        context: NodeContext,
        router: Router,
        operations: Operations,
        proposer: MetadataProposer,
    ) -> None:
        self._context = context
        self._router = router
        self._proposer = proposer
        self._fan_out = FanOut(router)
        operations.register(ops.FEDERATION, self._registry)
        operations.register(ops.FEDERATION_PAGE, self._page)
        operations.register(
            ops.PUT_FEDERATION_CLUSTER, partial(self._change, ops.PUT_FEDERATION_CLUSTER)
        )
        operations.register(
            ops.REMOVE_FEDERATION_CLUSTER, partial(self._change, ops.REMOVE_FEDERATION_CLUSTER)
        )
        operations.register(
            ops.PUT_FEDERATION_QUEUE, partial(self._change, ops.PUT_FEDERATION_QUEUE)
        )
        operations.register(ops.UNSETTLED, partial(self._inspect, QueueMachine.unsettled))
        operations.register(ops.UNDELIVERED, partial(self._inspect, QueueMachine.undelivered))
        operations.register(ops.SET_HOLD, self._set_hold)
        operations.register(ops.REMOVE_HOLD, self._remove_hold)
        operations.register(ops.SUBSCRIBE_PARTITION, self._subscribe)

    def _change(
        self,
        operation: ops.AnyOperation,
        request: Request[ops.Revision],
        fields: Mapping[str, object],
    ) -> None:
        """These operations have the names and fields of their metadata commands."""
        if self._router.leading(METADATA_GROUP) is None:
            self._router.forward(request, METADATA_GROUP)
            return
        creator = creator_of(request, self._router.metadata())
        if creator and operation is ops.PUT_FEDERATION_QUEUE:
            fields = {**fields, "creator": creator}
        try:
            command = msgspec.convert(dict(operation(**fields)), commands.Command)
        except msgspec.ValidationError as error:
            raise InvalidArgument(f"{operation.name}: {error}") from error
        done = answer_map(request, lambda revision: {"revision": cast("int | None", revision)})
        self._proposer.propose(request, commands.encode(command), done)

    def _registry(self, request: Request[ops.Registry], fields: ops.GetRegistry) -> None:
        """The accepting node knows the caller, so it filters the leader's response."""

        def visible(replies: list[ops.Registry]) -> ops.Registry:
            [page] = replies
            return page | {"queues": [q for q in page["queues"] if request.principal.sees(q[0])]}

        self._fan_out.respond(request, [ops.FEDERATION_PAGE(**fields)], visible)

    def _page(self, request: Request[ops.Registry], fields: ops.GetRegistry) -> None:
        self._read(request, METADATA_GROUP, lambda _: self._select(fields))

    def _select(self, fields: ops.GetRegistry) -> ops.Registry:
        clusters, queues = self._router.metadata().federation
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

    def _read(
        self, request: Request[Reply], number: GroupId, read: Callable[[Group], Reply]
    ) -> None:
        group = self._router.leading(number)
        if group is None:
            self._router.forward(request, number)
        else:
            group.read(answer_map(request, lambda _: read(group)))

    def _inspect(self, inspect: _Inspect, request: Request, fields: ops.FromOffset) -> None:
        queue, partition = self._context.metadata.queue(fields["name"]), fields["partition"]
        check_partitions(queue, [partition])

        def read(group: Group) -> Mapping[str, object]:
            assert isinstance(group.machine, QueueMachine)
            check_available(group.machine, queue.queue, [partition])
            found = inspect(group.machine, queue.queue, Partition(partition), fields["start"])
            if found is None:
                raise Busy(f"queue {queue.name!r} is being created or deleted")
            return found

        self._read(request, queue.groups[partition], read)

    def _set_hold(self, request: Request[ops.Empty], fields: ops.SetHold) -> None:
        queue = self._context.metadata.queue(fields["name"])
        offsets = {row[0]: row[1] for row in fields["offsets"]}
        check_partitions(queue, offsets)

        def header(queue: QueueId, partition: Partition) -> bytes:
            offset = offsets.get(partition, 0)
            return encode_set_hold(
                SetHold(queue, partition, fields["hold"], offset, fields["target"])
            )

        self._fan_out.each_partition(request, queue, header, lambda _: {})

    def _remove_hold(self, request: Request[ops.Empty], fields: ops.OfHold) -> None:
        def header(queue: QueueId, partition: Partition) -> bytes:
            return encode_set_hold(SetHold(queue, partition, fields["hold"], None, ""))

        queue = self._context.metadata.queue(fields["name"])
        self._fan_out.each_partition(request, queue, header, lambda _: {})

    def _subscribe(self, request: Request[ops.Empty], fields: ops.SubscribePartition) -> None:
        queue, partition = self._context.metadata.queue(fields["name"]), fields["partition"]
        check_partitions(queue, [partition])
        header = encode_subscribe(
            *SESSIONLESS,
            queue=queue.queue,
            partition=Partition(partition),
            subscription=fields["subscription"],
            start="latest" if (start := fields.get("start")) is None else start,
            expires_us=fields["expires_after"],
        )
        part = ops.GROUP_PROPOSE(group=queue.groups[partition], header=header)
        self._fan_out.respond(request, [part], lambda _: {})
