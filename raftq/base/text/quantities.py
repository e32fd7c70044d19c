"""Writes counts, lists and rounded durations, for texts that people read.

`parsing.exact_duration` writes a duration that can be read back.
"""

from collections.abc import Sequence
from typing import Final

_UNITS: Final = (("d", 86_400), ("h", 3_600), ("min", 60))


def counted(count: int, one: str, many: str = "", *, grouped: bool = False) -> str:
    """Such as "1 queue" or "2 queues". `many` is for other plurals, and `grouped` separates thousands."""
    number = f"{count:,}" if grouped else str(count)
    words = one if count == 1 else many or f"{one}s"
    return f"{number} {words}"


def abridged(items: Sequence[object], most: int, *, grouped: bool = False) -> str:
    """Such as "a, b and 3 more", if `most` is 2. `grouped` separates thousands."""
    shown = ", ".join(map(str, items[:most]))
    rest = len(items) - most
    return f"{shown} and {counted(rest, 'more', 'more', grouped=grouped)}" if rest > 0 else shown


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
