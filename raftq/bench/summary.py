"""Statistics over the rows of several rounds."""

import statistics
from collections import defaultdict
from collections.abc import Iterable
from typing import Any, Final

from raftq.bench.histogram import merged, percentile_ms
from raftq.bench.results import Row

_TOTALS: Final = ("elections", "lost", "duplicates")
"""Fields that are summed over the rounds, because a median would hide a rare failure."""


class CaseSummary:
    """The rounds of one broker in one case."""

    def __init__(self, rows: list[Row]) -> None:
        self._rows = rows
        self.broker: str = rows[0].get("broker", "raftq")
        self.title = f"{self.broker} {rows[0].get('version')}"
        self.durability: str = rows[0].get("durability", "")
        self.not_measured: list[str] = [r["not_measured"] for r in rows if "not_measured" in r]
        """The reason, for each round that has no figures."""

    def values(self, name: str) -> list[float]:
        """One for each round that has the field."""
        return [row[name] for row in self._rows if row.get(name) is not None]

    def value(self, name: str) -> float | None:
        """The median, or for a count of failures the total."""
        values = self.values(name)
        return (sum(values) if name in _TOTALS else statistics.median(values)) if values else None

    def latencies(self) -> list[Any]:
        """One for each round that has a histogram."""
        return [merged([row["latencies"]]) for row in self._rows if row.get("latencies")]

    def percentile_ms(self, percentile: float) -> float | None:
        """Of the messages of all rounds."""
        texts = [row["latencies"] for row in self._rows if row.get("latencies")]
        return percentile_ms(merged(texts), percentile) if texts else None


def summarise(rows: Iterable[Row]) -> dict[str, list[CaseSummary]]:
    """By case; raftq comes first."""
    found: dict[str, dict[str, list[Row]]] = defaultdict(lambda: defaultdict(list))
    for row in rows:
        found[row["case"]][row.get("broker", "raftq")].append(row)
    return {
        case: [
            CaseSummary(brokers[name])
            for name in sorted(brokers, key=lambda name: (name != "raftq", name))
        ]
        for case, brokers in found.items()
    }
