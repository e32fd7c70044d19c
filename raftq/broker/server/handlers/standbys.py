"""Keeps clients away from a standby queue: a copy of another cluster's queue that has not been promoted.

The handlers of the data path check this, because a partition to which nothing has been copied yet does not
know that it belongs to a standby.
"""

from raftq.base.ids import QueueId
from raftq.broker.queue.state.transit import in_standby
from raftq.broker.server.context import machine_of
from raftq.broker.server.metadata_view import MetadataView
from raftq.log.host import Group


def check_in_service(metadata: MetadataView, group: Group, queue: QueueId) -> None:
    """Refuse a standby with QueueInStandby, unless the group has applied a promotion before the metadata has."""
    if queue not in metadata.standbys:
        return
    if not any(each.last_move for each in machine_of(group).partitions_of(queue)):
        raise in_standby(queue)
