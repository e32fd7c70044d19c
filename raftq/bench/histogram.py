"""Stores the benchmarks' latencies as HDR histograms, which, unlike percentiles, can be merged."""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any, Final

from raftq.bench.extra import library

_US_MAX: Final = 3_600_000_000
_DIGITS: Final = 3
"""Significant digits."""
_LOAD_US_MAX: Final = 7 * 24 * _US_MAX
_LOAD_DIGITS: Final = 2
"""A load makes and sends several histograms a second, so they are small. A bucket is less than 1% wide."""

PERCENTILES: Final = {"p50": 50, "p90": 90, "p99": 99, "p999": 99.9, "max": 100}
"""Those that a load reports, by name."""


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


def encode(latencies: Sequence[float]) -> str:
    """Encode latencies in seconds as a histogram of microseconds, in HdrHistogram's text format."""
    histogram = _empty()
    for micros, count in Counter(round(latency * 1e6) for latency in latencies).items():
        histogram.record_value(min(max(micros, 1), _US_MAX), count)
    text: bytes = histogram.encode()
    return text.decode("ascii")


def merged(texts: Iterable[str]) -> Any:
    """The sum of encoded histograms."""
    histogram = _empty()
    for text in texts:
        histogram.decode_and_add(text)
    return histogram


def percentile_ms(histogram: Any, percentile: float) -> float:
    """Return the latency in milliseconds at a percentile from 0 to 100."""
    return float(histogram.get_value_at_percentile(percentile) / 1_000)
