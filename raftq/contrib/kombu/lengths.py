"""Enforces RabbitMQ's `x-max-length` and `x-max-length-bytes` for kombu, on the publisher's side.

As in RabbitMQ, only ready messages count, and only their payloads. The cluster does not know the
size of a payload, so the newest messages are measured and older ones are assumed to be alike.
"""

from contextlib import suppress
from typing import Final

from amqp.exceptions import MessageNacked

from raftq import AsyncClient, PartitionDescription, QueueDescription
from raftq.base.jumps import Jumps
from raftq.contrib.kombu import dead_letters, mapping
from raftq.contrib.kombu.arguments import QueueSettings
from raftq.contrib.kombu.queues import DeclaredQueues, has_consumers
from raftq.errors import OffsetOutOfRange, StaleReceipt

MEASURED_MAX: Final = 100
"""How many of a partition's newest messages are measured."""
_DROPPED_MAX: Final = 100
"""The most messages that one publish drops."""


def fitting(sizes: list[int], limit: int) -> int | None:
    """How many messages fit in `limit` bytes, given the newest sizes first. None means any number."""
    total = 0
    for count, size in enumerate(sizes):
        total += size
        if total > limit:
            return count
    return limit * len(sizes) // total if total else None


class LengthLimits:
    """The length limits, as one connection's publishes apply them."""

    def __init__(self, client: AsyncClient, queues: DeclaredQueues) -> None:
        self._client = client
        self._queues = queues
        self._sizes: dict[tuple[int, int], dict[int, int]] = {}
        """Queue id and partition -> offset -> size of the payload."""

    async def refuse_if_full(self, queue: str, settings: QueueSettings, body: bytes) -> None:
        """Refuse a message that would exceed a limit, and dead-letter it if so declared. Raises: MessageNacked."""
        found = await self._queues.describe(queue)
        if await self._surplus(found, settings, [mapping.payload_size(body)]) <= 0:
            return
        if settings.overflow == "reject-publish-dlx" and settings.dead_letter_exchange is not None:
            origin = dead_letters.refused_by(found.name)
            await self._client.send(self._queues.relay_queue, body, headers=origin)
        raise MessageNacked(f"queue {queue!r} has reached its x-max-length or x-max-length-bytes")

    async def drop_surplus(self, queue: str, settings: QueueSettings) -> None:
        client, found = self._client, await self._queues.describe(queue)
        if (surplus := await self._surplus(found, settings, [])) <= 0:
            return
        oldest = await client.receive(found.name, max_messages=min(surplus, _DROPPED_MAX))
        # With RabbitMQ, a worker would have taken these tasks before their countdown ended.
        if has_consumers(found) and any(mapping.has_countdown(each.body) for each in oldest):
            count = 0
        else:  # Consumers and other publishers may have shortened the queue meanwhile.
            found = await self._queues.describe(queue)
            count = max(await self._surplus(found, settings, [], taken=len(oldest)), 0)
        with suppress(StaleReceipt):
            await client.nack(oldest[count:], count=False)
        if settings.dead_letter_exchange is None:
            await client.ack(oldest[:count])
        else:
            await client.nack(oldest[:count], reject=True, reason=dead_letters.MAX_LENGTH)

    async def _surplus(self, found: QueueDescription, settings: QueueSettings, added: list[int], taken: int = 0) -> int:
        """Return how many messages exceed the limits, counting `added` payload sizes and `taken` received ones."""
        limits = [settings.max_length]
        if settings.max_bytes is not None:
            sizes = list(added)
            for partition in found.partitions:
                sizes += await self._newest_sizes(found, partition, taken)
            limits.append(fitting(sizes, settings.max_bytes))
        count = found.ready + taken + len(added)
        return count - min((limit for limit in limits if limit is not None), default=count)

    async def _newest_sizes(self, found: QueueDescription, partition: PartitionDescription, taken: int) -> list[int]:
        count = min(partition.subscriptions[found.subscription].ready + taken, MEASURED_MAX)
        end, key = partition.next_offset, (found.id, partition.partition)
        jumps = Jumps.of(partition.jumps)
        start = jumps.newest(range(partition.first_offset, end), count).start
        offsets = [offset for part in jumps.missing(start, end) for offset in range(*part)]
        known = self._sizes.get(key, {})
        sizes = {offset: known[offset] for offset in offsets if offset in known}
        if missing := [offset for offset in offsets if offset not in sizes]:
            reader = self._client.reader(
                found.name, partition=partition.partition, start=missing[0], follow=False, skip_duplicates=False
            )
            with suppress(OffsetOutOfRange):  # Consumed meanwhile.
                async for message in reader:
                    sizes[message.offset] = mapping.payload_size(message.body)
                    if message.offset >= missing[-1]:
                        break
        self._sizes[key] = sizes
        return [sizes[offset] for offset in reversed(offsets) if offset in sizes]
