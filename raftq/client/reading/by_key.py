"""Reads the messages of one key, a page at a time."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Generic

from raftq.batch import Batch, key_hash
from raftq.client.compat import older_nodes
from raftq.client.message import AnyMessage, Source, Target, messages_of
from raftq.client.options import OFFSET_MAX, shown
from raftq.client.reading.partition import Unpacking
from raftq.client.reading.requests import QueueReads
from raftq.client.transport.queue_info import QueueInfo
from raftq.client.transport.routing import Router
from raftq.errors import InvalidArgument, ProtocolError, QueueNotFound
from raftq.ids import Micros, Offset, Partition, SessionId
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
        for name, value, low in ("after", self.after, -1), ("limit", self.limit, 0):
            if value is not None and not (type(value) is int and low <= value < 1 << 64):
                raise InvalidArgument(
                    f"{name} must be None or a whole number from {low}, not {shown(value)}"
                )

    async def run(self, router: Router, log: str, seconds: float) -> KeyHistory[AnyMessage]:
        info = await router.queue(log, seconds)
        while True:
            try:
                return await self._read(QueueReads(router, info, seconds))
            except (InvalidArgument, QueueNotFound):  # The queue may have been created again.
                known, info = info, await router.current_queue(log, seconds)
                if info.id == known.id:
                    raise
            except ProtocolError as error:
                if older_nodes.lacks_operation(error):
                    raise older_nodes.too_old("this node cannot read by key") from error
                raise

    async def _read(self, reads: QueueReads) -> KeyHistory[AnyMessage]:
        """The first page fixes the version. Later ones leave out what was appended since."""
        info, messages = reads.info, list[AnyMessage]()
        number = partition_for(self.key, len(info.groups))
        limit = OFFSET_MAX if self.limit is None else self.limit
        start, stop, last, first = 0, OFFSET_MAX, self.after, 0
        version: int | None = None
        while True:
            if last is not None:
                start, stop = (0, max(last, 0)) if self.reverse else (min(last + 1, stop), stop)
            request = ops.READ_KEY(
                name=info.name, id=info.id, partition=number, key_hash=key_hash(self.key),
                start=start, stop=stop, limit=limit - len(messages), reverse=bool(self.reverse),
            )  # fmt: skip
            page = await reads.key_page(number, request)
            if version is None and (version := page["version"]) is not None:
                stop = min(stop, version + 1)
            if page["first"] > first:  # A trim between two pages must not leave a gap.
                first = page["first"]
                messages = [each for each in messages if each.offset >= first]
            for row in page["batches"]:
                messages += self._unpack(info, number, row)
            if (last := page["last"]) is None or len(messages) >= limit:
                break
        if messages and (decrypt := await reads.opener()):
            for message in messages:
                message.body = decrypt(message.body)
        return KeyHistory(messages, version)

    def _unpack(
        self, info: QueueInfo, number: Partition, row: ops.KeyBatch
    ) -> Iterator[AnyMessage]:
        kind, settler, times, _ = self.unpacking
        base, log_time, data, offsets = row
        batch, stored = Batch(data), StoredBatch(number, Offset(base), Micros(log_time), data)
        target = Target(info.name, info.id, "", info.groups[number], SessionId(0))
        for offset in map(Offset, offsets):
            if batch.header.queue != info.id or not 0 <= offset - base < batch.count:
                raise ProtocolError("a batch of another queue or offset was read")
            source = Source(target, settler, batch, stored, 0, 0, offset, Offset(offset + 1))
            if source.key(offset) == self.key:
                times.saw(source.latest_us)
                yield from messages_of(source, kind)
