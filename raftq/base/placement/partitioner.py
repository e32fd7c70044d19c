"""Maps a key to a partition. Every client, in any language, must compute the same result.

    hash      = xxh3_64(key), seed 0, as an unsigned 64-bit integer
    partition = jump(hash, partitions):

        state = hash; last = 0; candidate = 0
        while candidate < partitions:
            last      = candidate
            state     = (state * 2862933555777941757 + 1) mod 2**64
            candidate = ((last + 1) * 2**31) div ((state >> 33) + 1)
        return last

This is jump consistent hash with its one division done in integers (all of them fit 64 bits), so
that no rounding of floating point can separate two clients.

Rules:

1. A message without a key, or with an empty one, goes to the producer's sticky partition.
2. The result depends only on the key and the number of partitions. The hash is the one in a batch's
   key_hash column, so a broker can compute a message's partition without its key.
"""

from functools import lru_cache
from typing import Final

from xxhash import xxh3_64_intdigest

from raftq.base.ids import PartitionNumber
from raftq.base.limits import MAX_PARTITIONS

_MULTIPLIER: Final = 2_862_933_555_777_941_757
_MASK: Final = (1 << 64) - 1

_REMEMBERED: Final = 8_192
"""Keys repeat, and a cache hit costs about a fifth of running the loop."""


@lru_cache(maxsize=_REMEMBERED)
def partition_of_hash(key_hash: int, partitions: int) -> PartitionNumber:
    """The partition of a key that hashes to `key_hash`."""
    assert 1 <= partitions <= MAX_PARTITIONS
    state, last, candidate = key_hash, 0, 0
    while candidate < partitions:
        last = candidate
        state = state * _MULTIPLIER + 1 & _MASK
        candidate = (last + 1 << 31) // ((state >> 33) + 1)
    return PartitionNumber(last)


def partition_for(key: bytes | None, partitions: int, sticky: int = 0) -> PartitionNumber:
    """The partition of a message. `sticky` is any number that the producer keeps for a while."""
    if not key:
        return PartitionNumber(sticky % partitions)
    if partitions == 1:
        return PartitionNumber(0)
    return partition_of_hash(xxh3_64_intdigest(key), partitions)
