"""Tells a client, before it sends the bodies, that a limit would refuse its write.

The handler of `wait_for_room` runs this precheck. It may miss a refusal, which the write itself then gets. It
must never invent one, because the client would hold back a write that fits. Quotas are checked earlier, by
the connection's guard.
"""

from collections.abc import Sequence

from raftq.base.wire.planned import PlannedBatch
from raftq.broker.queue.producing.admit import foreseen_refusal
from raftq.broker.server.context import NodeContext, machine_of
from raftq.errors import StorageFull
from raftq.log.host import Group
from raftq.log.host.alarms import full_text


def check_limits(context: NodeContext, group: Group, batches: Sequence[PlannedBatch]) -> None:
    """Check the batches against the limits. Raises: the RaftqError with which this leader would refuse them."""
    if batches and group.log.is_full:
        raise StorageFull(full_text(context.config.name))
    for batch in batches:
        if batch.queue in context.metadata.closed:
            raise context.metadata.closed_error(batch.queue)
        for partition in machine_of(group).partitions_of(batch.queue):
            if partition.number == batch.partition:
                refusal = foreseen_refusal(partition, count=batch.messages, size=batch.body_bytes)
                if refusal is not None:
                    raise refusal
