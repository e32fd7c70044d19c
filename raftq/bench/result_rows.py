"""The benchmarks' results: the row (a JSON object) that reports a measurement, and the summary of rows over rounds.

A summary has medians, percentiles and ratios between brokers. Rows store latencies as HDR histograms, which, unlike
percentiles, can be merged.
"""

import json
import os
import platform
import resource
import statistics
import subprocess
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple

from raftq.bench.optional_packages import library
from raftq.errors import InvalidArgument
from raftq.version import VERSION

NODES: Final = 3
_PERCENTILES: Final = {"p50_ms": 0.5, "p99_ms": 0.99, "p999_ms": 0.999}

Row = dict[str, Any]

_US_MAX: Final = 3_600_000_000
_DIGITS: Final = 3
"""Significant digits."""
_LOAD_US_MAX: Final = 7 * 24 * _US_MAX
_LOAD_DIGITS: Final = 2
"""A load makes and sends several histograms a second, so they are small. A bucket is less than 1% wide."""

PERCENTILES: Final = {"p50": 50, "p90": 90, "p99": 99, "p999": 99.9, "max": 100}
"""Those that a load reports, by name."""

TOTALS: Final = ("elections", "lost", "duplicates")
"""Fields that are summed over the rounds, because a median would hide a rare failure."""


class Measurement(NamedTuple):
    """What a client completed in the measured time."""

    messages: int
    bytes: int
    seconds: float
    client_cpu_seconds: float
    latencies: Sequence[float] = ()
    """Seconds per message, in any order. Empty for batched workloads."""

    @property
    def rate(self) -> float:
        """Messages per second."""
        return self.messages / self.seconds


def _cpu_seconds() -> float:
    used = resource.getrusage(resource.RUSAGE_SELF)
    return used.ru_utime + used.ru_stime


class Stopwatch:
    """Measures wall time and this process's CPU time from its creation."""

    def __init__(self) -> None:
        self._cpu = _cpu_seconds()
        self.begin = time.perf_counter()

    @property
    def seconds(self) -> float:
        return time.perf_counter() - self.begin

    @property
    def cpu_seconds(self) -> float:
        return _cpu_seconds() - self._cpu

    def measured(self, messages: int, size: int, latencies: Sequence[float] = ()) -> Measurement:
        """The measurement up to now. `size` is the bytes of all messages."""
        return Measurement(messages, size, self.seconds, self.cpu_seconds, latencies)


def percentile(values: Sequence[float], share: float) -> float:
    """The smallest value that has more than `share` (below 1) of all values at or below it."""
    return sorted(values)[int(len(values) * share)]


@cache
def _commit() -> str | None:
    """The commit that raftq runs from, with `-dirty` if its source differs. None outside a checkout."""
    package = Path(__file__).resolve().parents[1]
    if not (package.parent / ".git").exists():
        return None

    def git(*arguments: str) -> str:
        command = ["git", "-C", str(package), "--no-optional-locks", *arguments]
        return subprocess.check_output(command, stderr=subprocess.DEVNULL, text=True).strip()  # noqa: S603

    try:
        commit = git("rev-parse", "--short=8", "HEAD")
        # Only the package counts, because a run may write its rows into the checkout.
        return f"{commit}-dirty" if git("status", "--porcelain", ".") else commit
    except OSError, subprocess.CalledProcessError:
        return None


def provenance() -> Row:
    """Where and when a row was measured, and on which raftq."""
    return {
        "at": datetime.now(UTC).isoformat(timespec="seconds"),
        "raftq": VERSION,
        "commit": _commit(),
        "python": platform.python_version(),
        "machine": f"{platform.system()} {platform.machine()}, {os.cpu_count()} cores",
    }


def row_of(measured: Measurement) -> Row:
    """The client's figures, and where and when they were measured.

    Raises: InvalidArgument if no message was completed.
    """
    messages, size, seconds, cpu_seconds, latencies = measured
    if not messages:
        raise InvalidArgument("a case completed no message; give it more --seconds")
    return {
        **provenance(),
        "messages": messages,
        "seconds": round(seconds, 3),
        "messages_per_second": round(measured.rate),
        "megabytes_per_second": round(size / seconds / 1e6, 1),
        "client_us_per_message": round(cpu_seconds / messages * 1e6, 3),
        **{name: percentile(latencies, share) * 1_000 if latencies else None for name, share in _PERCENTILES.items()},
    }


def errors_row(errors: Sequence[str]) -> Row:
    return {"client_errors": len(errors), "first_error": errors[0] if errors else None}


def append_rows(path: Path, rows: Iterable[Row]) -> None:
    """Append one JSON line per row."""
    with path.open("a", encoding="ascii") as file:
        file.writelines(json.dumps(row, default=str) + "\n" for row in rows)


class Histogram:
    """The latencies of a load. It can be pickled, unlike the library's own."""

    def __init__(self, encoded: bytes | None = None) -> None:
        self._us = library("hdrh.histogram").HdrHistogram(1, _LOAD_US_MAX, _LOAD_DIGITS)
        if encoded is not None:
            self._us.decode_and_add(encoded)

    def __reduce__(self) -> tuple[Any, ...]:
        return Histogram, (self._us.encode() if self.count else None,)

    @property
    def count(self) -> int:
        return int(self._us.get_total_count())

    def record(self, seconds: float, count: int = 1) -> None:
        self._us.record_value(int(max(seconds, 0) * 1e6), count)

    def add(self, other: "Histogram") -> None:
        if other.count:
            self._us.add(other._us)  # noqa: SLF001 - of this class.

    def percentile_ms(self, percentile: float) -> float | None:
        """Return the latency at a percentile from 0 to 100, or None if nothing was recorded."""
        return percentile_ms(self._us, percentile) if self.count else None

    def row(self) -> dict[str, Any]:
        """Return the percentiles, and each bucket as its highest milliseconds and its count."""
        percentiles = {f"{name}_ms": self.percentile_ms(at) for name, at in PERCENTILES.items()}
        recorded = self._us.get_recorded_iterator()
        buckets = [[each.value_iterated_to / 1_000, each.count_at_value_iterated_to] for each in recorded]
        return {"count": self.count, **percentiles, "histogram": buckets}


def _empty() -> Any:
    return library("hdrh.histogram").HdrHistogram(1, _US_MAX, _DIGITS)


def encode_histogram(latencies: Sequence[float]) -> str:
    """Encode latencies in seconds as a histogram of microseconds, in HdrHistogram's text format."""
    histogram = _empty()
    for micros, count in Counter(round(latency * 1e6) for latency in latencies).items():
        histogram.record_value(min(max(micros, 1), _US_MAX), count)
    text: bytes = histogram.encode()
    return text.decode("ascii")


def merged_histogram(texts: Iterable[str]) -> Any:
    """The sum of encoded histograms."""
    histogram = _empty()
    for text in texts:
        histogram.decode_and_add(text)
    return histogram


def percentile_ms(histogram: Any, percentile: float) -> float:
    """Return the latency in milliseconds at a percentile from 0 to 100."""
    return float(histogram.get_value_at_percentile(percentile) / 1_000)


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
        return [merged_histogram([row["latencies"]]) for row in self._rows if row.get("latencies")]

    def percentile_ms(self, percentile: float) -> float | None:
        """Return a latency percentile over the messages of all rounds."""
        texts = [row["latencies"] for row in self._rows if row.get("latencies")]
        return percentile_ms(merged_histogram(texts), percentile) if texts else None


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
