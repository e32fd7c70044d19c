"""Extends the raftq client with the requests that only the Spark sink, export and replay make.

They inspect and fence named producers, whose sequence numbers make retried tasks idempotent, and list the
messages that are unsettled or dead. `Connection.client` creates this client.
"""

from collections.abc import AsyncIterator
from operator import itemgetter
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from raftq.base.ids import ProducerId
from raftq.base.wire import operations as ops
from raftq.client.encryption import Keyring, Open, QueueFacts
from raftq.client.partitions import PartitionClient
from raftq.client.transport.queue_info import QueueInfo
from raftq.federation.copying.paging import PagedRanges

_COUNTER_OPENER: Final = 1
_PAGE_DEAD_LETTERS: Final = 500


class ProducerPosition(NamedTuple):
    """How far a named producer has come in one partition."""

    producer: int
    next_sequence: int
    last_offset: int


def producer_id(name: str) -> int:
    """The id in the batches of the producer `name`."""
    return xxh3_64_intdigest(name.encode()) or 1


class _NoDecryption(Keyring):
    def unscoped_opener(self, queue: QueueFacts) -> Open:  # noqa: ARG002
        return lambda body: body


class PipelineClient(PartitionClient):
    """The client of drivers and executors."""

    def leave_bodies_encrypted(self) -> None:
        """From now on, receive messages as they are stored, so that no key is needed."""
        self._router.keyring = _NoDecryption(None, self._outside.entropy)

    async def counter(self, queue: QueueInfo, partition: int, name: str, minimum: int = 0) -> int:
        """Atomically raise a counter to at least `minimum`, and return its value.

        A counter is the sequence number of a producer that never publishes. Everyone opens it with the
        same instance id (`opener`), so nobody is fenced. It starts at 0, and again after 7 idle days.
        """
        reply = await self._open(queue, partition, producer_id(name), _COUNTER_OPENER, minimum=minimum)
        return int(reply["last_sequence"]) + 1

    async def producer_state(self, queue: QueueInfo, partition: int, name: str) -> ProducerPosition | None:
        """Read a named producer's position without fencing it. Returns None if it does not exist."""
        # With its id as the opener, a producer that this request creates counts as unnamed, and can be evicted.
        producer = producer_id(name)
        reply = await self._open(queue, partition, producer, producer)
        if reply["opened"]:
            return None
        return ProducerPosition(producer, reply["last_sequence"] + 1, reply["last_offset"])

    async def open_producer(
        self, queue: QueueInfo, partition: int, name: str, *, opener: int, epoch: int
    ) -> ops.ProducerState:
        """Fence a named producer's earlier instances if its epoch is still `epoch`. No real epoch is 0."""
        return await self._open(queue, partition, producer_id(name), opener, epoch=epoch)

    async def _open(
        self, queue: QueueInfo, partition: int, producer: int, opener: int, *, minimum: int = 0, epoch: int = 0
    ) -> ops.ProducerState:
        group = self._router.latest(queue).groups[partition]
        request = ops.OPEN_PRODUCER(
            queue=queue.id,
            partition=partition,
            min_sequence=minimum or None,
            producer=ProducerId(producer),
            opener=opener,
            epoch=epoch,
        ).without_nulls()
        return await self._router.call(request, self.timeout, group=group)

    async def unsettled(self, queue: QueueInfo, partition: int, start: int) -> list[range]:
        """The offsets from `start` on that a subscription still needs, dead letters included."""
        request = ops.UNSETTLED(name=queue.name, partition=partition, start=start)
        return (await PagedRanges(itemgetter("ranges"), start).fetch(self, request)).ranges

    async def dead_offsets(
        self, queue: QueueInfo, partition: int, subscription: str, start: int
    ) -> AsyncIterator[tuple[int, int, str]]:
        """The offset, delivery count and reason of dead letters from `start` on. Needs no key."""
        page = ops.ListLetters(
            name=queue.name, subscription=subscription, partition=partition, limit=_PAGE_DEAD_LETTERS
        )
        after = start - 1
        while letters := (await self._call(ops.DEAD_LETTERS(**page | {"after_offset": after})))["letters"]:
            for letter in letters:
                yield letter["offset"], letter["delivery_count"], letter["reason"]
            after = letters[-1]["offset"]
