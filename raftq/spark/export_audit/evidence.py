"""Defines `Evidence`, the sets of offsets that the tasks of an export's audit return."""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field

import numpy as np

from raftq.spark.export_audit.offset_runs import NO_RUNS, OffsetRuns
from raftq.spark.pipeline.recordings.recording import QueuePartition


@dataclass
class Evidence:
    """What tasks have found, as sets of offsets by partition and name.

    | name | offsets |
    |---|---|
    | `stored` | The source has their messages. `early` and `late` are those outside the span |
    | `erased`, `duplicate` | Their key or their dedup id shows this kind, which the source does not list |
    | `compared` | Their rows were compared with the source. `changed COLUMN` are those that differ |
    | `disowned` | Their rows have a `kind` which says that consumers were not given them |
    | `acknowledged` | A ledger has them. Their bodies are `confirmed` or `altered`, or could not be checked |
    """

    sets: dict[QueuePartition, dict[str, list[OffsetRuns]]] = field(default_factory=dict)
    damage: dict[str, str] = field(default_factory=dict)
    """By file, why it cannot be read."""

    def add(self, key: QueuePartition, found: Mapping[str, OffsetRuns | np.ndarray]) -> None:
        """Add sets, or arrays of ascending offsets."""
        for name, offsets in found.items():
            if runs := offsets if isinstance(offsets, OffsetRuns) else OffsetRuns.of(offsets):
                self.sets.setdefault(key, {}).setdefault(name, []).append(runs)

    def include(self, other: Evidence) -> None:
        self.damage |= other.damage
        for key in other.sets:
            self.add(key, other.of(key))

    def of(self, key: QueuePartition) -> defaultdict[str, OffsetRuns]:
        united = {name: OffsetRuns.united(parts) for name, parts in self.sets.get(key, {}).items()}
        return defaultdict(lambda: NO_RUNS, united)
