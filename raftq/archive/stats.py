"""The progress of `raftq archive`."""

import math
from collections.abc import Callable
from dataclasses import dataclass

from raftq.limits import SECOND


@dataclass
class ArchiveStats:
    """What this run has copied. All groups are archived up to the log time `until`, unless it is 0."""

    monotonic: Callable[[], int]
    groups: int = 0
    entries: int = 0
    bytes: int = 0
    gaps: int = 0
    pruned: int = 0
    until: int = 0
    complete_at: int | None = None
    """When the last round began in which every group was copied, by the `monotonic` clock."""

    @property
    def lag_seconds(self) -> float:
        """It ignores log time, which stays ahead after a clock has jumped, and would hide a stall."""
        if self.complete_at is None:
            return math.inf
        return (self.monotonic() - self.complete_at) / SECOND
