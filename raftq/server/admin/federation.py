"""Operations for federations: the home cluster's registry, and what moves and mirrors need."""

from collections.abc import Callable
from typing import Final

import msgspec

from raftq.errors import Busy, InvalidArgument
from raftq.host import Group
from raftq.ids import METADATA_GROUP, GroupId, Partition, QueueId
from raftq.metadata import commands
from raftq.queue.commands import encode_subscribe
from raftq.queue.commands.holds import SetHold, encode_set_hold
from raftq.queue.machine import QueueMachine
from raftq.server.admin.fan_out import BY, FanOut, Map, check_partitions
from raftq.server.admin.metadata_proposer import MetadataProposer
from raftq.server.admin.tenants import creator_of
from raftq.server.context import NodeContext
from raftq.server.routing.answering import answer_map
from raftq.server.routing.operations import Operations, Permission
from raftq.server.routing.request import Request
from raftq.server.routing.router import Router

_PAGE_PARTS: Final = 1_000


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
        operations.register("federation", self._registry, Permission.AUTHENTICATED)
        operations.register("federation_page", self._page, Permission.NODE)
        operations.register("put_federation_cluster", self._change, Permission.ADMIN)
        operations.register("remove_federation_cluster", self._change, Permission.ADMIN)
        operations.register("put_federation_queue", self._change, Permission.MANAGE)
        operations.register("unsettled", self._inspect, Permission.RECEIVE)
        operations.register("undelivered", self._inspect, Permission.RECEIVE)
        operations.register("set_hold", self._hold, Permission.MANAGE)
        operations.register("remove_hold", self._hold, Permission.MANAGE)
        operations.register("subscribe_partition", self._subscribe, Permission.RECEIVE)

    def _change(self, request: Request, fields: Map) -> None:
        if self._router.leading(METADATA_GROUP) is None:
            self._router.forward(request, METADATA_GROUP)
            return
        creator = creator_of(request, self._router.metadata())
        if creator and fields["do"] == "put_federation_queue":
            fields = fields | {"creator": creator}
        try:
            command = msgspec.convert(fields, commands.Command)
        except msgspec.ValidationError as error:
            raise InvalidArgument(f"{fields['do']}: {error}") from error
        done = answer_map(request, lambda revision: {"revision": revision})
        self._proposer.propose(request, commands.encode(command), done)

    def _registry(self, request: Request, fields: Map) -> None:
        """The accepting node knows the caller, so it filters the leader's response."""

        def visible(replies: list[Map]) -> Map:
            [page] = replies
            return page | {"queues": [q for q in page["queues"] if request.principal.sees(q[0])]}

        self._fan_out.ask(request, [fields | {"do": "federation_page"}], visible)

    def _page(self, request: Request, fields: Map) -> None:
        self._read(request, METADATA_GROUP, lambda _: self._select(fields))

    def _select(self, fields: Map) -> Map:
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

    def _read(self, request: Request, number: GroupId, read: Callable[[Group], Map]) -> None:
        group = self._router.leading(number)
        if group is None:
            self._router.forward(request, number)
        else:
            group.read(answer_map(request, lambda _: read(group)))

    def _inspect(self, request: Request, fields: Map) -> None:
        queue, partition = self._context.metadata.queue(fields["name"]), fields["partition"]
        check_partitions(queue, [partition])

        def read(group: Group) -> Map:
            assert isinstance(group.machine, QueueMachine)
            machine = group.machine
            inspect = machine.unsettled if fields["do"] == "unsettled" else machine.undelivered
            found = inspect(queue.queue, partition, fields["start"])
            if found is None:
                raise Busy(f"queue {queue.name!r} is being created or deleted")
            return found

        self._read(request, queue.groups[partition], read)

    def _hold(self, request: Request, fields: Map) -> None:
        queue, offsets = (
            self._context.metadata.queue(fields["name"]),
            dict(fields.get("offsets", ())),
        )
        check_partitions(queue, offsets)

        def header(queue: QueueId, partition: Partition) -> bytes:
            offset = offsets.get(partition, 0) if fields["do"] == "set_hold" else None
            target = fields.get("target", "")
            return encode_set_hold(SetHold(queue, partition, fields["hold"], offset, target))

        self._fan_out.each_partition(request, queue, header, lambda _: {})

    def _subscribe(self, request: Request, fields: Map) -> None:
        queue, partition = self._context.metadata.queue(fields["name"]), fields["partition"]
        check_partitions(queue, [partition])
        header = encode_subscribe(
            *BY,
            queue=queue.queue,
            partition=partition,
            subscription=fields["subscription"],
            start="latest" if fields.get("start") is None else fields["start"],
            expires_us=fields["expires_after"],
        )
        part = {"do": "group_propose", "group": queue.groups[partition], "header": header}
        self._fan_out.ask(request, [part], lambda _: {})
