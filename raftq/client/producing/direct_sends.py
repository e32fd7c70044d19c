"""Sends single messages on a blocking caller's own thread, which saves two thread switches for each send.

It uses a connection borrowed from the event loop (`transport/borrowed_connection.py`), and continues the
sequence numbers of the producer's send queue. Only an acknowledgement by a quorum ends a send here. In any
other case the send queue takes the batch over, as if it had sent that batch itself. So the batch is made, numbered,
encoded and checked by the producer's own code. This module leaves out the steps that change the producer's state.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

from raftq.base.batch import Headers
from raftq.base.ids import PartitionNumber
from raftq.base.wire import requests
from raftq.client.hybrid_clock import HybridClock
from raftq.client.options import MessageOptions, SharedOptions
from raftq.client.producing.outgoing import OutgoingBatch, envelope_of, sent_batch, warn_if_one_never_due
from raftq.client.producing.receipts import Receipt, receipt_of
from raftq.client.producing.send_queue import LentSendQueue, publish_parts
from raftq.client.transport.router_cache import QueueInfo
from raftq.client.transport.routing import Router
from raftq.errors import ProtocolError

BATCH_BYTES_MAX: Final = 8 * 1024
"""An idle socket takes this much in one write."""

_ONLY_PARTITION: Final = PartitionNumber(0)


class OneMessage(NamedTuple):
    """The arguments of a send."""

    body: Any
    key: bytes | None
    headers: Headers | None
    options: MessageOptions


class DirectProducer:
    """Sends to a queue with one partition, for as long as the connection is borrowed. `send` is thread-safe."""

    def __init__(
        self,
        router: Router,
        times: HybridClock,
        queue: QueueInfo,
        send_queue: LentSendQueue,
        new_batch: Callable[[SharedOptions], OutgoingBatch],
    ) -> None:
        self._router = router
        self._clock = router.outside.clock
        self._times = times  # Issues the messages' increasing timestamps.
        self._queue = queue
        self._send_queue = send_queue
        self._borrowed = send_queue.borrowed
        self._new_batch = new_batch
        self._body_bytes_max = min(queue.max_message_bytes, BATCH_BYTES_MAX)

    @property
    def sends(self) -> int:
        """The number of sends that have ended on their callers' threads."""
        return self._borrowed.answered

    def send(self, message: OneMessage) -> Receipt | OutgoingBatch | None:
        """Return the receipt, or else a batch for `finish`, or None if the message was not sent.

        Raises: InvalidArgument.
        """
        if self._borrowed.is_over or self._router.known(self._queue.name) is not self._queue:
            return None
        batch = self._batch_of(message)
        if batch is None:
            return None
        lent, answered = self._send_queue, self._borrowed.answered
        batch.number(lent.producer, lent.epoch, lent.first_sequence + answered)
        data = batch.encode(self._queue.id, _ONLY_PARTITION)
        if len(data) > BATCH_BYTES_MAX:
            return None
        batch.sent_us = self._clock.monotonic()
        parts = publish_parts(batch, batch.sent_us)
        published = self._borrowed.exchange(answered, batch, parts, partial(self._acknowledgement, batch))
        if published is None:
            return batch
        return receipt_of(published, 0, sent_batch(self._router.cluster, data, published))

    def _batch_of(self, message: OneMessage) -> OutgoingBatch | None:
        body, key, headers, options = message
        if type(body) is not bytes or len(body) > self._body_bytes_max:
            return None
        envelope = envelope_of(key, headers, options, self._clock)
        time = self._times.now_if_steady()  # None unless the wall clock alone gives the time.
        if time is None:
            return None
        warn_if_one_never_due(self._queue, envelope, self._clock)
        batch = self._new_batch(envelope.shared)
        batch.add(body, envelope)
        batch.note_awaited(0)
        batch.time = time
        return batch

    def _acknowledgement(self, batch: OutgoingBatch, body: memoryview) -> requests.Published | None:
        try:
            published = batch.decode_response(body)
        except ProtocolError:
            return None
        is_final = published.acks == requests.ACKS_QUORUM and published.group == self._send_queue.group
        return published if is_final else None

    async def finish(self, batch: OutgoingBatch) -> bool:
        """Take the connection back, on the event loop, and wait for the batch. Return False if it was not sent."""
        if batch not in self._send_queue.batches() and not batch.is_done:
            return False
        await batch.wait(asyncio.get_running_loop())
        return True
