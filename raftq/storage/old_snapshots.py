"""Chooses which old snapshots to keep for replaying history: a few, spread over time.

They do not delay compaction. A snapshot is dropped once the log after it is incomplete.
"""

from collections.abc import Sequence
from typing import Final

from raftq.ids import Index
from raftq.limits import MIB
from raftq.raft.ready import SnapshotMeta

OLD_SNAPSHOTS: Final = 24
"""About one an hour if settled messages are kept for a day, which bounds a replay's length."""

OLD_SNAPSHOTS_BYTES: Final = 64 * MIB
"""Their total size in one group. A large state machine keeps fewer, or none."""


class OldSnapshots:
    """The retention policy for one log's old snapshots."""

    def __init__(self) -> None:
        self.sizes: dict[Index, int] = {}
        """The size in bytes of each stored snapshot."""
        self.useful_from = Index(0)
        """The log after any older snapshot is incomplete."""

    def superfluous(
        self, old: Sequence[SnapshotMeta], newest: Sequence[SnapshotMeta]
    ) -> list[SnapshotMeta]:
        """Which of the `old` snapshots to remove. `newest` follow them; both are ascending.

        The snapshot whose neighbors are closest in time is removed first. The oldest is removed
        last, because it sets how far back history reaches.
        """
        gone = [each for each in old if each.index < self.useful_from]
        kept = list(old[len(gone) :])
        while len(kept) > OLD_SNAPSHOTS or self._size(kept) > OLD_SNAPSHOTS_BYTES:
            times = [each.log_time for each in (*kept, newest[0])]
            inner = range(1, len(kept))
            least = min(inner, key=lambda at: times[at + 1] - times[at - 1], default=0)
            gone.append(kept.pop(least))
        return gone

    def _size(self, snapshots: Sequence[SnapshotMeta]) -> int:
        return sum(self.sizes[each.index] for each in snapshots)
