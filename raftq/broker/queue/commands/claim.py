"""CLAIM: the command that records which user owns a session or a producer. `administration.owners` applies it."""

from typing import NamedTuple

from raftq.base.ids import PartitionNumber, QueueId
from raftq.base.limits import FORMAT_VERSION
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.packing import exactly, packed


class Claim(NamedTuple):
    """Give the user `owner` the session `number` if `queue` is 0, or else that producer of the partition."""

    owner: int
    queue: QueueId
    partition: PartitionNumber
    number: int


def encode_claim(owner: int, number: int, queue: int = 0, partition: int = 0) -> bytes:
    return packed(layout.CLAIM_STRUCT, layout.CLAIM, FORMAT_VERSION, owner, queue, partition, number)


def read_claim(header: bytes) -> Claim:
    """Decode a CLAIM. Raises: ProtocolError."""
    owner, queue, partition, number = exactly(layout.CLAIM_STRUCT, header)[2:]
    return Claim(owner, QueueId(queue), PartitionNumber(partition), number)
