"""Finds the foreign letters that a subscription would receive next. `raftq.batch.returned` has the terms."""

from itertools import islice, takewhile
from typing import Final

from raftq.batch import Batch, unpacked_bytes
from raftq.batch.returned import addressee_of
from raftq.errors import RaftqError
from raftq.ids import Offset
from raftq.limits import MIB
from raftq.queue.consuming.preview import next_offsets
from raftq.queue.state.partition import Partition
from raftq.queue.state.subscription import Subscription
from raftq.storage.group_log import GroupLog

_READ_BYTES_MAX: Final = 8 * MIB
_NEARBY_MESSAGES: Final = 1_000
"""How many of a batch's headers are decoded at once."""


class ForeignRun:
    """One search, during which the state must not change."""

    def __init__(
        self, log: GroupLog, queue_name: str, partition: Partition, subscription: Subscription
    ) -> None:
        self._log = log
        self._queue_name = queue_name
        self._partition = partition
        self._subscription = subscription
        self._is_foreign_at: dict[int, bool] = {}
        self._read_bytes = 0

    def length(self, most: int, *, expects_acks: bool) -> int:
        """Return how many messages a delivery can take, up to `most`, and get only foreign letters.

        With `expects_acks`, that also holds if acks unblock keys before the delivery.
        """
        subscription = self._subscription
        if subscription.throttle is not None:
            most = min(most, max(subscription.throttle.room(subscription.in_flight_messages), 0))
        length = self._length(most, after_acks=False)
        has_keys = self._partition.traits.keys is not None
        if expects_acks and has_keys and subscription.in_flight_messages:
            return self._length(length, after_acks=True)
        return length

    def has(self, offset: int) -> bool:
        """Whether the search has seen a foreign letter at this offset."""
        return self._is_foreign_at.get(offset, False)

    def _length(self, most: int, *, after_acks: bool) -> int:
        offsets = next_offsets(self._partition, self._subscription, after_acks=after_acks)
        return sum(1 for _ in takewhile(self._is_foreign, islice(offsets, most)))

    def _is_foreign(self, offset: int) -> bool:
        if offset not in self._is_foreign_at and self._read_bytes < _READ_BYTES_MAX:
            try:
                self._read_from(Offset(offset))
            except (RaftqError, OSError):
                return False  # A receiver gets the message, or the error.
        return self.has(offset)

    def _read_from(self, offset: Offset) -> None:
        partition = self._partition
        others = partition.subscriptions.keys() - {self._subscription.name}
        end = Offset(offset + 1)
        for stored in self._log.batches(partition.queue, partition.number, offset, end, 1):
            self._read_bytes += unpacked_bytes(stored.data)
            batch = Batch(stored.data)
            start = (offset - stored.base_offset) // _NEARBY_MESSAGES * _NEARBY_MESSAGES
            stop = min(start + _NEARBY_MESSAGES, stored.count)
            rows = zip(batch.headers(start, stop), batch.times[start:stop], strict=True)
            for each, (headers, time_us) in enumerate(rows, stored.base_offset + start):
                addressee = addressee_of(headers, queue=self._queue_name, time_us=time_us)
                self._is_foreign_at[each] = addressee in others
