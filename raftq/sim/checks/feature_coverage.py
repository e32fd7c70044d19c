"""Counts which combinations of features a series of simulator runs has tested.

The table's rows are queue options and workloads, and its columns are actions such as a partition move or a
restore. A cell counts only if `CopyCheck` has seen a message that was in such a queue before the action.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from raftq.base.queue_options import OPTIONS, STORED

MOVE: Final = "move"
SCALING: Final = "scaling"
UPGRADE: Final = "upgrade"
COMPACTION: Final = "compaction"
RESTORE: Final = "restore"
PROMOTION: Final = "promotion"
RECOVERY: Final = "recovery"
ON_A_COPY: Final = (RESTORE, PROMOTION, RECOVERY)
"""These actions lose history, so they are done to a copy while the original cluster goes on."""
ACTIONS: Final = (MOVE, SCALING, UPGRADE, COMPACTION, *ON_A_COPY)
FILTERING: Final = "filtering"
"""A further column for options: a subscription of such a queue has filtered out a message."""
WAKING: Final = "waking"
"""A further column for options: a delayed message of such a queue has been woken (made due early)."""
FILTER_CHANGE: Final = "filter change"
"""A further column for options: a subscription of such a queue has got a new filter."""
OPTION_ACTIONS: Final = (*ACTIONS, FILTERING, FILTER_CHANGE, WAKING)

MESSAGING: Final = "messaging"
OLD_MESSAGES: Final = "old messages"
SAMPLES: Final = "samples"
APPENDS: Final = "appends"
PIPELINE: Final = "pipeline"
LIMITS: Final = "limits"
REMOVAL: Final = "removal"
DEEP: Final = "deep"
PLAIN: Final = "plain"
SEEKS: Final = "seeks"

SPLITTING: Final = "split batches"
SUPERSEDING: Final = "superseded messages"
DELETION: Final = "deleted keys"
FORGETTING: Final = "forgotten keys"
ERASURE: Final = "erased messages"
EFFECTS: Final = (SPLITTING, SUPERSEDING, DELETION, FORGETTING, ERASURE)
"""The effects of the `REMOVAL` workload. Each counts only if it preceded the action, unless that is an upgrade."""

TOPIC: Final = "topic"
FILTERS: Final = "filtered messages"
GROWTH: Final = "filters after growth"
RETURNS: Final = "returned letters"
GRANTS: Final = "subscription grants"
WITH_FILTERS: Final = (TOPIC, FILTERS, GROWTH, RETURNS, GRANTS)
"""The workload that a run with filters adds, and that run's effects, which count like `EFFECTS`."""

CHANGED_FILTERS: Final = "changed filters"
"""The effect of `update_subscription`, which counts like `EFFECTS`."""

WAKES: Final = "woken messages"
"""The effect of `WakeLoad`, which counts like `EFFECTS`."""

WORKLOADS: Final = (
    MESSAGING,
    OLD_MESSAGES,
    SAMPLES,
    APPENDS,
    PIPELINE,
    LIMITS,
    REMOVAL,
    DEEP,
    PLAIN,
    SEEKS,
    *EFFECTS,
    *WITH_FILTERS,
    CHANGED_FILTERS,
    WAKES,
)

REFUSED: Final = "refused"


class CoveragePair(NamedTuple):
    """A cell of the table. Its subject is an option or a workload."""

    subject: str
    action: str

    def __str__(self) -> str:
        return f"{self.subject} after {self.action}"


def pairs_of(action: str, config: Mapping[str, Any], workloads: Iterable[str]) -> set[CoveragePair]:
    """The pairs that a queue with this stored configuration covers. It stores no default."""
    options = [STORED[name].name for name in config if name in STORED]
    return {CoveragePair(subject, action) for subject in (*options, *workloads)}


def _row_of(subject: str) -> list[CoveragePair]:
    return [CoveragePair(subject, action) for action in (OPTION_ACTIONS if subject in OPTIONS else ACTIONS)]


class Coverage:
    """Counts the seeds that have checked each pair."""

    def __init__(self) -> None:
        self.seeds: Counter[CoveragePair] = Counter()
        self.refused: set[CoveragePair] = set()
        """The pairs that raftq was seen to refuse up front."""

    def unjudged(self) -> list[CoveragePair]:
        """The pairs that are neither checked nor refused."""
        pairs = (pair for subject in (*OPTIONS, *WORKLOADS) for pair in _row_of(subject))
        return [each for each in pairs if not self.seeds[each] and each not in self.refused]

    def rows(self, subjects: Iterable[str]) -> Iterator[tuple[str, dict[str, int | str]]]:
        for subject in subjects:
            yield subject, {each.action: self._cell(each) for each in _row_of(subject)}

    def _cell(self, pair: CoveragePair) -> int | str:
        return REFUSED if pair in self.refused else self.seeds[pair]

    def as_map(self) -> dict[str, Any]:
        return {
            "options": dict(self.rows(OPTIONS)),
            "workloads": dict(self.rows(WORKLOADS)),
            "unjudged": [list(each) for each in self.unjudged()],
        }
