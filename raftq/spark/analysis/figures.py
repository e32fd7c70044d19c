"""Formats the numbers and times of `raftq analyze`, the same way in the terminal and in the HTML report."""

import math
from datetime import UTC, datetime
from typing import Final

from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION

NOTHING: Final = "-"

_UNITS: Final = (("d", 86_400), ("h", 3_600), ("min", 60))
_QUOTED_CHARACTERS_MAX: Final = 120


def number(value: float) -> str:
    """Three significant digits, or all digits before the point."""
    if value >= 100:
        return f"{value:,.0f}"
    return f"{value:.3g}" if value >= 1 else f"{round(value, 3):.2g}"


def duration(seconds: float | None) -> str:
    if seconds is None:
        return NOTHING
    for unit, length in _UNITS:
        if seconds >= 2 * length:
            return f"{number(seconds / length)} {unit}"
    if 0 < seconds < 1:
        return f"{number(seconds * 1000)} ms"
    return f"{number(seconds)} s"


def rates(*per_second: float) -> list[str]:
    """Rates that are to be compared, in one unit."""
    highest = max(per_second)
    unit, seconds = next(
        ((unit, seconds) for unit, seconds in (("s", 1), ("min", 60)) if highest * seconds >= 1), ("h", 3_600)
    )
    return [f"{number(rate * seconds)}/{unit}" for rate in per_second]


def percentage(share: float | None) -> str:
    """Format a share, rounded down so that 100% means that nothing was missed."""
    if share is None:
        return NOTHING
    return f"{math.floor(round(share * 1000, 9)) / 10:g}%"


def counted(count: int, noun: str) -> str:
    return f"{count:,} {noun}" if count == 1 else f"{count:,} {noun}s"


def label(name: str, subscription: str) -> str:
    return name if subscription == DEFAULT_SUBSCRIPTION else f"{name} / {subscription}"


def shortened(text: str) -> str:
    return text if len(text) <= _QUOTED_CHARACTERS_MAX else f"{text[:_QUOTED_CHARACTERS_MAX]}..."


def quoted(text: str) -> str:
    return f'"{shortened(text)}"'


def key_text(key: bytes) -> str:
    return key.decode("utf-8", "backslashreplace")


def moment(seconds: float, pattern: str = "%Y-%m-%d %H:%M:%S") -> str:
    """The time in UTC."""
    return datetime.fromtimestamp(seconds, UTC).strftime(pattern)


def span(start: float, stop: float) -> str:
    """Format a range of time in UTC. The date is repeated only if it changes."""
    is_one_day = moment(start, "%Y-%m-%d") == moment(stop, "%Y-%m-%d")
    end = moment(stop, "%H:%M:%S") if is_one_day else moment(stop)
    return f"{moment(start)} to {end} UTC"
