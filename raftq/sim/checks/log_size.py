"""Says what `retain_bytes` may expire of one partition, and when it must, for the checker in `key_logs.py`.

It goes by the batches as they were sent, and knows nothing of what replicas store or measure.
A batch that has lost messages has no exact size, so the model has a bound on each side.
"""

from collections.abc import Callable
from typing import Final

from raftq.base.batch import HEADER_BYTES, column, columns_bytes, read_header
from raftq.sim.checks.history import CommittedPublish

_TOLERANCE: Final = 1.125
"""For a codec that does worse with fewer messages, and for a leader that errs towards keeping."""


class LogSize:
    """The committed batches of one partition."""

    def __init__(self, is_retained: Callable[[int], bool]) -> None:
        self._is_retained = is_retained
        self._publishes: list[CommittedPublish] = []

    def add(self, publish: CommittedPublish) -> None:
        self._publishes.append(publish)

    def floor(self, limit: int) -> int:
        """Return the offset from which the retained messages certainly fit in `limit` bytes."""
        remaining = limit
        for publish in reversed(self._publishes):
            remaining -= self._size_max(publish)
            if remaining < 0:
                return publish.offsets.stop
        return 0

    def clearly_exceeds(self, limit: int) -> bool:
        """Whether the intact batches alone are too large. A batch of one message may look like part of a split one."""
        intact = [
            publish.data
            for publish in self._publishes
            if len(publish.offsets) > 1 and all(map(self._is_retained, publish.offsets))
        ]
        return sum(map(len, intact)) > limit * _TOLERANCE

    def _size_max(self, publish: CommittedPublish) -> int:
        data = publish.data
        positions = [at for at, offset in enumerate(publish.offsets) if self._is_retained(offset)]
        if not positions:
            return 0
        if len(positions) == len(publish.offsets):
            return len(data)
        header = read_header(data)
        uncompressed = HEADER_BYTES + columns_bytes(header.flags, len(positions))
        for name in ("body_length", "key_length", "header_length"):
            if lengths := column(data, header, name):
                uncompressed += sum(lengths[at] for at in positions)
        return min(uncompressed, int(len(data) * _TOLERANCE))
