"""The marker of a pending copy: a cursor, whose offset is the fencing token of the change.

A cursor survives a failover, travels with its partition in moves, backups and standbys, and needs no
new command. So released tools can still replay the log of a queue with subscriptions.
"""

from collections.abc import Iterable
from typing import Final

from xxhash import xxh3_128_hexdigest

from raftq.queue.state.partition import Partition
from raftq.queue_options import SubscriptionSpec
from raftq.wire.cursors import READS_ALL_PREFIX

MARKER_PREFIX: Final = "raftq-pending-"


def marker(subscription: str) -> str:
    """The cursor's name. The subscription's own name may be too long to follow a prefix."""
    return MARKER_PREFIX + xxh3_128_hexdigest(subscription.encode())


def token_of(partition: Partition, subscription: str) -> int:
    """0 unless the copy is pending."""
    return partition.cursors.get(marker(subscription), 0) if partition.cursors else 0


def confirmed(partitions: Iterable[Partition]) -> list[SubscriptionSpec]:
    """The subscriptions that a new partition beside these must have."""
    found = {
        name: subscription.spec
        for partition in partitions
        for name, subscription in partition.subscriptions.items()
        if not token_of(partition, name)
    }
    return list(found.values())


def orphaned_markers(partition: Partition) -> list[str]:
    """The markers that have no copy, because a step was interrupted."""
    found = [name for name in partition.cursors if name.startswith(MARKER_PREFIX)]
    needed = set(map(marker, partition.subscriptions)) if found else ()
    return [name for name in found if name not in needed and not name.startswith(READS_ALL_PREFIX)]
