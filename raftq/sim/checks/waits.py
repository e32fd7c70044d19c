"""Checks that a simulated node wakes the requests that wait for a message to finish.

No request may still wait once the message is finished, or once the node can no longer see it finish. That is
true under every fault, whereas a time limit at the client would not be. `status_calls.py` checks what the
waiter is told.
"""

from raftq.broker.queue.administration.statuses import statuses
from raftq.broker.server import Node
from raftq.broker.server.context import machine_of
from raftq.client.administration.message_status import UNFINISHED
from raftq.sim.checks.replication import ViolationError


def check_waits(node: Node) -> None:
    """Check all requests that wait on the node. Raises: ViolationError."""
    for number, place, offsets in node.awaited.compared():
        problem = f"{node.config.name} has not woken a waiter in {place}"
        group = node.router.leading(number)
        if group is None:
            raise ViolationError(f"{problem}, although it does not lead group {number}")
        partition = machine_of(group).partition_state(place.queue, place.partition)
        if partition is None or place.subscription not in partition.subscriptions:
            raise ViolationError(f"{problem}, which has left group {number}")
        found = statuses(partition, partition.subscriptions[place.subscription], offsets)
        for offset, status in zip(offsets, found, strict=True):
            if status.state not in UNFINISHED:
                raise ViolationError(f"{problem}, although offset {offset} has {status}")
