"""Stores a message once, however many processes send it, in a queue with or without a `dedup_window`.

Each sender opens the same named producer in the message's partition, and in no other. That fences the other
senders, and tells whether one of them has stored the message already.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from raftq.base.ids import PartitionNumber
from raftq.client.client import BaseClient
from raftq.client.internal.requests import ControlRequests, router_of
from raftq.client.producing.identity import ProducerIdentity
from raftq.client.producing.many import fixed_partition
from raftq.client.producing.producer import Producer
from raftq.client.producing.receipts import Receipt, receipt_at
from raftq.errors import Busy, ProducerFenced, QueueNotFound

__all__ = ["SingleSend"]


@dataclass(frozen=True, slots=True, kw_only=True)
class SingleSend:
    """The send of one message. `name` is the same in its repeats, and in no other send."""

    client: BaseClient[Any]
    queue: str
    queue_id: int
    name: str

    async def run(
        self, send: Callable[[Producer], Awaitable[Receipt]], *, key: bytes | None, dedup_id: str | None
    ) -> Receipt:
        """Call `send`, whose message has this key and id, unless it is stored. Raises: RaftqError.

        The receipt of a repeat has only the partition and offset.
        """
        router, seconds = router_of(self.client), self.client.timeout
        info = await router.current_queue(self.queue, seconds)
        if info.id != self.queue_id:
            raise QueueNotFound(f"queue {self.queue!r} was deleted and created again")
        partition = fixed_partition(key, dedup_id, len(info.groups))
        if partition is None:
            partition = fixed_partition(None, self.name, info.config.get("min_partitions") or len(info.groups))
        assert partition is not None
        back_off = ControlRequests(self.client).start_retries()
        while True:
            identities = [
                ProducerIdentity(router, info, PartitionNumber(number), self.name if number == partition else None)
                for number in range(len(info.groups))
            ]
            await identities[partition].take_over(seconds)
            if identities[partition].next_sequence:
                return receipt_at(partition, identities[partition].last_offset, None)
            producer = self.client.producer(self.queue, name=self.name)
            producer.keyless_partition = partition
            producer.start(info, identities)
            try:
                return await send(producer)
            except ProducerFenced:
                await back_off(Busy("another process is sending the same message", outcome="unknown"))
