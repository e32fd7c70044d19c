"""Creates or deletes a subscription with one command for each partition, which is not atomic.

`coordinator.py` normally marks each partition's copy as pending first, with a hidden cursor. This module serves
the groups that cannot store another cursor. Nothing changes while a group is down, but a group that fails
during the change leaves it half done until the call is repeated.
"""

from collections.abc import Container

from raftq.base.ids import PartitionNumber
from raftq.base.queue_options import SubscriptionSpec
from raftq.base.wire import operations as ops
from raftq.broker.metadata import Queue
from raftq.broker.queue.commands import SESSIONLESS, encode_subscribe, encode_unsubscribe
from raftq.broker.queue.commands.set_policy import with_policy
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.fan_out import by_group, each_partition


async def change_directly(
    cluster: NodeCalls, queue: Queue, change: ops.ChangeSubscription, partitions: Container[int]
) -> None:
    """Make the change in these partitions. Raises: WireError."""
    spec, goal = SubscriptionSpec.of_row(change["spec"]), change["goal"]

    def header(partition: PartitionNumber) -> bytes:
        if goal in {"create", "complete"}:
            subscribe = encode_subscribe(
                SESSIONLESS, queue=queue.queue, partition=partition, subscription=spec.name,
                start=change["starts"][partition], expires_us=spec.expires_us, filter=spec.filter,
            )  # fmt: skip
            return with_policy(subscribe, spec.policy)
        return encode_unsubscribe(
            SESSIONLESS, queue=queue.queue, partition=partition, subscription=spec.name,
            has_expired=goal == "expire",
        )  # fmt: skip

    if goal != "recover":
        # This read needs a quorum in every group.
        await cluster.gather([ops.GROUP_CURSORS(**p | {"partitions": []}) for p in by_group(queue)])
        requests = enumerate(each_partition(queue, header))
        await cluster.gather([request for number, request in requests if number in partitions], writes=True)
