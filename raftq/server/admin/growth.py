"""Adds partitions to a queue. The metadata leader drives this, and any successor resumes it.

1. `GrowQueue` places the new partitions, hidden from clients, and raises the count in the configuration.
2. Once an existing partition has that configuration, it refuses queue-wide operations that were
   planned with the old count (`GroupOperations`), so no subscription can miss a new partition.
3. Each new partition is created with the subscriptions of the existing ones, in one command, and
   then gets their holds.
4. `PartitionsAdded` makes them visible.
"""

from collections.abc import Callable

from msgspec import UnsetType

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
from raftq.server.admin.fan_out import FanOut, Map
from raftq.server.context import NodeContext
from raftq.server.routing.answering import answer_map
from raftq.server.routing.operations import Operations, Permission
from raftq.server.routing.request import Request
from raftq.server.routing.router import Router
from raftq.wire import cbor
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
        operations.register("group_subscriptions", self._group_subscriptions, Permission.NODE)
        operations.register("old_consumers", self._old_consumers, Permission.NODE)

    def plan(
        self,
        request: Request,
        queue: Queue,
        config: Map,
        propose: Callable[[GrowQueue], None],
        avoid: Avoid | UnsetType,
    ) -> None:
        """Ask every node for clients that would never visit another group, then propose.

        All of them count: a client may have cached the queue over an earlier connection.
        """
        host = self._context.host
        peers = list(host.links.up()) if host.identity.level >= 2 else []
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
                counted(cbor.decode(body)["count"])
            elif not request.is_answered:
                request.fail(Busy("a node did not respond; retry", retry_after=0.1))

        counted(self._old_clients())
        question = cbor.encode({"do": "old_consumers", "queue": queue.queue})
        for peer in peers:
            host.links.link(peer).request(FrameKind.CONTROL, 1, question, received)

    def _old_consumers(self, request: Request, _wanted: Map) -> None:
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
        # A failure of an earlier step answers this request before it is submitted.
        report = Request(
            FrameKind.CONTROL,
            memoryview(cbor.encode({"do": "propose_metadata", "command": added})),
            lambda _kind, _body: self._running.discard(queue.queue),
        )

        def create(replies: list[Map]) -> None:
            subscriptions = dict(pair for reply in replies for pair in reply["subscriptions"])
            parts: list[Map] = [
                {
                    "do": "group_propose",
                    "group": group,
                    "header": encode_add_partition(
                        queue.queue, Partition(number), queue.version, config, subscriptions
                    ),
                }
                for number, group in enumerate(queue.adding, len(queue.groups))
            ]
            self._fan_out.gather(report, parts, lambda _: hold(replies))

        def hold(replies: list[Map]) -> None:
            # A node of release 0.2.0 reports no holds.
            targets = dict(pair for reply in replies for pair in reply.get("holds", ()))
            parts: list[Map] = [
                {
                    "do": "group_propose",
                    "group": group,
                    "header": encode_set_hold(
                        SetHold(queue.queue, Partition(number), name, 0, target)
                    ),
                }
                for number, group in enumerate(queue.adding, len(queue.groups))
                for name, target in targets.items()
            ]
            self._fan_out.gather(report, parts, lambda _: self._router.submit_internal(report))

        self._fan_out.gather(report, FanOut.each_group(queue, "group_subscriptions"), create)

    def _group_subscriptions(self, request: Request, wanted: Map) -> None:
        group = self._router.lead_or_forward(request, wanted["group"])
        if group is None:
            return

        def read(_: object) -> Map:
            assert isinstance(group.machine, QueueMachine)
            expiry = {
                name: subscription.expires_us
                for partition in group.machine.partitions_of(wanted["queue"])
                for name, subscription in partition.subscriptions.items()
            }
            holds = {
                name: target
                for partition in group.machine.partitions_of(wanted["queue"])
                for name, (_, target) in partition.holds.items()
            }
            reply: Map = {"subscriptions": list(expiry.items())}
            return reply | {"holds": list(holds.items())} if holds else reply

        group.read(answer_map(request, read))
