"""Adds partitions to a queue. The metadata leader drives this, and any successor resumes it.

1. `GrowQueue` places the new partitions, hidden from clients, and raises the count in the configuration.
2. Once an existing partition has that configuration, it refuses queue-wide operations that were
   planned with the old count (`GroupOperations`), so no subscription can miss a new partition.
3. Each new partition is created with the subscriptions of the existing ones, in one command, and
   then gets their holds.
4. `PartitionsAdded` makes them visible.
"""

from collections.abc import Callable
from typing import Any

from msgspec import UnsetType

from raftq import levels
from raftq.errors import Busy, RaftqError
from raftq.ids import METADATA_GROUP, Partition, QueueId
from raftq.machine import Buffer
from raftq.metadata import Queue, encode
from raftq.metadata.commands import Avoid, GrowQueue, PartitionsAdded
from raftq.observability.logs import logger
from raftq.queue.commands.core import encode_add_partition
from raftq.queue.commands.holds import SetHold, encode_set_hold
from raftq.queue.config import QueueConfig
from raftq.queue.machine import QueueMachine
from raftq.server.admin.fan_out import FanOut, by_group
from raftq.server.context import NodeContext
from raftq.server.routing.answering import answer_map
from raftq.server.routing.operations import Operations
from raftq.server.routing.request import Request
from raftq.server.routing.router import Router
from raftq.server.stats.hosted import check_available, hosted
from raftq.wire import cbor
from raftq.wire import operations as ops
from raftq.wire.frames import FrameKind

_log = logger("raftq.server")


class QueueGrowth:
    """Plans a queue's growth and carries it out."""

    def __init__(
        self,
        context: NodeContext,
        router: Router,
        operations: Operations,
        old_clients: Callable[[], int],
    ) -> None:
        self._context = context
        self._router = router
        self._fan_out = FanOut(router)
        self._old_clients = old_clients
        self._running: set[QueueId] = set()
        operations.register(ops.GROUP_SUBSCRIPTIONS, self._group_subscriptions)
        operations.register(ops.OLD_CONSUMERS, self._old_consumers)
        context.events.tick.listen(lambda _: self.resume())

    def plan(
        self,
        request: Request,
        queue: Queue,
        config: dict[str, Any],
        propose: Callable[[GrowQueue], None],
        avoid: Avoid | UnsetType,
    ) -> None:
        """Count, on every node, the old clients that would not notice a new group; then propose.

        Every old client counts, because it may have cached the queue over an earlier connection.
        """
        host = self._context.host
        peers = list(host.links.up()) if levels.GROWTH.at(host.identity.level) else []
        counts: list[int] = []

        def counted(count: int) -> None:
            counts.append(count)
            if len(counts) <= len(peers):
                return
            if any(counts):
                _log.warning("old clients keep a growing queue in its groups", queue=queue.name)
            propose(GrowQueue(queue.name, config, queue.version, any(counts), avoid))

        def received(kind: int, body: Buffer | RaftqError) -> None:
            if kind == FrameKind.CONTROLLED and not isinstance(body, RaftqError):
                counted(ops.OLD_CONSUMERS.decode_reply(body)["count"])
            elif not request.is_answered:
                request.fail(Busy("a node did not respond; retry", retry_after=0.1))

        counted(self._old_clients())
        body = cbor.encode(ops.OLD_CONSUMERS(queue=queue.queue))
        for peer in peers:
            host.links.link(peer).request(FrameKind.CONTROL, 1, body, received)

    def _old_consumers(self, request: Request[ops.Count], _fields: ops.OfQueueId) -> None:
        request.answer_map({"count": self._old_clients()})

    def resume(self) -> None:
        """Run steps 3 and 4 where they are due. Called periodically, which retries failures."""
        metadata = self._context.metadata.machine
        if metadata is None or self._router.leading(METADATA_GROUP) is None:
            return
        for queue in metadata.growing_queues():
            if queue.queue not in self._running and min(queue.reported) == queue.version:
                self._running.add(queue.queue)
                self._add_partitions(queue)

    def _add_partitions(self, queue: Queue) -> None:
        config = QueueConfig.from_map(queue.config)
        added = encode(PartitionsAdded(queue.queue, queue.version))
        # If an earlier step fails, it fails this request, which is then never submitted.
        report = Request(
            FrameKind.CONTROL,
            memoryview(cbor.encode(ops.PROPOSE_METADATA(command=added))),
            lambda _kind, _body: self._running.discard(queue.queue),
        )

        def create(replies: list[ops.Subscribed]) -> None:
            subscriptions = dict(pair for reply in replies for pair in reply["subscriptions"])
            parts = [
                ops.GROUP_PROPOSE(
                    group=group,
                    header=encode_add_partition(
                        queue.queue, Partition(number), queue.version, config, subscriptions
                    ),
                )
                for number, group in enumerate(queue.adding, len(queue.groups))
            ]
            self._fan_out.gather(report, parts, lambda _: hold(replies))

        def hold(replies: list[ops.Subscribed]) -> None:
            # A node of release 0.2.0 reports no holds.
            targets = dict(pair for reply in replies for pair in reply.get("holds", ()))
            parts = [
                ops.GROUP_PROPOSE(
                    group=group,
                    header=encode_set_hold(
                        SetHold(queue.queue, Partition(number), name, 0, target)
                    ),
                )
                for number, group in enumerate(queue.adding, len(queue.groups))
                for name, target in targets.items()
            ]
            self._fan_out.gather(report, parts, lambda _: self._router.submit_internal(report))

        parts = [ops.GROUP_SUBSCRIPTIONS(**part) for part in by_group(queue)]
        self._fan_out.gather(report, parts, create)

    def _group_subscriptions(self, request: Request[ops.Subscribed], fields: ops.InGroup) -> None:
        group = self._router.lead_or_forward(request, fields["group"])
        if group is None:
            return

        def read(_: object) -> ops.Subscribed:
            assert isinstance(group.machine, QueueMachine)
            where = (group.machine, fields["queue"], fields["partitions"])
            if fields["queue"] not in self._context.metadata.standbys:
                check_available(*where)
            expiry = {
                name: subscription.expires_us
                for partition in (*hosted(*where), *group.machine.partitions_of(fields["queue"]))
                for name, subscription in partition.subscriptions.items()
            }
            holds = {
                name: target
                for partition in group.machine.partitions_of(fields["queue"])
                for name, (_, target) in partition.holds.items()
            }
            reply: ops.Subscribed = {"subscriptions": list(expiry.items())}
            return reply | {"holds": list(holds.items())} if holds else reply

        group.read(answer_map(request, read))
