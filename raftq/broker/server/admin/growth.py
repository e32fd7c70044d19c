"""Adds partitions to a queue. The metadata leader drives this, and any successor resumes it.

1. `GrowQueue` places the new partitions, hidden from clients, and raises the count in the configuration.
2. Once an existing partition has that configuration, it refuses queue-wide operations that were
   planned with the old count (`check_count`), so no subscription can miss a new partition.
3. Each new partition is created with the confirmed subscriptions of the existing ones, in one command, and
   then gets their mirrors' retention holds. With `retain="log"`, it also gets the cursors
   of readers of all partitions, at offset 0. Otherwise a trim, a deletion and the reported lag would overlook
   what those have yet to read.
4. `PartitionsAdded` makes them visible.
"""

from contextlib import suppress

from raftq.base.filters.revisions import newest_of_each
from raftq.base.ids import METADATA_GROUP, Micros, PartitionNumber, QueueId
from raftq.base.queue_options import SubscriptionSpec
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import WIRE_ERRORS
from raftq.broker.metadata import Queue
from raftq.broker.metadata.commands import PartitionsAdded
from raftq.broker.queue.commands import SESSIONLESS
from raftq.broker.queue.commands.core import encode_add_partition
from raftq.broker.queue.commands.holds import SetHold, encode_set_hold
from raftq.broker.queue.commands.jump import at_floor
from raftq.broker.queue.commands.offsets import encode_set_cursor
from raftq.broker.queue.config import QueueConfig
from raftq.broker.server.admin.all_readers import cursors_of_all_readers
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.fan_out import by_group
from raftq.broker.server.routing.router import Router


class QueueGrowth:
    """Runs steps 3 and 4 where they are due. Each tick retries those that have failed."""

    def __init__(self, context: NodeContext, router: Router, cluster: NodeCalls) -> None:
        self._context = context
        self._router = router
        self._cluster = cluster
        self._running: set[QueueId] = set()
        context.events.tick.listen(self._resume)

    def _resume(self, _now: Micros) -> None:
        metadata = self._context.metadata.machine
        if metadata is None or self._router.leading(METADATA_GROUP) is None:
            return
        for queue in metadata.growing_queues():
            # `reported` has the version that each existing partition has applied.
            if queue.queue not in self._running and min(queue.reported) == queue.version:
                self._running.add(queue.queue)
                self._cluster.spawn(self._grow(queue))

    async def _grow(self, queue: Queue) -> None:
        with suppress(*WIRE_ERRORS):
            cursors = await self._inherited_cursors(queue)
            await _add_partitions(self._cluster, queue, cursors, self._router.metadata().floor_of(queue.queue))
        self._running.discard(queue.queue)

    async def _inherited_cursors(self, queue: Queue) -> list[str]:
        """Return the cursors that new partitions start with. A standby gets its cursors from its primary."""
        if queue.config.get("retain") != "log" or queue.queue in self._context.metadata.standbys:
            return []
        return await cursors_of_all_readers(self._cluster, queue)


async def _add_partitions(cluster: NodeCalls, queue: Queue, cursors: list[str], floor: int) -> None:
    replies = await cluster.gather([ops.GROUP_SUBSCRIPTIONS(**part) for part in by_group(queue)])
    subscriptions = newest_of_each(SubscriptionSpec.of_row(row) for reply in replies for row in reply["subscriptions"])
    targets = dict(pair for reply in replies for pair in reply.get("holds", ()))
    config = QueueConfig.from_map(queue.config)
    creations = []
    positions = []
    # `adding` has the group of each new partition.
    for at, group in enumerate(queue.adding, len(queue.groups)):
        new = (queue.queue, PartitionNumber(at))
        header = at_floor(floor, encode_add_partition(*new, queue.version, config, subscriptions))
        creations.append(ops.GROUP_PROPOSE(group=group, header=header))
        for name, target in targets.items():
            header = encode_set_hold(SetHold(*new, name, 0, target))
            positions.append(ops.GROUP_PROPOSE(group=group, header=header))
        for name in cursors:
            header = encode_set_cursor(
                SESSIONLESS, queue=queue.queue, partition=PartitionNumber(at), cursor=name, offset=0
            )
            positions.append(ops.GROUP_PROPOSE(group=group, header=header))
    await cluster.gather(creations)
    await cluster.gather(positions)
    await cluster.propose(PartitionsAdded(queue.queue, queue.version))
