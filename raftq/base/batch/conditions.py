"""Encodes a transaction's preconditions: the expected end of a partition, and the expected versions of keys.

They give appends optimistic concurrency control. The leader checks them before it appends the transaction,
and they are not logged.

    condition  queue u32 | partition u32 | next_offset i64 | keys u32 | keys x { hash u64 | version i64 }

A `next_offset` of -1 is any, and a version of -1 is that of a key that was never written.
"""

from collections.abc import Iterable, Sequence
from struct import Struct
from typing import Final, NamedTuple

from raftq.base.ids import PartitionNumber, QueueId
from raftq.errors import ProtocolError

MAX_EXPECTED: Final = 10_000
"""Conditions in one transaction, and also versions in all of them."""
NONE: Final = -1

_HEAD: Final = Struct("<IIqI")
_VERSION: Final = Struct("<Qq")


class AppendCondition(NamedTuple):
    """What one partition must be like just before the transaction."""

    queue: QueueId
    partition: PartitionNumber
    next_offset: int
    versions: Sequence[tuple[int, int]]
    """Key hashes and their versions."""

    @property
    def size(self) -> int:
        return _HEAD.size + len(self.versions) * _VERSION.size


def encode_conditions(conditions: Iterable[AppendCondition]) -> bytes:
    parts = []
    for queue, partition, next_offset, versions in conditions:
        parts.append(_HEAD.pack(queue, partition, next_offset, len(versions)))
        parts += [_VERSION.pack(*each) for each in versions]
    return b"".join(parts)


def decode_conditions(data: bytes | bytearray | memoryview) -> tuple[AppendCondition, ...]:
    """Decode the conditions at the end of a COMMIT. Raises: ProtocolError."""
    found: list[AppendCondition] = []
    end = keys = 0
    while (start := end + _HEAD.size) <= len(data):
        queue, partition, next_offset, count = _HEAD.unpack_from(data, end)
        end, keys = start + count * _VERSION.size, keys + count
        if end > len(data):
            break
        if keys > MAX_EXPECTED or len(found) == MAX_EXPECTED:
            raise ProtocolError(f"a COMMIT has at most {MAX_EXPECTED} conditions and versions")
        versions = tuple(_VERSION.iter_unpack(data[start:end]))
        found.append(AppendCondition(queue, partition, next_offset, versions))
    if end != len(data):
        raise ProtocolError("the conditions of a COMMIT do not add up to its length")
    return tuple(found)
