"""Tells which of a partition's messages the next checkpoint needs, from the state that a cut has captured. Pure.

A message that the state has finished stays finished in every later cut, unless the primary goes back in time.
"""

from raftq.base.ids import PartitionNumber
from raftq.base.wire import operations as ops
from raftq.broker.queue.moving import backups, pieces
from raftq.broker.queue.structures.ranges import union


class CheckpointNeeds:
    """The messages that one captured state could deliver or retain."""

    def __init__(self, state: bytes) -> None:
        """Decode the state. Raises: Corrupted, UnsupportedVersion."""
        partition = backups.decoded([state]).partition
        self._number = PartitionNumber(partition.number)
        self._sizes = partition.sizes
        self.end = partition.next_offset
        needed_from = partition.bounds.needed_from
        gone = partition.gone(needed_from, self.end)
        self._finished = union(((0, needed_from), *gone, *partition.bounds.lost))
        self._sampled_bytes = 0
        """The size of the batches that `select` has returned."""
        self._sampled_weight = 0
        """The `_weight` of their messages."""

    def first_from(self, start: int) -> int:
        """The first needed offset from `start` on. It is at least `end` if there is none."""
        return self._finished.first_missing(start)

    def finished_below(self, stop: int) -> list[tuple[int, int]]:
        return list(self._finished.covered(0, stop))

    def select(self, reply: ops.BackedUpBatches) -> ops.BackedUpBatches:
        """Leave out the batches that have only finished messages. If none remains, `stop` says where to go on."""
        if not reply["data"]:
            return reply
        stored = pieces.decode(reply["data"], self._number)
        needed = []
        needed_stop = reply["stop"]
        for batch, header in stored:
            stop = batch.base_offset + header.count
            if self.first_from(batch.base_offset) < stop:
                needed.append(batch)
                needed_stop = stop
                if stop <= self.end:
                    self._sampled_bytes += len(batch.data)
                    self._sampled_weight += self._weight(batch.base_offset, stop)
        if len(needed) == len(stored):
            return reply
        selected = reply.copy()
        selected["data"] = pieces.encode(needed) if needed else b""
        selected["stop"] = needed_stop
        return selected

    def bytes_from(self, start: int) -> int:
        """Estimate the stored size of the needed messages from `start` on.

        The state has their sizes without compression and headers, so the batches seen so far give the scale.
        """
        weight = self._weight(start, self.end)
        if not self._sampled_weight:
            return weight
        return weight * self._sampled_bytes // self._sampled_weight

    def _weight(self, start: int, stop: int) -> int:
        """The bytes of the needed messages in a range, and one more for each, as a message may be empty."""
        if start >= stop:
            return 0
        needed = self._finished.missing(start, stop)
        return sum(self._sizes.between(low, high) + high - low for low, high in needed)
