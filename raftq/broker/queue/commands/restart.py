"""RESTART_PARTITION: the command that opens a partition again, empty, after its group was abandoned as lost.

Its offsets and producer epochs start above all earlier ones, so that clients cannot confuse them.
"""

from typing import NamedTuple

from raftq.base.limits import FORMAT_VERSION
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.core import Configure
from raftq.broker.queue.commands.packing import packed


class RestartPartition(NamedTuple):
    """Open the partition anew. `generation` counts how often the group was abandoned."""

    generation: int
    partition: Configure


def encode_restart_partition(generation: int, add_partition: bytes) -> bytes:
    """Encode the command around `add_partition`, the ADD_PARTITION that would open the partition at offset 0."""
    head = packed(layout.RESTART_STRUCT, layout.RESTART_PARTITION, FORMAT_VERSION, generation)
    return head + add_partition
