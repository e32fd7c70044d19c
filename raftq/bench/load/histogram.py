"""A histogram of latencies that can be merged, and that needs no optional package.

A bucket holds the microseconds that agree in their leading bits, so it is less than 1% wide.
"""

from dataclasses import dataclass, field
from typing import Final

_LEADING_BITS: Final = 8
PERCENTILES: Final = {"p50": 50, "p90": 90, "p99": 99, "p999": 99.9, "max": 100}
"""Those that are reported, by name."""


@dataclass(slots=True)
class Histogram:
    """Counts latencies."""

    counts: dict[int, int] = field(default_factory=dict)
    """By the bucket's highest value in microseconds, so that no percentile is understated."""

    @property
    def count(self) -> int:
        return sum(self.counts.values())

    def record(self, seconds: float, count: int = 1) -> None:
        micros = int(seconds * 1e6) if seconds > 0 else 0
        ignored_bits = micros.bit_length() - _LEADING_BITS
        if ignored_bits > 0:
            micros |= (1 << ignored_bits) - 1
        self.counts[micros] = self.counts.get(micros, 0) + count

    def add(self, other: "Histogram") -> None:
        for micros, count in other.counts.items():
            self.counts[micros] = self.counts.get(micros, 0) + count

    def percentile_ms(self, percentile: float) -> float | None:
        """Return the latency at a percentile from 0 to 100, or None if nothing was recorded."""
        wanted = round(self.count * percentile / 100, 6)
        seen = 0
        for micros in sorted(self.counts):
            seen += self.counts[micros]
            if seen >= wanted:
                return micros / 1_000
        return None

    def row(self) -> dict[str, object]:
        """Return the percentiles, and each bucket as its milliseconds and its count."""
        percentiles = {f"{name}_ms": self.percentile_ms(at) for name, at in PERCENTILES.items()}
        buckets = [[micros / 1_000, count] for micros, count in sorted(self.counts.items())]
        return {"count": self.count, **percentiles, "histogram": buckets}
