"""Hides from log readers the acknowledged messages that `delete_key` cannot remove.

Readers get settled messages for as long as those are stored, so `delete_key` removes them too. It cannot
do that in two cases, and a deleted key would then return with an older value:

1. The leader's compaction has deleted a message, and so the leader cannot tell its key. Another may still store it.
2. A message has expired, so a removal ignores it. Below feature level 9, it is readable again if its queue drops
   retain="log". So it is in a copy at such a level.

In both cases a marker records an offset, below which readers get only the messages that are still needed.
A reader sees the others as a gap, as if every replica had deleted them. The marker is a cursor, because
moves, backups and standbys keep those at every feature level.
"""

from raftq.base.ids import Offset
from raftq.base.limits import MAX_CURSORS
from raftq.base.reserved_names import WITHHELD_CURSOR
from raftq.broker.queue.commands.offsets import encode_set_cursor
from raftq.broker.queue.commands.origin import SESSIONLESS
from raftq.broker.queue.state.partition import Partition


def withholding_command(partition: Partition, below: int) -> bytes | None:
    """Return the command that raises the marker to an offset, or None if that would change nothing."""
    if below <= partition.bounds.skip_truncated(withheld_below(partition)):
        return None
    return encode_set_cursor(
        SESSIONLESS, queue=partition.queue, partition=partition.number, cursor=WITHHELD_CURSOR, offset=below
    )


def can_withhold_expired(partition: Partition) -> bool:
    """Whether expired messages can be hidden. They cannot if they need a marker, and all cursors are taken."""
    has_room = WITHHELD_CURSOR in partition.cursors or len(partition.cursors) < MAX_CURSORS
    return has_room or withholding_command(partition, partition.bounds.floor) is None


def skip_withheld(partition: Partition, offset: int) -> Offset:
    """Return the first offset from `offset` on that is not withheld."""
    below = withheld_below(partition)
    if offset >= below:
        return Offset(offset)
    return Offset(min(partition.first_needed(offset), below))


def withheld_below(partition: Partition) -> int:
    """The marker's offset, or 0."""
    return partition.cursors.get(WITHHELD_CURSOR, 0)
