"""Defines the marker that makes one partition's copy of a subscription pending.

A copy is pending while the subscription is being created or deleted, and starts no receive meanwhile. The
marker is stored as a cursor, the named offset in which a reader keeps its position, and clients do not see
it. Instead of an offset it has the change's fencing token, by which a newer coordinator overrules an older
one (`plan.py`).

A cursor survives a failover, and stays with its partition in moves, backups and standbys.
"""

from collections.abc import Iterable

from xxhash import xxh3_128_hexdigest

from raftq.base.filters.revisions import newest_of_each
from raftq.base.queue_options import SubscriptionSpec
from raftq.base.reserved_names import PENDING_CURSOR_PREFIX, READS_ALL_CURSOR_PREFIX
from raftq.broker.queue.state.partition import Partition


def marker(subscription: str) -> str:
    """Return the cursor's name. The subscription's own name may be too long to follow a prefix."""
    return PENDING_CURSOR_PREFIX + xxh3_128_hexdigest(subscription.encode())


def token_of(partition: Partition, subscription: str) -> int:
    """Return the token of a pending copy, or 0."""
    if not partition.cursors:
        return 0  # This is the usual case, and saves hashing the name.
    return partition.cursors.get(marker(subscription), 0)


def confirmed(partitions: Iterable[Partition]) -> list[SubscriptionSpec]:
    """Return the subscriptions that a new partition beside these must have.

    Pending ones are left out. The new partition's copy would be a confirmed one, and would outlive a
    change that ends in a deletion.
    """
    return newest_of_each(
        subscription.spec
        for partition in partitions
        for name, subscription in partition.subscriptions.items()
        if not token_of(partition, name)
    )


def orphaned_markers(partition: Partition) -> list[str]:
    """Return the markers that have no copy.

    A marker is set before its copy is created, and removed after it is deleted. A step that is
    interrupted in between leaves it behind, where it uses up one of the partition's cursors.
    """
    markers = [
        name
        for name in partition.cursors.starting_with(PENDING_CURSOR_PREFIX)
        # Readers have hidden cursors of their own, whose names begin with the same prefix.
        if name.startswith(PENDING_CURSOR_PREFIX) and not name.startswith(READS_ALL_CURSOR_PREFIX)
    ]
    if not markers:
        return []
    needed = {marker(subscription) for subscription in partition.subscriptions}
    return [name for name in markers if name not in needed]
