"""The progress of `raftq archive`."""

import math
from collections.abc import Callable
from dataclasses import dataclass

from raftq.limits import SECOND


@dataclass
class ArchiveStats:
    """What this run has copied. All groups are archived up to the log time `until`, unless it is 0."""

    now: Callable[[], int]
    groups: int = 0
    entries: int = 0
    bytes: int = 0
    gaps: int = 0
    pruned: int = 0
    until: int = 0

    @property
    def lag_seconds(self) -> float:
        return max(self.now() - self.until, 0) / SECOND if self.until else math.inf
