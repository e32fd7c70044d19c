"""The demo's producer. It keeps several chunks in flight, and records each acknowledgement.

A chunk's messages go to several partitions. Each run of consecutive offsets in one partition and
one log entry becomes a row of the ledger: the record of acknowledged sends that the audit compares with
the nodes' logs.
"""

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from itertools import pairwise
from typing import Final

from raftq.cli.demo.input import FileManifest, MessageChunk
from raftq.cli.demo.record import SeenMessages, digest
from raftq.client.client import AsyncClient
from raftq.client.producing.producer import Producer
from raftq.client.producing.receipts import Receipt
from raftq.embedded.ledger import NO_GROUP, LedgerRow, digest_of
from raftq.errors import RaftqError

CHUNK_MESSAGES: Final = 2_000
CHUNKS_IN_FLIGHT: Final = 12
"""Enough to keep every partition busy, and few enough that acknowledgements arrive every few ms."""

PRODUCER_NAME: Final = "raftq-demo"


class DemoPublisher:
    """Publishes the input. Its attributes can be read while it runs."""

    def __init__(self, client: AsyncClient, queue: str, queue_id: int) -> None:
        self.record = SeenMessages()
        self.rows: list[LedgerRow] = []
        self.manifests: dict[bytes, FileManifest] = {}
        self.messages = 0
        """Sent so far, acknowledged or not."""
        self.failures: list[RaftqError] = []
        self.seconds = 0.0
        self.acknowledged_at: dict[int, list[float]] = {}
        """The times of each partition's acknowledgements, in monotonic seconds."""
        self._client = client
        self._queue = queue
        self._queue_id = queue_id

    async def run(
        self,
        chunks: Iterable[MessageChunk],
        *,
        half: int,
        half_way: Callable[[], Awaitable[None]],
        progress: Callable[[], None],
    ) -> None:
        """Send all chunks, and call `half_way` once `half` messages have been sent.

        The error of a failed send is kept in `failures`, and its messages count as unacknowledged.
        """
        begun = time.monotonic()
        in_flight: deque[asyncio.Task[None]] = deque()
        async with self._client.producer(self._queue, name=PRODUCER_NAME) as producer:
            for chunk in chunks:
                self.messages += len(chunk.bodies)
                self.manifests |= {manifest.name: manifest for manifest in chunk.manifests}
                task = asyncio.create_task(self._send(producer, chunk))
                in_flight.append(task)
                # Let the task queue its batches before those of the next chunk.
                await asyncio.sleep(0)
                if self.messages - len(chunk.bodies) < half <= self.messages:
                    await half_way()
                if len(in_flight) >= CHUNKS_IN_FLIGHT:
                    await in_flight.popleft()
                    progress()
            while in_flight:
                await in_flight.popleft()
                progress()
        self.seconds = time.monotonic() - begun

    async def _send(self, producer: Producer, chunk: MessageChunk) -> None:
        try:
            receipts = await producer.send_many(chunk.bodies, keys=chunk.keys, headers=chunk.headers)
        except RaftqError as error:
            self.failures.append(error)
            return
        now = time.monotonic()
        self._note(receipts, chunk.bodies, now)

    def _note(self, receipts: Sequence[Receipt], bodies: list[bytes], now: float) -> None:
        """Record the receipts of one chunk, and add a ledger row for each run of consecutive offsets."""
        note = self.record.note
        first = 0
        previous = receipts[0]
        for position, receipt in enumerate(receipts):
            partition, offset = receipt.partition, receipt.offset
            note(partition, offset, digest(bodies[position]))
            if position and (
                partition != previous.partition or offset != previous.offset + 1 or receipt.index != previous.index
            ):
                self._add_row(receipts[first], bodies[first:position], now)
                first = position
            previous = receipt
        self._add_row(receipts[first], bodies[first:], now)

    def _add_row(self, receipt: Receipt, bodies: list[bytes], now: float) -> None:
        self.acknowledged_at.setdefault(receipt.partition, []).append(now)
        self.rows.append(
            LedgerRow(
                queue=self._queue_id,
                partition=receipt.partition,
                base_offset=receipt.offset,
                count=len(bodies),
                group=NO_GROUP,
                term=receipt.term,
                index=receipt.index,
                chain=receipt.chain.hex(),
                digest=digest_of(bodies),
                bytes=sum(map(len, bodies)),
            )
        )

    def busiest_partition(self) -> int:
        """The partition with the most acknowledged messages; 0 before there are any."""
        counts = self.record.partitions()
        return max(sorted(counts), key=lambda partition: counts[partition], default=0)

    def longest_gap(self, since: float) -> float | None:
        """The longest gap between a partition's acknowledgements that ends at or after `since`.

        None if there is no such gap.
        """
        gaps = [
            after - before
            for times in self.acknowledged_at.values()
            for before, after in pairwise(times)
            if after >= since
        ]
        return max(gaps, default=None)
