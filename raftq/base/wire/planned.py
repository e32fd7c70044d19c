"""Encodes the sizes of the batches that a sender is waiting to send to an overloaded node.

They are the field `batches` of the operation `wait_for_room`. With them the node can fail the call at once if
a quota or a limit would refuse the write anyway.
"""

from collections.abc import Iterable
from struct import Struct
from typing import Final, NamedTuple

from raftq.base.ids import PartitionNumber, QueueId
from raftq.base.limits import MAX_TRANSACTION_BATCHES
from raftq.errors import InvalidArgument

_ROW: Final = Struct("<IIIQ")
PLANNED_BYTES_MAX: Final = MAX_TRANSACTION_BATCHES * _ROW.size


class PlannedBatch(NamedTuple):
    """A batch that has not been sent."""

    queue: QueueId
    partition: PartitionNumber
    messages: int
    body_bytes: int


def encode_planned(batches: Iterable[PlannedBatch]) -> bytes:
    return b"".join(_ROW.pack(*batch) for batch in batches)


def decode_planned(rows: bytes | None) -> list[PlannedBatch]:
    """Decode the rows of `encode_planned`. Raises: InvalidArgument."""
    if rows is None:
        return []
    if len(rows) % _ROW.size:
        raise InvalidArgument(f"batches must consist of rows of {_ROW.size} bytes")
    return [PlannedBatch(*row) for row in _ROW.iter_unpack(rows)]
