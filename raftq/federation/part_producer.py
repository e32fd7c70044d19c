"""The producer that a federated client uses for one part of a queue.

If the part moves to another cluster with its state (an exact move), the producer resends there the batches
whose outcome it does not know.

Producers' sequence numbers move with a partition. So such a batch is sent there under its old
numbers: the partition recognizes a duplicate, stores the next batch, and refuses any other.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any, NamedTuple

from raftq.base.batch import read_header, with_queue
from raftq.base.ids import PartitionNumber, QueueId
from raftq.client.hybrid_clock import HybridClock
from raftq.client.ports import SECOND_US
from raftq.client.producing.encoding import Envelope
from raftq.client.producing.identity import ProducerIdentity
from raftq.client.producing.many import Results, after_splits
from raftq.client.producing.outgoing import OutgoingBatch
from raftq.client.producing.producer import Producer, too_large_error
from raftq.client.producing.receipts import Receipts
from raftq.client.producing.send_queue import SendQueue
from raftq.client.transport.queue_info import QueueInfo
from raftq.client.transport.routing import Router
from raftq.errors import ProducerFenced, QueueNotFound, RaftqError, SequenceGap
from raftq.federation.single_messages import EncodedMessages, SingleMessages


class QueueLocation(NamedTuple):
    """Where a queue is after one or more exact moves."""

    cluster: str
    router: Router
    queue: QueueInfo


Locate = Callable[[str, QueueId], Coroutine[Any, Any, QueueLocation | None]]


class MovedReceipts(Receipts):
    """Receipts from the `cluster` to which the part has moved."""

    __slots__ = ("cluster",)
    cluster: str


class _ResentBatch(OutgoingBatch):
    """An encoded batch, which is valid under its own sequence number only."""

    __slots__ = ("_original",)

    def __init__(self, failed: OutgoingBatch, data: bytes, until: int) -> None:
        super().__init__(until=until, shared=failed.shared)
        self.bodies, self.time = [b""] * read_header(data).count, failed.time
        self._original = data

    def encode(self, queue: QueueId, partition: PartitionNumber, compression: str = "none") -> bytes:  # noqa: ARG002
        header = read_header(self._original)
        if (self.epoch, self.sequence) != (header.epoch, header.sequence):
            raise SequenceGap(f"partition {partition} has not stored this batch")
        self.data = with_queue(self._original, queue)
        return self.data


class _NoOwner:
    """A no-op owner for a send queue that has only one batch."""

    def batch_done(self, outbox: SendQueue, batch: OutgoingBatch) -> None: ...

    def other_send_queue(self, batch: OutgoingBatch, /) -> None: ...

    def ended(self, error: RaftqError) -> None: ...


class PartProducer(Producer):
    """A producer that confirms unacknowledged batches in the cluster to which its queue has moved.

    A batch that still fails with QueueNotFound was not stored, and may be sent to the new part as a new one.
    """

    def __init__(
        self,
        router: Router,
        times: HybridClock,  # Gives messages their timestamps.
        queue: str,
        locate: Locate,
        *,
        window: int,
        seconds: float,
    ) -> None:
        super().__init__(router, times, queue, window=window, seconds=seconds)
        self._locate = locate
        self._unconfirmed: dict[OutgoingBatch, bytes] = {}
        self._confirmed: dict[OutgoingBatch, MovedReceipts | RaftqError] = {}
        self._confirming = asyncio.Lock()

    def ended(self, error: RaftqError) -> None:
        super().ended(error)
        for outbox in self._send_queues if isinstance(error, QueueNotFound) else ():
            for batch in outbox.batches():
                if batch.may_be_applied and not batch.is_done:
                    self._unconfirmed[batch] = batch.data

    def try_send(self, messages: EncodedMessages, *, is_bounded: bool) -> Callable[[], Awaitable[Results]]:
        """Start to send, and return a function that waits for the results.

        The function may be called again if its caller was cancelled. Unless it `is_bounded`, the
        timeout is that of `submit`.
        """
        refused: Results = []
        if isinstance(messages, SingleMessages):
            batches, positions = self._add_singles(messages, refused)
        else:
            batches, positions = self._put_all(messages)
        for batch in batches:
            batch.is_bounded = is_bounded
        self._seal_all()
        return partial(self._results, batches, positions, refused)

    def _add_singles(
        self, messages: SingleMessages, refused: Results
    ) -> tuple[list[OutgoingBatch], list[list[int]] | None]:
        """Batch messages as `submit` does, and add those that are too large to `refused`."""
        self._check_open()
        bodies = messages.bodies
        if self._seal_body is not None:
            bodies = list(map(self._seal_body, bodies))
        by_batch: dict[OutgoingBatch, list[int]] = defaultdict(list)
        self._seal_all()  # A batch's receipts are then those of these messages only.
        for position, (body, envelope) in enumerate(zip(bodies, messages.envelopes, strict=True)):
            if len(body) > self._max_message_bytes:
                error = too_large_error(self.queue, len(body), self._max_message_bytes)
                refused.append(([position], error))
            else:
                # The federated producer reports the failures, so this one must not count them too.
                batch, _ = self._add(body, envelope, is_awaited=True)
                by_batch[batch].append(position)
        return list(by_batch), list(by_batch.values())

    async def send_one_encoded(self, body: bytes, envelope: Envelope) -> tuple[Receipts, int]:
        """Send one message, as `send` does. Return the receipts of its batch, and its position in them."""
        added = self._offer(body, envelope, is_awaited=True)
        batch, position = added if isinstance(added, tuple) else await added
        await batch.wait(self._loop)
        batch, position = batch.locate(position)
        if batch.error is None or (result := await self._confirm(batch)) is batch.error:
            return Receipts.of_batch(batch), position
        if isinstance(result, RaftqError):
            raise result
        return result, position

    async def _results(
        self, batches: list[OutgoingBatch], positions: list[list[int]] | None, refused: Results
    ) -> Results:
        for send_queue in self._send_queues:
            send_queue.resume()
        for batch in batches:
            await batch.wait(self._loop)
        return refused + [
            (own, await self._confirm(batch) if batch.error else Receipts.of_batch(batch))
            for batch, own in after_splits(batches, positions).items()
        ]

    async def _confirm(self, failed: OutgoingBatch) -> Receipts | RaftqError:
        """Return the final result of a failed batch. Earlier batches are resent first, to keep their order."""
        assert failed.error is not None
        async with self._confirming:
            while isinstance(failed.error, QueueNotFound) and self._unconfirmed:
                batch, data = next(iter(self._unconfirmed.items()))
                if batch.published is None and batch not in self._confirmed:
                    try:
                        if receipts := await self._resend(batch, data):
                            self._confirmed[batch] = receipts
                    except RaftqError as error:
                        self._confirmed[batch] = type(error)(str(error), outcome="unknown", reason=error.reason)
                del self._unconfirmed[batch]
        return self._confirmed.get(failed, failed.error)

    async def _resend(self, failed: OutgoingBatch, data: bytes) -> MovedReceipts | None:
        """Resend a batch to the queue's new cluster. Return None if it is not stored there.

        Raises: RaftqError if that remains unknown.
        """
        tried = None
        while arrival := await self._locate(self.queue, self.queue_id):
            if tried == (location := (arrival.cluster, arrival.queue.id)):
                return None  # It was deleted there, or its messages were copied.
            tried = location
            try:
                return await self._resend_to(arrival, failed, data)
            except QueueNotFound:  # It may have moved again.
                continue
            except SequenceGap, ProducerFenced:  # An earlier batch's gap has ended the epoch.
                return None
        return None

    async def _resend_to(self, arrival: QueueLocation, failed: OutgoingBatch, data: bytes) -> MovedReceipts:
        header, seconds = read_header(data), self._seconds
        # The producer id, epoch and next sequence number, as Kafka has them.
        identity = ProducerIdentity(arrival.router, arrival.queue, header.partition, None)
        identity.resume(header.producer, header.epoch, header.sequence)
        batch = _ResentBatch(failed, data, self._clock.monotonic() + int(seconds * SECOND_US))
        outbox = SendQueue(
            arrival.router, _NoOwner(), identity, queue=arrival.queue.id,
            partition=header.partition, compression="none", window=1, seconds=seconds,
        )  # fmt: skip
        try:
            outbox.put(batch)
            await batch.wait(self._loop)
        finally:
            outbox.close()
        receipts = MovedReceipts.of_batch(batch)
        receipts.cluster = arrival.cluster
        return receipts
