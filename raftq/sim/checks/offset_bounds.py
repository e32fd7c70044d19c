"""Asserts the invariants of each partition's `OffsetBounds` after every entry in a simulator run.

Those bounds say which offsets are still stored and needed. The check only reads, so traces do not depend on it.
"""

from raftq.broker.queue.state.partition import Partition
from raftq.sim.checks.replication import ViolationError


def check_offset_bounds(partition: Partition) -> None:
    """Check the bounds by themselves, and against the options and subscriptions. Raises: ViolationError."""
    line = partition.bounds
    broken = list(line.broken_invariants())
    if line.is_log != partition.config.is_log:
        broken.append("log_start disagrees with the option retain")
    for name, subscription in partition.subscriptions.items():
        if subscription.lowest_needed() < line.needed_from:
            broken.append(f"subscription {name!r} needs a message below needed_from")
    if broken:
        where = f"queue {partition.queue}, partition {partition.number}"
        raise ViolationError(f"{where}: {'; '.join(broken)}")
