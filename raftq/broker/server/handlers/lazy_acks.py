"""Decides how long the leader may defer an ack, so that it shares a log entry that is built anyway.

This saves `settle.py` an entry for each ack. The client allows it by setting the ack's `time`, which says
that no caller waits for the response. The leader still commits the ack at once if anything else may be
waiting for it.
"""

from typing import Final

from raftq.base.ids import Micros
from raftq.base.limits import LAZY_ACK_US, SECOND
from raftq.base.wire import requests
from raftq.broker.queue.state.partition import Partition
from raftq.broker.server.context import machine_of
from raftq.log.host import Group

_RANGES_MAX: Final = 16
"""An ack of more ranges is worth an entry of its own."""

_EXPIRY_MARGIN_US: Final = 1 * SECOND
"""If the leader fails, the client needs this long to repeat the ack before the delivery expires."""


def defer_us(group: Group, settle: requests.Settle) -> Micros:
    """How long the request may wait for another entry; 0 if it needs one now."""
    if settle.action != requests.ACK or not settle.time_us or len(settle.items) > _RANGES_MAX:
        return Micros(0)
    partitions = {each.number: each for each in machine_of(group).partitions_of(settle.queue)}
    delay = min(settle.time_us, LAZY_ACK_US)
    safe_until = group.raft.log_time() + delay + _EXPIRY_MARGIN_US
    is_applied = group.applied_index == group.raft.last_index
    for item in settle.items:
        partition = partitions.get(item.partition)
        subscription = partition and partition.subscriptions.get(settle.subscription)
        flight = subscription.in_flight.peek(item.delivery) if subscription else None
        if not partition or not subscription or not flight or flight.deadline <= safe_until:
            return Micros(0)
        # With `freed`, acks unblock messages. An entry in flight may add such a message, or fill the queue.
        if partition.freed_in(subscription) and (subscription.ready_queue.messages or not is_applied):
            return Micros(0)
        is_bounded = partition.config.max_messages or partition.config.max_bytes
        if is_bounded and (_is_half_full(partition) or not is_applied):
            return Micros(0)
    return Micros(delay)


def _is_half_full(partition: Partition) -> bool:
    config, number = partition.config, partition.number
    return (
        0 < config.messages_share(number) <= 2 * partition.backlog.messages
        or 0 < config.bytes_share(number) <= 2 * partition.backlog.message_bytes
    )
