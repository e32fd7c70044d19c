"""Reads the messages of dead letters from the leader's log, to list them for a client or to forward them."""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, Final

from raftq.base.batch import KEEPS_AGE, Batch, HeaderValue, read_header
from raftq.base.ids import Offset, PartitionNumber, QueueId
from raftq.base.limits import MIB
from raftq.base.wire import operations as ops
from raftq.broker.queue.state.dead_letters import DeadLetter
from raftq.broker.server.replicas.batches import batch_at
from raftq.errors import NotInstalled, ProtocolError
from raftq.log.host import Group
from raftq.log.storage.reading import StoredBatch

_PAGE_READ_BYTES: Final = 16 * MIB


class LetterReader:
    """Makes one page of a partition's dead letters for a client. Adjacent ones share the read of their batch."""

    def __init__(self, group: Group, queue: QueueId, partition: PartitionNumber) -> None:
        self._group = group
        self._queue = queue
        self._partition = partition
        self._stored: StoredBatch | None = None
        self._decoded: Batch | None = None
        """None if the client has to unpack the stored batch."""
        self._read_bytes = 0

    @property
    def has_read_enough(self) -> bool:
        """Whether the page should end. Small dead letters of many large batches would otherwise stall the node."""
        return self._read_bytes > _PAGE_READ_BYTES

    def reply(self, letter: DeadLetter) -> ops.Letter:
        """The dead letter with a batch that holds its message. Raises: ReplicaDamaged, Corrupted."""
        stored = self._read(Offset(letter.offset))
        data, position = stored.data, letter.offset - stored.base_offset
        if self._decoded is not None:
            alone = self._decoded.cut(position, position + 1)
            if len(alone) < len(data):  # One message can be larger than its compressed batch.
                data, position = alone, 0
        return {**_fields(self._partition, letter), "batch": bytes(data), "position": position}

    def _read(self, offset: Offset) -> StoredBatch:
        stored = self._stored
        if stored is not None and 0 <= offset - stored.base_offset < stored.count:
            return stored
        self._stored = stored = batch_at(self._group, self._queue, self._partition, offset)
        self._decoded = None
        if stored.count > 1:
            with suppress(NotInstalled, ProtocolError):
                self._decoded = Batch(memoryview(stored.data), read_header(stored.data))
        self._read_bytes += len(self._decoded.data if self._decoded else stored.data)
        return stored


def _fields(partition: PartitionNumber, letter: DeadLetter) -> ops.LetterFacts:
    return {
        "partition": partition,
        "offset": letter.offset,
        "reason": letter.reason,
        "error": letter.error,
        "delivery_count": letter.delivery_count,
        "died_at": letter.died_at,
        "history": list(letter.history),
    }


def read_letters(
    group: Group, queue: QueueId, partition: PartitionNumber, letters: Sequence[DeadLetter]
) -> Iterator[dict[str, Any]]:
    """Decode the messages of `letters`, which must be in ascending order.

    Each stored batch is read once, and decoded only from its first to its last dead letter.

    Raises: ReplicaDamaged, Corrupted; NotInstalled if a batch's codec is missing.
    """
    position = 0
    while position < len(letters):
        first = Offset(letters[position].offset)
        found = batch_at(group, queue, partition, first)
        stored, base = Batch(memoryview(found.data)), found.base_offset
        end = bisect_left(letters, base + stored.count, key=lambda letter: letter.offset)
        part = first - base, letters[end - 1].offset + 1 - base
        bodies, keys, headers = stored.bodies(*part), stored.keys(*part), decoded_headers(stored, *part)
        times = stored.times[slice(*part)]
        arrivals = stored.due[slice(*part)] if stored.header.ttl == KEEPS_AGE else None
        for letter in letters[position:end]:
            at = letter.offset - first
            yield {
                **_fields(partition, letter),
                "body": bodies[at],
                "key": keys[at],
                "headers": headers[at],
                "timestamp": times[at],
                "arrived_at": (arrivals and arrivals[at]) or found.log_time,
            }
        position = end


def decoded_headers(stored: Batch, start: int, stop: int) -> list[dict[str, HeaderValue]]:
    """Decode headers, dropping malformed ones so that they block nothing. A publish does not validate them."""
    try:
        return stored.headers(start, stop)
    except ProtocolError:
        if stop - start == 1:
            return [{}]
    return [decoded_headers(stored, at, at + 1)[0] for at in range(start, stop)]
