"""Finds out how many of a subscription's next messages are meant for other subscriptions, for `passing.py`.

A dead letter that is sent back from a dead-letter queue is a new message, which every subscription gets. A
header names the one that it is for (`raftq.base.batch.returned`). In all others it is foreign, and only has to
be acknowledged.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from itertools import islice
from typing import Final

from raftq.base.batch import Batch, unpacked_bytes
from raftq.base.batch.returned import addressee_of
from raftq.base.ids import Offset
from raftq.base.limits import KIB
from raftq.broker.queue.consuming.preview import next_offsets
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.errors import RaftqError
from raftq.log.storage.group_log import GroupLog

RUN_MIN: Final = 4
"""Fewer foreign messages in a row are not worth the log entries that open and close a session."""
_STEP_WORK: Final = 2_000
"""How much is read without a pause, in decoded messages. A read and its bytes count too."""
_READ_WORK: Final = 15
_BYTES_PER_WORK: Final = 2 * KIB
_NEARBY_MESSAGES: Final = 250
"""How many of a batch's headers are decoded at once."""


class ForeignMessageScan:
    """Tells the foreign messages of one subscription from its own messages, and remembers what it has read."""

    def __init__(self, log: GroupLog, queue_name: str, partition: Partition, subscription: Subscription) -> None:
        self._log = log
        self._queue_name = queue_name
        self._partition = partition
        self._subscription = subscription
        self._is_foreign_at: dict[int, bool] = {}
        self._work = 0

    def length(self, most: int, *, expects_acks: bool) -> int:
        """Return how many messages a delivery can take, up to `most`, and get only foreign messages.

        With `expects_acks`, that also holds if acks unblock keys before the delivery.
        """
        subscription = self._subscription
        length = self._length(most, after_acks=False)
        has_keys = self._partition.traits.keys is not None
        if expects_acks and has_keys and subscription.in_flight_messages:
            return self._length(length, after_acks=True)
        return length

    async def read(self, offsets: Iterable[int]) -> None:
        """Read these messages for `has`, with pauses for the node's other work."""
        for offset in offsets:
            if self._work >= _STEP_WORK:
                self._work = 0
                await asyncio.sleep(0)
            self._read_once(offset)

    def has(self, offset: int) -> bool:
        """Whether it has read a foreign message at this offset."""
        return self._is_foreign_at.get(offset, False)

    def _length(self, most: int, *, after_acks: bool) -> int:
        offsets = next_offsets(self._partition, self._subscription, after_acks=after_acks)
        self._work = 0
        length = 0
        for offset in islice(offsets, most):
            if self._work < _STEP_WORK or length < RUN_MIN:
                self._read_once(offset)
            if not self.has(offset):
                break
            length += 1
        return length

    def _read_once(self, offset: int) -> None:
        if offset not in self._is_foreign_at:
            with suppress(RaftqError, OSError):  # A receiver gets the message, or the error.
                self._read_from(Offset(offset))

    def _read_from(self, offset: Offset) -> None:
        partition = self._partition
        others = partition.subscriptions.keys() - {self._subscription.name}
        end = Offset(offset + 1)
        for stored in self._log.batches(partition.queue, partition.number, offset, end, 1):
            self._work += _READ_WORK + unpacked_bytes(stored.data) // _BYTES_PER_WORK
            batch = Batch(stored.data)
            start = (offset - stored.base_offset) // _NEARBY_MESSAGES * _NEARBY_MESSAGES
            stop = min(start + _NEARBY_MESSAGES, stored.count)
            self._work += stop - start
            rows = zip(batch.headers(start, stop), batch.times[start:stop], strict=True)
            for each, (headers, time_us) in enumerate(rows, stored.base_offset + start):
                addressee = addressee_of(headers, queue=self._queue_name, time_us=time_us)
                self._is_foreign_at[each] = addressee in others
