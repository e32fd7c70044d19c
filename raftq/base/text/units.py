"""Refuses a typed number whose unit is in doubt, where a wrong guess would delete or deliver something.

`--keep-for 90` may mean days, `"at": 47841` a spreadsheet's date, and `--start 1798000000` a time or an offset.
This is for commands, settings files and forms. In Python, a number is in seconds, and an `int` start is an offset.
"""

import re
from datetime import datetime, timedelta
from typing import Final

from raftq.base.text.parsing import duration_us, normalize_choice, parse_duration, parse_timestamp
from raftq.errors import InvalidArgument

OPTIONS_NEEDING_UNIT: Final = ("audit_retention", "message_ttl", "delay", "dedup_window", "expires_after")
"""The queue options at whose end a message is deleted or delivered, and whose names have no unit."""

_OFFSET_PREFIX: Final = "offset:"
_RECENT_SECONDS_MIN: Final = 10**9
"""September 2001, since when a time in seconds has ten digits."""
_AGE: Final = re.compile(r"([\d.,]+ ?[a-zA-Zµμ]+ ?)+")
_AGE_US_MAX: Final = 10**16


def parse_duration_with_unit(value: object, name: str) -> float:
    """Return a duration in seconds. Only 0 needs no unit. Raises: InvalidArgument."""
    seconds = parse_duration(value, name)
    text = str(value).strip()
    if seconds and not text[-1].isalpha():
        raise InvalidArgument(
            f"{name} {text:.100} needs a unit: write {text:.20}s for seconds, {text:.20}d for days, or use ms, m or h"
        )
    return seconds


def parse_recent_timestamp(text: str) -> datetime:
    """As `parse_timestamp`, but refuse a number that is too small to be a time of today. Raises: InvalidArgument."""
    try:
        is_small = 0 < abs(float(text)) < _RECENT_SECONDS_MIN
    except ValueError:
        is_small = False
    if is_small:
        raise InvalidArgument(
            f"{text.strip()!r:.100} is ambiguous: it could be a duration, a spreadsheet's date, or seconds since 1970; "
            "write it like 2030-12-24T18:00:00Z"
        )
    return parse_timestamp(text)


def looks_like_offset(text: str) -> bool:
    """Whether the text is for `parse_offset`."""
    return text.strip().removeprefix(_OFFSET_PREFIX).isdecimal()


def parse_offset(text: str, *, time_advice: str = "") -> int:
    """Return an offset. One that is as large as a time must be written `offset:N`. Raises: InvalidArgument."""
    if not looks_like_offset(text):
        raise InvalidArgument(f"{text!r:.100} is not an offset")
    text = text.strip()
    offset = int(text.removeprefix(_OFFSET_PREFIX))
    if offset >= _RECENT_SECONDS_MIN and not text.startswith(_OFFSET_PREFIX):
        raise InvalidArgument(
            f"{text:.100} is ambiguous: it could be an offset or a time; "
            f"write an offset as {_OFFSET_PREFIX}{text:.100}{time_advice}"
        )
    return offset


def is_recent_time(seconds: float) -> bool:
    """Whether a number is large enough to be a time of today, and not a duration."""
    return seconds >= _RECENT_SECONDS_MIN


def parse_seek_target(text: str) -> str | int | timedelta | datetime:
    """Parse "earliest", "latest", an offset, an age with its unit, or a time. Raises: InvalidArgument."""
    text = text.strip()
    if (word := normalize_choice(text)) in {"earliest", "latest"}:
        return word
    if looks_like_offset(text):
        return parse_offset(text, time_advice=", and a time like 2030-12-24T18:00:00Z")
    # The compact form of a time, 20301224T1800Z, looks like an age.
    if len(text) < 100 and _AGE.fullmatch(text) and not re.match(r"\d{8}T", text):
        return timedelta(microseconds=duration_us(text, "the age", high_us=_AGE_US_MAX))
    if not text[:1].isdecimal():
        raise InvalidArgument(
            f"{text!r:.100} is no position; use earliest, latest, an age like 1d, a time like 2030-12-24T18:00:00Z, "
            "or PARTITION/OFFSET like 0/17"
        )
    return parse_recent_timestamp(text)
