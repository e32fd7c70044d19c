"""Formats the numbers and times of `raftq analyze`, the same way in the terminal and in the HTML report."""

import math
from datetime import UTC, datetime
from typing import Final

from raftq.base.text.quantities import rounded_duration, rounded_number
from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION

NOTHING: Final = "-"

_QUOTED_CHARACTERS_MAX: Final = 120


def duration(seconds: float | None) -> str:
    return NOTHING if seconds is None else rounded_duration(seconds)


def rates(*per_second: float) -> list[str]:
    """Rates that are to be compared, in one unit."""
    highest = max(per_second)
    unit, seconds = next(
        ((unit, seconds) for unit, seconds in (("s", 1), ("min", 60)) if highest * seconds >= 1), ("h", 3_600)
    )
    return [f"{rounded_number(rate * seconds)}/{unit}" for rate in per_second]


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
