"""A benchmark driver that speaks raftq's wire protocol directly, to show what the nodes can take.

For each unbatched message the public client assigns sequence numbers, retries, follows leaders and
coalesces. That costs more CPU than the nodes spend on it, and here they share the cores. Consumers
still use the public client.
"""

import asyncio
from collections.abc import Sequence
from pathlib import Path
from secrets import randbits
from typing import Any, ClassVar

from raftq.base import batch
from raftq.base.ids import PartitionNumber, ProducerId, QueueId
from raftq.base.limits import PRODUCER_WINDOW
from raftq.base.wire import errors, handshake, requests
from raftq.base.wire.connection import PONG
from raftq.base.wire.frames import HEADER, HEADER_BYTES, FrameKind, encode_frame
from raftq.bench.brokers.driver import NotMeasured, queue_name
from raftq.bench.brokers.job_queue import QueueFeatures
from raftq.bench.brokers.links import TIMEOUT_SECONDS, SocketLink
from raftq.bench.brokers.ours import Raftq
from raftq.client.producing.outgoing import BATCH_BYTES
from raftq.client.producing.producer import DEFAULT_WINDOW
from raftq.embedded.address import parse_address
from raftq.errors import ConnectionFailed

_TIMEOUT_MS = int(TIMEOUT_SECONDS * 1_000)


class WireLink(SocketLink):
    """One connection, and one producer that publishes over it."""

    def __init__(self, queue: QueueId, message_bytes: int) -> None:
        super().__init__()
        self._queue = queue
        self._bodies = [b"x" * message_bytes] * _batch_of(message_bytes)
        self._producer = ProducerId(randbits(63) | 1)
        self._sequence = 0
        self._stream = 0
        self._in_flight = 0
        self._waiting: list[bytes] = []
        """Messages beyond the producer's window. They go as one batch after the next response."""
        self._rest = b""
        self._welcome: asyncio.Future[None] = self._loop.create_future()

    async def _open(self, port: int) -> None:
        await super()._open(port)
        hello = handshake.encode_hello(handshake.Hello(handshake.VERSIONS, (), "bench"))
        self.transport.writelines(encode_frame(FrameKind.HELLO, 1, hello))
        await self.response(self._welcome)

    def publish(self, count: int) -> None:
        while count:
            bodies = self._bodies[:count]
            self._publish(bodies)
            count -= len(bodies)

    def send(self, bodies: Sequence[bytes]) -> None:
        for body in bodies:
            self._publish([body])

    def _publish(self, bodies: Sequence[bytes]) -> None:
        if self._in_flight == PRODUCER_WINDOW:  # The most batches that a node deduplicates.
            self._waiting += bodies
            return
        self._in_flight += 1
        if len(bodies) == 1:
            data = batch.encode_one(
                bodies[0],
                queue=self._queue,
                partition=PartitionNumber(0),
                producer=self._producer,
                epoch=0,
                sequence=self._sequence,
                time=0,
            )
        else:
            data = batch.encode(
                bodies,
                queue=self._queue,
                partition=PartitionNumber(0),
                producer=self._producer,
                sequence=self._sequence,
            )
        self._sequence += len(bodies)
        self._stream = self._stream % 0xFFFF_FFFF + 1
        publish = requests.Publish(requests.ACKS_QUORUM, _TIMEOUT_MS, data)
        frame = encode_frame(FrameKind.PUBLISH, self._stream, *requests.encode_publish(publish))
        self.transport.write(b"".join(frame))

    def data_received(self, data: bytes) -> None:
        data = self._rest + data if self._rest else data
        position = acknowledged = 0
        while len(data) - position >= HEADER_BYTES:
            length, _, kind, _, _ = HEADER.unpack_from(data, position)
            body, end = position + HEADER_BYTES, position + 4 + length
            if end > len(data):
                break
            position = end
            if kind == FrameKind.PUBLISHED:
                acknowledged += requests.decode_published(memoryview(data)[body:end]).count
                self._in_flight -= 1
            elif kind == FrameKind.PING:
                self.transport.write(PONG)
            elif kind == FrameKind.WELCOME:
                self._welcome.set_result(None)
            elif kind == FrameKind.ERROR:
                self.fail(f"refused: {errors.decode_error(memoryview(data)[body:end])}")
                return
        self._rest = data[position:]
        if self._waiting:
            waiting, self._waiting = self._waiting, []
            self._publish(waiting)
        if acknowledged:
            self.acknowledged(acknowledged)


def _batch_of(message_bytes: int) -> int:
    """How many messages of that size go into one batch."""
    return max(BATCH_BYTES // message_bytes, 1)


class WireRaftq(Raftq):
    """The same nodes, with `WireLink` publishers."""

    name: ClassVar[str] = "raftq-wire"

    def require(self, _features: QueueFeatures) -> None:
        raise NotMeasured("this workload uses the public client; see raftq")

    async def prepare_log(self) -> None:
        self.require(QueueFeatures())

    async def prepare_singles(self) -> None:
        self.require(QueueFeatures())

    async def start(self, directory: Path, **settings: Any) -> None:
        """Also wait until the leaders are balanced, because links do not follow a new leader."""
        await super().start(directory, **settings)
        await self.until_balanced()

    def shapes(self, message_bytes: int) -> Sequence[tuple[int, int]]:
        """Use the public client's window of batches. Nodes would refuse a much larger one."""
        return ((1, DEFAULT_WINDOW * _batch_of(message_bytes)),)

    async def connect(self, message_bytes: int, queue: int = 0) -> WireLink:
        async with self.client() as client:
            described = await client.describe_queue(queue_name(queue))
        leader = described.partitions[0].leader
        if leader is None:
            raise ConnectionFailed("the queue has no leader now")
        port = parse_address(self.nodes.addresses[leader].clients).port
        return await WireLink(QueueId(described.id), message_bytes).connect(port)
