"""Models which messages of a subscription are late in timestamp order, for the simulator's queue model."""

from raftq.base import levels
from raftq.broker.queue.config import BY_TIME, QueueConfig
from raftq.past.accounting.times import StoredBatch


class TimestampOrder:
    """A message is late if it has missed the reorder window, and a later one may have been delivered."""

    def __init__(self, start: int) -> None:
        self._start = start
        self._delivered: int | None = None
        """The latest timestamp that may have been delivered. None if the subscription does not know."""

    def late(self, stored: StoredBatch, config: QueueConfig, *, base: int, level: int) -> list[int]:
        """Return the positions of a new batch's late messages."""
        late = stored.late(config)
        if config.ordering != BY_TIME or not levels.OVERTAKEN_ONLY.at(level):
            return late
        if self._delivered is None:
            self._delivered = 0 if base == self._start else stored.now - config.reorder_window_us
        timestamps = stored.timestamps()
        return [position for position in late if timestamps[position] < self._delivered]

    def delivered(self, timestamp: int) -> None:
        if self._delivered is not None:
            self._delivered = max(self._delivered, timestamp)

    def shift(self, micros: int) -> None:
        if self._delivered:
            self._delivered += micros
