"""Reads messages by their positions, without consuming them."""

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from raftq.base.batch import Batch
from raftq.base.ids import Offset, PartitionNumber
from raftq.base.jumps import Jumps
from raftq.client.client import BaseClient
from raftq.client.encryption import open_message
from raftq.client.internal.control_requests import router_of
from raftq.client.message import BaseMessage, BatchSource, messages_of
from raftq.client.producing.outgoing import stored_batch
from raftq.client.producing.receipts import Receipt, receipt_at
from raftq.client.reading.absent_offsets import AbsentOffsets
from raftq.client.reading.partition_reader import reader_target
from raftq.client.reading.queue_reads import PartitionExtent, QueueReads
from raftq.errors import RaftqError

__all__ = ["StoredBodies", "StoredMessage", "read_stored"]

_READ_BYTES: Final = 512 * 1024


class StoredMessage(NamedTuple):
    """A message read from the log. Its `receipt` never names a later message at the same position."""

    message: BaseMessage
    receipt: Receipt
    is_absent: bool
    """Whether readers no longer get it, as after `delete_key` or a failover to a standby.

    It still has a status, but must not be shown."""


async def read_stored(client: BaseClient[Any], queue: str, *, partition: int, offset: int) -> StoredMessage | None:
    """Return the decrypted message at a position, or None if the log lacks it. Raises: RaftqError."""
    router = router_of(client)
    info = await router.recent_queue(queue, client.timeout)
    if partition >= len(info.groups):
        return None
    number, start = PartitionNumber(partition), Offset(offset)
    reads = QueueReads(router, info, client.timeout)
    reply = await reads.raw_read(number, start, max_bytes=1)
    if offset < reply.first_offset or not reply.batches:
        return None
    stored = reply.batches[0]
    data = bytes(stored.data)
    batch = Batch(data)
    if not stored.base_offset <= offset < stored.base_offset + batch.count:
        return None
    # The two zeros are the delivery and the delivery count, which a read does not have.
    source = BatchSource(reader_target(info, number), client, batch, stored, 0, 0, start, Offset(start + 1))
    [message] = messages_of(source, BaseMessage)
    if (decrypt := await reads.opener()) is not None:
        open_message(message, decrypt)
    identity = stored_batch(router.cluster, data, number, stored.base_offset)
    is_absent = offset in AbsentOffsets.of_reply(reply, await reads.skipped(number)).offsets()
    return StoredMessage(message, receipt_at(partition, offset, identity), is_absent)


class KeyedBody(NamedTuple):
    """A stored message that has a key."""

    offset: int
    key: bytes
    body: bytes | None
    """None if this client cannot decrypt it."""


class StoredBodies:
    """Reads bodies, also of dropped duplicates, in a partition that the client has just sent to.

    Its methods raise `RaftqError`.
    """

    def __init__(self, client: BaseClient[Any], queue: str, partition: int) -> None:
        self._router = router_of(client)
        self._seconds = client.timeout
        self._queue = queue
        self._partition = PartitionNumber(partition)
        self._last_batch: dict[int, bytes] = {}
        """Its bodies by offset. A node sends a whole batch for each of its messages."""

    async def at(self, offset: int) -> bytes | None:
        """Return the body at this offset, if the log still has it."""
        reads = await self._reads()
        if offset not in self._last_batch:
            reply = await reads.raw_read(self._partition, Offset(offset), max_bytes=1)
            for stored in reply.batches[:1]:
                self._last_batch = dict(enumerate(Batch(stored.data).bodies(), stored.base_offset))
        body = self._last_batch.get(offset)
        decrypt = await reads.opener()
        return body if body is None or decrypt is None else decrypt(body)

    async def extent(self) -> PartitionExtent:
        """Return the offsets that the partition holds, and its jumps."""
        reads = await self._reads()
        return await reads.extent(self._partition)

    async def with_keys(self, offsets: range, jumps: Jumps, *, bytes_max: int) -> list[KeyedBody] | None:
        """Return the messages at these offsets that have a key, or None if `bytes_max` does not reach their end."""
        reads = await self._reads()
        decrypt = await reads.opener()
        found: list[KeyedBody] = []
        start = jumps.skip(offsets.start)
        bytes_left = bytes_max
        while start < offsets.stop:
            if bytes_left <= 0:
                return None
            reply = await reads.raw_read(self._partition, Offset(start), max_bytes=min(bytes_left, _READ_BYTES))
            if not reply.batches:
                return None
            for stored in reply.batches:
                batch = Batch(stored.data)
                bytes_left -= len(stored.data)
                messages = zip(batch.keys(), batch.bodies(), strict=True)
                for offset, (key, body) in enumerate(messages, stored.base_offset):
                    if key is not None and offset in offsets:
                        found.append(KeyedBody(offset, key, _opened(body, decrypt)))
                start = jumps.skip(stored.base_offset + batch.count)  # A response ends at a jump.
        return found

    async def _reads(self) -> QueueReads:
        info = await self._router.queue(self._queue, self._seconds)
        return QueueReads(self._router, info, self._seconds)


def _opened(body: bytes, decrypt: Callable[[bytes], bytes] | None) -> bytes | None:
    try:
        return body if decrypt is None else decrypt(body)
    except RaftqError:
        return None
