"""Hashes a partition's message counts. Both sides of a move log the hash, so that an audit can compare them."""

from xxhash import xxh3_64_intdigest

from raftq.base.reserved_names import STAND_IN_SUBSCRIPTION
from raftq.broker.queue.state.partition import Partition


def totals_digest(partition: Partition) -> int:
    """A number that is equal before and after a move, and never 0. It takes no time per message.

    Logs store it, so a change to these tuples would fail the audit of every earlier move.
    """
    subscriptions = [
        (
            name,
            each.start,
            each.ready_queue.messages,
            each.in_flight_messages,
            each.delayed_messages,
            each.settled,
            each.dead.messages,
            sum(each.discarded.values()),
        )
        for name, each in sorted(partition.subscriptions.items())
        if name != STAND_IN_SUBSCRIPTION  # Only a copy has it.
    ]
    sizes = len(partition.producers), len(partition.dedup), len(partition.cursors)
    totals = (partition.next_offset, partition.backlog.messages, partition.backlog.message_bytes, sizes)
    return xxh3_64_intdigest(repr((totals, subscriptions)).encode()) >> 1 or 1
