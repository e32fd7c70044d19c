"""Keeps clients away from a standby queue, also from partitions that no mirror has followed yet."""

from raftq.host import Group
from raftq.ids import QueueId
from raftq.queue.state.transit import in_standby
from raftq.server.context import machine_of
from raftq.server.metadata_view import MetadataView


def check_in_service(metadata: MetadataView, group: Group, queue: QueueId) -> None:
    """For a group's leader, which may apply a promotion before its metadata does. Raises: QueueInStandby."""
    if queue not in metadata.standbys:
        return
    if not any(each.last_move for each in machine_of(group).partitions_of(queue)):
        raise in_standby(queue)
