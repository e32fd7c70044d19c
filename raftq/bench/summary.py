"""Summarises the benchmarks' result rows over several rounds: medians, percentiles and ratios between brokers."""

import statistics
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from raftq.bench.histogram import merged, percentile_ms
from raftq.bench.results import Row

TOTALS: Final = ("elections", "lost", "duplicates")
"""Fields that are summed over the rounds, because a median would hide a rare failure."""


class Ratio(NamedTuple):
    """The ratios of figures that were measured in the same round."""

    median: float
    low: float
    high: float
    pairs: int


def paired(values: Mapping[int, float], bases: Mapping[int, float]) -> Ratio | None:
    """Divide each round's value by its base. None if no round has both, with a base other than 0."""
    ratios = [value / bases[number] for number, value in values.items() if bases.get(number)]
    if not ratios:
        return None
    return Ratio(statistics.median(ratios), min(ratios), max(ratios), len(ratios))


class CaseSummary:
    """The rounds of one broker in one case."""

    def __init__(self, rows: list[Row]) -> None:
        self._rows = rows
        self.broker: str = rows[0].get("broker", "raftq")
        self.version: str = max(row.get("version", "") for row in rows)
        """Empty if the broker had not been started."""
        self.title = f"{self.broker} {self.version}".strip()
        self.durability: str = rows[0].get("durability", "")
        self.not_measured: list[str] = [r["not_measured"] for r in rows if "not_measured" in r]
        """The reason, for each round that has no figures."""

    def values(self, name: str) -> list[float]:
        """Return a field's value in each round that has it."""
        return [row[name] for row in self._rows if row.get(name) is not None]

    def by_round(self, name: str) -> dict[int, float]:
        return {row.get("round", 0): row[name] for row in self._rows if row.get(name) is not None}

    def ratio(self, base: "CaseSummary", name: str) -> Ratio | None:
        """This broker's figure divided by another's."""
        return paired(self.by_round(name), base.by_round(name))

    def value(self, name: str) -> float | None:
        """The median, or for a count of failures the total."""
        values = self.values(name)
        return (sum(values) if name in TOTALS else statistics.median(values)) if values else None

    def latencies(self) -> list[Any]:
        """Return the latency histogram of each round that has one."""
        return [merged([row["latencies"]]) for row in self._rows if row.get("latencies")]

    def percentile_ms(self, percentile: float) -> float | None:
        """Return a latency percentile over the messages of all rounds."""
        texts = [row["latencies"] for row in self._rows if row.get("latencies")]
        return percentile_ms(merged(texts), percentile) if texts else None


def add_ratios(rows: list[Row], name: str) -> None:
    """Give the other brokers' rows of one case `raftq_ratio`: raftq's figure divided by theirs."""
    ((ours, *peers),) = summarise(rows).values()
    ratios = {peer.broker: ours.ratio(peer, name) for peer in peers}
    for row in rows:
        if ratio := ratios.get(row["broker"]):
            figures = {key: round(value, 4) for key, value in ratio._asdict().items()}
            row["raftq_ratio"] = {"of": name, **figures}


def summarise(rows: Iterable[Row]) -> dict[str, list[CaseSummary]]:
    """Group the rows by case, and then by broker with raftq first."""
    found: dict[str, dict[str, list[Row]]] = defaultdict(lambda: defaultdict(list))
    for row in rows:
        found[row["case"]][row.get("broker", "raftq")].append(row)
    return {
        case: [CaseSummary(brokers[name]) for name in sorted(brokers, key=lambda name: (name != "raftq", name))]
        for case, brokers in found.items()
    }
