"""Reads the messages of one key from a log with `index_keys`, a page at a time.

The node looks up the key's hash, and returns whole batches with the offsets that have that hash. The key's
*version* is the last such offset in the partition.

Rules:

1. The first page fixes the version, and later pages leave out what was appended since. Otherwise the
   caller would get messages that are newer than the version that it passes to `expected_versions`.
2. If retention advances between two pages, the messages that it has removed are dropped from the result
   too. Otherwise the result could have old and new messages, and lack some between them.
3. Each message's key is compared with the wanted one, because two keys can have the same hash.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Generic

from raftq.batch import Batch, key_hash
from raftq.client.compat import older_nodes
from raftq.client.message import AnyMessage, Source, messages_of
from raftq.client.options import OFFSET_MAX, shown
from raftq.client.reading.partition import Unpacking, reader_target
from raftq.client.reading.requests import QueueReads
from raftq.client.transport.queue_info import QueueInfo
from raftq.client.transport.routing import Router
from raftq.errors import InvalidArgument, ProtocolError, QueueNotFound
from raftq.ids import Micros, Offset, Partition
from raftq.limits import MAX_KEY_BYTES
from raftq.placement.partitioner import partition_for
from raftq.wire import operations as ops
from raftq.wire.reading import StoredBatch


@dataclass(frozen=True, slots=True)
class KeyHistory(Generic[AnyMessage]):
    """The result of `read_key`.

    Attributes:
        messages: The key's messages that were asked for.
        version: An opaque token for `expected_versions`, or None if the key was never written. It is
            the current one, whatever `after` and `limit` were. A key without messages may have one.
    """

    messages: list[AnyMessage]
    version: int | None


@dataclass(frozen=True, slots=True)
class KeyRead(Generic[AnyMessage]):
    """One call of `read_key`."""

    key: bytes
    after: int | None
    limit: int | None
    reverse: bool
    unpacking: Unpacking[AnyMessage]

    def __post_init__(self) -> None:
        if not isinstance(self.key, bytes) or not 0 < len(self.key) <= MAX_KEY_BYTES:
            raise InvalidArgument(f"key must be 1 to {MAX_KEY_BYTES} bytes, not {shown(self.key)}")
        _check_optional_number("after", self.after, lowest=-1)
        _check_optional_number("limit", self.limit, lowest=0)

    async def run(self, router: Router, log: str, seconds: float) -> KeyHistory[AnyMessage]:
        info = await router.queue(log, seconds)
        while True:
            try:
                return await self._read(QueueReads(router, info, seconds))
            except (InvalidArgument, QueueNotFound):
                # `info` may come from the client's cache, and describe a queue that has since been
                # deleted and created again. The read then starts over in the new queue.
                current = await router.current_queue(log, seconds)
                if current.id == info.id:
                    raise
                info = current
            except ProtocolError as error:
                if older_nodes.lacks_operation(error):
                    raise older_nodes.too_old("this node cannot read by key") from error
                raise

    async def _read(self, reads: QueueReads) -> KeyHistory[AnyMessage]:
        info = reads.info
        partition = partition_for(self.key, len(info.groups))
        limit = OFFSET_MAX if self.limit is None else self.limit
        messages: list[AnyMessage] = []
        version: int | None = None
        retained_from = 0
        # The offsets that are left to search narrow with each page: from below, or in reverse from above.
        start = 0
        stop = OFFSET_MAX
        continue_after = self.after
        while True:
            if continue_after is not None:
                if self.reverse:
                    stop = max(continue_after, 0)
                else:
                    start = min(continue_after + 1, stop)
            request = ops.READ_KEY(
                name=info.name,
                id=info.id,
                partition=partition,
                key_hash=key_hash(self.key),
                start=start,
                stop=stop,
                limit=limit - len(messages),
                reverse=bool(self.reverse),
            )
            page = await reads.key_page(partition, request)
            if version is None and page["version"] is not None:  # See rule 1.
                version = page["version"]
                stop = min(stop, version + 1)
            if page["first"] > retained_from:  # See rule 2.
                retained_from = page["first"]
                messages = [message for message in messages if message.offset >= retained_from]
            for row in page["batches"]:
                messages += self._unpack(info, partition, row)
            continue_after = page["last"]
            if continue_after is None or len(messages) >= limit:
                break
        decrypt = await reads.opener() if messages else None
        if decrypt is not None:
            for message in messages:
                message.body = decrypt(message.body)
        return KeyHistory(messages, version)

    def _unpack(
        self, info: QueueInfo, partition: Partition, row: ops.KeyBatch
    ) -> Iterator[AnyMessage]:
        unpacking = self.unpacking
        base_offset, log_time, data, offsets = row
        batch = Batch(data)
        stored = StoredBatch(partition, Offset(base_offset), Micros(log_time), data)
        target = reader_target(info, partition)
        for offset in map(Offset, offsets):
            is_in_batch = 0 <= offset - base_offset < batch.count
            if batch.header.queue != info.id or not is_in_batch:
                raise ProtocolError("a batch of another queue or offset was read")
            # The two zeros are the delivery and the delivery count, which a read does not have.
            source = Source(
                target, unpacking.settler, batch, stored, 0, 0, offset, Offset(offset + 1)
            )
            if source.key(offset) == self.key:  # See rule 3.
                unpacking.times.saw(source.latest_us)
                yield from messages_of(source, unpacking.kind)


def _check_optional_number(name: str, value: int | None, *, lowest: int) -> None:
    if value is None:
        return
    # `isinstance` would let True and False through.
    if type(value) is not int or not lowest <= value < 1 << 64:
        raise InvalidArgument(
            f"{name} must be None or a whole number from {lowest}, not {shown(value)}"
        )
