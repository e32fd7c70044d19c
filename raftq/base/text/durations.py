"""Writes a duration for people to read. `parsing.exact_duration` writes one that can be read back."""

from typing import Final

_UNITS: Final = (("d", 86_400), ("h", 3_600), ("min", 60))


def rounded_duration(seconds: float) -> str:
    """Three significant digits in the largest unit that fits twice, such as "250 ms", "90 s" or "2.5 h"."""
    for unit, length in _UNITS:
        if seconds >= 2 * length:
            return f"{rounded_number(seconds / length)} {unit}"
    if 0 < seconds < 1:
        return f"{rounded_number(seconds * 1000)} ms"
    return f"{rounded_number(seconds)} s"


def rounded_number(value: float) -> str:
    """Three significant digits, or all digits before the point."""
    if value >= 100:
        return f"{value:,.0f}"
    return f"{value:.3g}" if value >= 1 else f"{round(value, 3):.2g}"
