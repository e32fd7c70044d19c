"""Refuses a requested partition move that would fail, or that would break transactions.

`partition_moves.py` runs these checks on the metadata leader, before it records the move.
"""

from raftq.base.limits import DISK_PRESSED_BYTES, MIB
from raftq.base.text.plurals import counted
from raftq.broker.metadata import MetadataMachine
from raftq.broker.metadata.records import PartitionMove
from raftq.broker.server.controller.bundles import PartitionTies, listed
from raftq.broker.server.controller.move_watch import MoveMonitor
from raftq.broker.server.stats.partition_loads import MeasuredLoads
from raftq.errors import CrossGroupTransaction, InvalidArgument, StorageFull


def check_groups(watch: MoveMonitor, row: PartitionMove) -> None:
    """Refuse with InvalidArgument if the source or the target group has no quorum."""
    for group in row.parts[0][2:]:
        if watch.is_dead(group):
            raise InvalidArgument(f"group {group} has no quorum; restore it first (see `raftq cluster status`)")


def check_transactions(metadata: MetadataMachine, row: PartitionMove) -> None:
    """Refuse with CrossGroupTransaction if the move separates partitions that transactions use together."""
    moving = [(part.queue, part.partition) for part in row.parts]
    left = [queue for queue, number in PartitionTies(metadata).bundle_of(moving[0]) if (queue, number) not in moving]
    if left:
        names = listed(each.name for each in metadata.queues() if each.queue in left)
        raise CrossGroupTransaction(
            f"transactions use this partition together with {counted(len(left), 'other partition')} of "
            f"{names}, and would fail after the move; use --force (force=True) to move it anyway"
        )


def check_space(metadata: MetadataMachine, row: PartitionMove, loads: MeasuredLoads) -> None:
    """Refuse with StorageFull if a target node lacks disk space. Running moves count with their full size."""
    running = [each for each in metadata.partition_moves() if each.phase == "copying"]
    for node in metadata.nodes_of(row.parts[0].target):
        needed = DISK_PRESSED_BYTES + sum(
            loads.stored_bytes[part.queue, part.partition]
            for each in (row, *running)
            for part in each.parts
            if part.source and part.target and node in metadata.nodes_of(part.target)
        )
        if (free := loads.free_bytes.get(node, needed)) < needed:
            raise StorageFull(
                f"node {node!r} of group {row.parts[0].target} has {free // MIB} MiB free, and needs "
                f"{-(-needed // MIB)} MiB for the move and its reserve; free some, or choose another group"
            )
