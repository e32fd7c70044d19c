"""Models which messages of a partition that is ordered by timestamp are late, for the simulator's queue model."""

from raftq.base import levels
from raftq.broker.queue.config import BY_TIME, QueueConfig
from raftq.past.accounting.times import StoredBatch


class TimestampOrder:
    """A message is late if it has missed the reorder window, and a later one may have been delivered."""

    def __init__(self) -> None:
        self._timestamps: list[int] = []
        self._delivered: int | None = None
        """The latest timestamp that may have been delivered. None if the partition does not know."""

    def publish(self, stored: StoredBatch, config: QueueConfig, level: int) -> list[int]:
        """Add a batch, and return the positions of its late messages."""
        if config.ordering != BY_TIME:
            return []
        late, timestamps = stored.late(config), stored.timestamps()
        if levels.OVERTAKEN_ONLY.at(level):
            if self._delivered is None:
                self._delivered = stored.now - config.reorder_window_us if self._timestamps else 0
            late = [position for position in late if timestamps[position] < self._delivered]
        # The cap keeps a producer's fast clock from making other messages late.
        self._timestamps += [min(time, stored.now + config.reorder_window_us) for time in timestamps]
        return late

    def delivered(self, offset: int) -> None:
        if self._delivered is not None:
            self._delivered = max(self._delivered, self._timestamps[offset])

    def shift(self, micros: int) -> None:
        self._timestamps = [time + micros for time in self._timestamps]
        if self._delivered:
            self._delivered += micros
