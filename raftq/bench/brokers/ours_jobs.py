"""The benchmarks' `JobQueue` for raftq: sends, works off and fails jobs through the public client."""

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any, Final, NamedTuple

from raftq.bench.brokers.job_queue import (
    RETRY_SECONDS,
    WAIT_SECONDS,
    DeliveryCheck,
    Failure,
    JobSender,
    QueueFeatures,
    job_numbers,
)
from raftq.client.client import AsyncClient
from raftq.errors import StaleReceipt, Timeout

BATCH_MESSAGES: Final = {100: 10_000, 1_024: 2_000, 16_384: 125}
"""Messages per `send_many`, by their size in bytes."""
_RECEIVE_MESSAGES: Final = 1_000
_DEDUP_SECONDS: Final = 3_600
_NACKS: Final[dict[Failure, dict[str, Any]]] = {"retry": {"delay": RETRY_SECONDS}, "reject": {"reject": True}}
_REASON: Final = "OperationalError: the database is not accepting connections"


class _RaftqSender(NamedTuple):
    client: AsyncClient
    queue: str

    async def send(self, body: bytes) -> object:
        return await self.client.send(self.queue, body)

    async def send_many(self, bodies: Sequence[bytes], **options: Any) -> object:
        return await self.client.send_many(self.queue, bodies, **options)


class RaftqQueue(NamedTuple):
    """A queue of the cluster at `url`."""

    url: str
    name: str

    def _client(self) -> AsyncClient:
        return AsyncClient(self.url, timeout=WAIT_SECONDS)

    async def create(self, features: QueueFeatures) -> None:
        options: dict[str, Any] = {"partitions": features.partitions}
        if features.priorities > 1:
            options["priorities"] = features.priorities
        if features.key_order:
            options["ordering"] = "key"
        if features.dedup:
            options["dedup_window"] = _DEDUP_SECONDS
        if features.colocate_with:
            options["colocate_with"] = features.colocate_with
        async with self._client() as client:
            await client.create_queue(self.name, **options)
            if quota := features.quota_bytes_per_second:
                await client.set_quota(queue=self.name, bytes_per_second=quota)

    def batch_messages(self, message_bytes: int) -> int:
        return BATCH_MESSAGES[message_bytes]

    @asynccontextmanager
    async def sender(self) -> AsyncIterator[JobSender]:
        client = await self._client().connect()
        try:
            yield _RaftqSender(client, self.name)
        finally:
            await client.close(flush=False)

    async def work(self, _number: int, handle: Callable[[bytes], None], ready: Callable[[], None]) -> None:
        async with AsyncClient(self.url) as client, client.consumer(self.name) as consumer:
            ready()
            async for message in consumer:
                handle(message.body)
                await message.ack()

    async def drain(self, check: DeliveryCheck, failure: Failure | None = None) -> None:
        async with self._client() as client:
            while check.missing:
                batch = await client.receive(self.name, max_messages=_RECEIVE_MESSAGES, wait=WAIT_SECONDS)
                if not batch:
                    raise Timeout(f"only {check}")
                numbers = job_numbers([message.body for message in batch])
                check.add(numbers)
                if failure is None:
                    await client.ack(batch)
                    continue
                jobs = list(zip(numbers, batch, strict=True))
                # A delivery that ended meanwhile comes again, and counts as a duplicate.
                with suppress(StaleReceipt):
                    await client.ack([message for number, message in jobs if not number % 2])
                with suppress(StaleReceipt):
                    failed = [message for number, message in jobs if number % 2]
                    await client.nack(failed, reason=_REASON, **_NACKS[failure])

    async def count_failed(self) -> int:
        async with self._client() as client:
            counts = (await client.describe_queue(self.name)).subscriptions["default"]
        return counts.delayed + counts.dead
