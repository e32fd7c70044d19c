"""Chooses which old snapshots to keep for replaying history: a few, spread over time and entries.

Audits start a replay from such a snapshot. `SnapshotStore` applies the choice. Old snapshots do not delay
compaction: one is dropped once the log after it is incomplete.
"""

from collections.abc import Sequence
from typing import Final

from raftq.base.ids import Index
from raftq.base.limits import MIB
from raftq.log.raft.ready import SnapshotMeta

OLD_SNAPSHOTS: Final = 24
"""About one an hour if acknowledged messages are kept for a day, which bounds a replay's length."""

OLD_SNAPSHOTS_BYTES: Final = 64 * MIB
"""Their total size in one group. A large state machine keeps fewer, or none."""


class OldSnapshots:
    """The retention policy for one log's old snapshots."""

    def __init__(self) -> None:
        self.sizes: dict[Index, int] = {}
        """The size in bytes of each stored snapshot."""
        self.useful_from = Index(0)
        """The log after any older snapshot is incomplete."""

    def superfluous(self, old: Sequence[SnapshotMeta], newest: Sequence[SnapshotMeta]) -> list[SnapshotMeta]:
        """Which of the `old` snapshots to remove. `newest` follow them; both are ascending.

        The snapshot whose neighbors are closest is removed first. Both time and entries count, so
        that a burst keeps some. The oldest is removed last: it sets how far back history reaches.
        """
        gone = [each for each in old if each.index < self.useful_from]
        kept = list(old[len(gone) :])
        while len(kept) > OLD_SNAPSHOTS or self._size(kept) > OLD_SNAPSHOTS_BYTES:
            times = _gaps([each.log_time for each in (*kept, newest[0])])
            entries = _gaps([each.index for each in (*kept, newest[0])])
            least = min(times, key=lambda at: max(times[at], entries[at]), default=0)
            gone.append(kept.pop(least))
        return gone

    def _size(self, snapshots: Sequence[SnapshotMeta]) -> int:
        return sum(self.sizes[each.index] for each in snapshots)


def _gaps(points: Sequence[int]) -> dict[int, float]:
    """The share of the whole range that the removal of each inner point would leave empty."""
    whole = max(points[-1] - points[0], 1)
    return {at: (points[at + 1] - points[at - 1]) / whole for at in range(1, len(points) - 1)}
