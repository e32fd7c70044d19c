"""Reads the dead letters whose deaths no consumer has reported, in their own queue or in its dead-letter queue.

Rules:

1. In a dead-letter queue, only the batches of the source's own forwarder count. Any sender can write the
   headers of a dead letter, and could otherwise make the source's workers enqueue calls of its choice.
2. A forwarded dead letter counts in any state, so a consumer of the dead-letter queue does not hide it.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from raftq.base.batch import Batch, read_header
from raftq.base.ids import DEFAULT_SUBSCRIPTION, PartitionNumber, QueueId
from raftq.base.limits import KIB
from raftq.base.reserved_names import DEAD_HEADER_PREFIX, FOREIGN_HEADER, REPORTED_HEADER
from raftq.base.wire import operations as ops
from raftq.broker.queue.commands.packing import OFFSET_MAX
from raftq.broker.queue.state.dead_letters import DeadLetters
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.broker.server.dead_letters.forwarder import producer_of
from raftq.broker.server.dead_letters.read import LetterReader, decoded_headers
from raftq.broker.server.handlers.read import first_readable
from raftq.broker.server.handlers.withheld import readable_batches
from raftq.errors import Corrupted, ReplicaDamaged
from raftq.log.host import Group
from raftq.log.storage.reading import StoredBatch

_PAGE_BYTES: Final = 512 * KIB
"""The size of the batches that one page reads. The first batch may exceed it."""


class FoundDeaths(NamedTuple):
    """All unreported deaths from a page's start up to the offset `stop`."""

    letters: list[ops.UnreportedDeath]
    stop: int


def own_deaths(group: Group, partition: Partition, dead: DeadLetters, start: int) -> FoundDeaths:
    """Return a page of the partition's own dead letters. Raises: ReplicaDamaged."""
    letters: list[ops.UnreportedDeath] = []
    reader = LetterReader(group, partition.queue, partition.number)
    size = 0
    for letter in dead.unreported(start):
        if len(letters) == ops.DEATHS_MAX or size >= _PAGE_BYTES or reader.has_read_enough:
            return FoundDeaths(letters, letter.offset)
        found = reader.reply(letter)
        letters.append({**found, "stored_at": letter.offset})
        size += len(found["batch"])
    return FoundDeaths(letters, OFFSET_MAX if letters else start)


def forwarded_deaths(group: Group, partition: Partition, source: QueueId, start: int) -> FoundDeaths:
    """Return a page of the dead letters that `source` has forwarded to the partition. Raises: ReplicaDamaged."""
    reported = partition.reported_forwards.get(source) or RangeSet()
    first = max(start, partition.forwards_from, first_readable(group, partition))
    gap = next(reported.missing(first, partition.next_offset), None)
    if gap is None:
        return FoundDeaths([], start)
    low, high = gap
    try:
        stored = readable_batches(group.log, partition, low, high, _PAGE_BYTES)
    except (Corrupted, OSError) as error:
        raise ReplicaDamaged(f"offset {low} cannot be read here: {error}") from error
    found = (letter for each in stored for letter in _letters_in(each, partition, source, range(low, high)))
    letters = list(islice(found, ops.DEATHS_MAX))
    if len(letters) == ops.DEATHS_MAX:
        return FoundDeaths(letters, letters[-1]["stored_at"] + 1)
    end = stored[-1].base_offset + stored[-1].count if stored else high
    return FoundDeaths(letters, min(end, high))


def _letters_in(
    stored: StoredBatch, partition: Partition, source: QueueId, offsets: range
) -> Iterator[ops.UnreportedDeath]:
    header = read_header(stored.data)
    # A client chooses its codec, and the forwarder uses none. So nothing of a client's is decompressed.
    if header.codec or not header.producer:
        return
    batch = Batch(memoryview(stored.data), header)
    base = stored.base_offset
    for offset in range(max(base, offsets.start), min(base + stored.count, offsets.stop)):
        position = offset - base
        headers = decoded_headers(batch, position, position + 1)[0]
        origin = [headers.get(DEAD_HEADER_PREFIX + name) for name in ("partition", "offset", "delivery-count")]
        match origin:
            case [int(number), int(died_at_offset), int(delivery_count)]:
                if header.producer != producer_of((source, PartitionNumber(number), DEFAULT_SUBSCRIPTION)):
                    return  # Rule 1.
            case _:
                continue
        is_removed = partition.bounds.removed.overlaps(offset, offset + 1)
        if is_removed or headers.get(REPORTED_HEADER) or headers.get(FOREIGN_HEADER):
            continue
        yield {
            "partition": number,
            "offset": died_at_offset,
            "reason": str(headers.get(DEAD_HEADER_PREFIX + "reason", "")),
            "error": str(headers.get(DEAD_HEADER_PREFIX + "error", "")),
            "delivery_count": delivery_count,
            "died_at": stored.log_time,
            "history": [],
            "batch": batch.cut(position, position + 1),
            "position": 0,
            "stored_at": offset,
        }
