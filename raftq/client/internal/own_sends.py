"""Checks, sizes and identifies messages as the producer does, for code that prepares or groups its own sends.

`SingleSend` stores a message once, however many processes send it, in a queue with or without a `dedup_window`.
"""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any

from raftq.base.ids import PartitionNumber
from raftq.client.client import BaseClient
from raftq.client.encryption import OVERHEAD_BYTES
from raftq.client.internal.control_requests import ControlRequests, router_of
from raftq.client.options import read_options
from raftq.client.producing.batch_splitting import fixed_partition
from raftq.client.producing.direct_sends import OneMessage
from raftq.client.producing.outgoing import BATCH_BYTES, BATCH_SHARE, SentBatch, checked_headers, checked_key, full_at
from raftq.client.producing.producer import Producer
from raftq.client.producing.producer_identity import ProducerIdentity
from raftq.client.producing.receipts import Receipt, receipt_at
from raftq.errors import Busy, ProducerFenced, QueueNotFound

__all__ = [
    "BATCH_BYTES",
    "BATCH_SHARE",
    "OneMessage",
    "SentBatch",
    "SingleSend",
    "check_send",
    "fixed_partition",
    "full_at",
    "receipt_at",
    "size_in_batch",
]


def check_send(
    *, key: object = None, headers: object = None, options: Mapping[str, Any] | None = None, now_us: int = 0
) -> None:
    """Refuse now the arguments that a send at the wall-clock time `now_us` would refuse. Raises: InvalidArgument."""
    if options is not None:
        read_options(options, now_us)
    checked_key(key)
    if headers is not None:
        checked_headers(headers)


def size_in_batch(body: bytes, key: bytes | None, headers: Mapping[str, Any] | None) -> int:
    """Return a message's size in a batch, if the client encrypts it. Raises: InvalidArgument for bad headers."""
    return len(body) + OVERHEAD_BYTES + len(key or b"") + len(checked_headers(headers))


@dataclass(frozen=True, slots=True, kw_only=True)
class SingleSend:
    """The send of one message. `name` is the same in its repeats, and in no other send.

    Each sender opens the same named producer in the message's partition, and in no other. That fences the other
    senders, and tells whether one of them has stored the message already.
    """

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
