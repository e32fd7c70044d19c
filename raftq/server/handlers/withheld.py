"""Withholds from readers the settled messages that a deletion of a key cannot reach.

Readers get settled messages for as long as those are stored, so `delete_key` removes them too. It cannot
do that in two cases, and a deleted key would then return with an older value:

1. The leader has compacted a message, and so cannot tell its key. The next leader may still store it.
2. A message has expired, so a removal ignores it. It is readable again if its queue stops being a log.

In both cases a *marker* records an offset, below which READ serves only the messages that are still needed.
A reader meets the others as a gap, as if every replica had compacted them. The marker is a cursor, because
moves, backups and standbys keep those at every feature level.
"""

from collections.abc import Iterator
from typing import Final

from raftq.batch import Batch
from raftq.errors import ProtocolError
from raftq.ids import Offset
from raftq.queue.commands.offsets import encode_set_cursor
from raftq.queue.commands.origin import SESSIONLESS
from raftq.queue.state.partition import Partition
from raftq.storage.group_log import GroupLog
from raftq.storage.reading import StoredBatch

_MARKER: Final = "raftq-skipped-settled"
"""Released nodes reserve this prefix too, so they do not take the marker for a reader."""


def withholding_command(partition: Partition, below: int) -> bytes | None:
    """Return the command that raises the marker to an offset, or None if that would change nothing."""
    if below <= max(_withheld_below(partition), partition.released):
        return None
    return encode_set_cursor(
        SESSIONLESS, queue=partition.queue, partition=partition.number, cursor=_MARKER, offset=below
    )


def skip_withheld(partition: Partition, offset: int) -> Offset:
    """Return the first offset from `offset` on that is not withheld."""
    below = _withheld_below(partition)
    if offset >= below:
        return Offset(offset)
    return Offset(min(partition.first_needed(offset), below))


def readable_batches(
    log: GroupLog, partition: Partition, start: int, stop: int, max_bytes: int
) -> list[StoredBatch]:
    """Read like `GroupLog.batches`, without the withheld messages. Raises: RaftqError, OSError."""
    start = skip_withheld(partition, start)
    stored = log.batches(partition.queue, partition.number, Offset(start), Offset(stop), max_bytes)
    if start >= _withheld_below(partition):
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


def _withheld_below(partition: Partition) -> int:
    return partition.cursors.get(_MARKER, 0)


def _readable_parts(partition: Partition, stored: StoredBatch, start: int) -> Iterator[StoredBatch]:
    """Yield the batch, or singles if any of its messages from `start` on is withheld."""
    start = max(start, stored.base_offset)
    stop = stored.base_offset + stored.count
    withheld = partition.gone(start, min(stop, _withheld_below(partition)))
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
            yield stored._replace(base_offset=Offset(offset), count=1, data=single)
