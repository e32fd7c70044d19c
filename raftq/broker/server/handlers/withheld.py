"""Leaves out of a response to READ the old messages that could bring a deleted key back.

`delete_key` cannot reach every settled message that some replica still stores. A partition then records an
offset below which settled messages are withheld from readers (`broker/queue/administration/withholding.py`).
"""

from collections.abc import Iterator

from raftq.base.batch import Batch
from raftq.base.ids import Offset
from raftq.broker.queue.administration.withholding import skip_withheld, withheld_below
from raftq.broker.queue.state.partition import Partition
from raftq.errors import ProtocolError
from raftq.log.storage.group_log import GroupLog
from raftq.log.storage.reading import StoredBatch


def readable_batches(log: GroupLog, partition: Partition, start: int, stop: int, max_bytes: int) -> list[StoredBatch]:
    """Read like `GroupLog.batches`, without the withheld messages. Raises: RaftqError, OSError.

    It stops at a jump, and passes over one. A promotion leaves batches there, which are no part of the queue.
    """
    if not partition.jumps:
        return _readable_within(log, partition, start, stop, max_bytes)
    parts = (_readable_within(log, partition, *part, max_bytes) for part in partition.jumps.missing(start, stop))
    return next(filter(None, parts), [])


def _readable_within(log: GroupLog, partition: Partition, start: int, stop: int, max_bytes: int) -> list[StoredBatch]:
    start = skip_withheld(partition, start)
    stored = log.batches(partition.queue, partition.number, Offset(start), Offset(stop), max_bytes)
    if start >= withheld_below(partition):
        return stored
    readable: list[StoredBatch] = []
    room = max_bytes
    for batch in stored:
        for part in _readable_parts(partition, batch, start):
            room -= len(part.data)
            if room < 0 and readable:
                return readable
            readable.append(part)
    return readable


def _readable_parts(partition: Partition, stored: StoredBatch, start: int) -> Iterator[StoredBatch]:
    """Yield the batch, or one for each readable message if any from `start` on is withheld."""
    start = max(start, stored.base_offset)
    stop = stored.base_offset + stored.count
    withheld = partition.gone(start, min(stop, withheld_below(partition)))
    if not withheld:
        yield stored
        return
    try:
        batch = Batch(stored.data)
    except ProtocolError:
        yield stored  # No reader can get a message out of it.
        return
    for low, high in withheld.missing(start, stop):
        for offset in range(low, high):
            single = batch.single(offset - stored.base_offset)
            yield stored.single(offset, single)
