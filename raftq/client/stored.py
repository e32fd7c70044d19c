"""Reads the one message at a position, without consuming it."""

from typing import Any, NamedTuple

from raftq.batch import Batch
from raftq.client.client import BaseClient
from raftq.client.message import BaseMessage, Source, messages_of
from raftq.client.producing.outgoing import stored_batch
from raftq.client.producing.receipts import Receipt, receipt_at
from raftq.client.reading.absent import Absent
from raftq.client.reading.partition import reader_target
from raftq.client.reading.requests import QueueReads
from raftq.ids import Offset, Partition


class StoredMessage(NamedTuple):
    """With the `receipt`, later calls reach this message and none that takes its position."""

    message: BaseMessage
    receipt: Receipt
    is_absent: bool
    """Readers no longer get it, as after `delete_key` or a promotion. It still has a status, but must not be shown."""


async def read_stored(
    client: BaseClient[Any], queue: str, *, partition: int, offset: int
) -> StoredMessage | None:
    """None if the queue does not have that message, or no longer. Raises: RaftqError."""
    router = client._router  # noqa: SLF001 - a part of the client, outside its public API.
    info = await router.recent_queue(queue, client.timeout)
    if partition >= len(info.groups):
        return None
    number, start = Partition(partition), Offset(offset)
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
    source = Source(
        reader_target(info, number), client, batch, stored, 0, 0, start, Offset(start + 1)
    )
    [message] = messages_of(source, BaseMessage)
    if (decrypt := await reads.opener()) is not None:
        message.body = decrypt(message.body)
    identity = stored_batch(router.cluster, data, number, stored.base_offset)
    is_absent = offset in Absent.of_reply(reply, await reads.skipped(number)).offsets()
    return StoredMessage(message, receipt_at(partition, offset, identity), is_absent)
