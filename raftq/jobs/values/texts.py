"""Parses the task arguments that JSON stores as text: times, UUIDs, decimals, bytes, paths and URLs."""

from collections.abc import Callable
from datetime import date, datetime, time
from functools import partial
from typing import Any
from zoneinfo import ZoneInfo

import msgspec

from raftq.jobs.values.kinds import cached_by_class, is_path_or_url, time_class_behind
from raftq.jobs.values.refusals import USE_UTC, Misfit


@cached_by_class
def parser_of(cls: type) -> Callable[[str], Any]:
    """The function that makes a value of this class from its text. It raises ValueError."""
    if behind := time_class_behind(cls):
        return partial(_annotated_time, cls.__name__, parser_of(behind))
    if issubclass(cls, datetime):
        return partial(_datetime, cls)
    if issubclass(cls, (date, time)):
        return cls.fromisoformat
    if is_path_or_url(cls):
        return cls
    return lambda text: msgspec.convert(text, cls)


def _datetime(cls: type[datetime], text: str) -> datetime:
    if "[" not in text:
        return cls.fromisoformat(text)
    stamp, _, zone_name = text.removesuffix("]").partition("[")
    return cls.fromisoformat(stamp).astimezone(ZoneInfo(zone_name))


def _annotated_time(annotation: str, parse: Callable[[str], Any], text: str) -> Any:
    """Parse a time for an annotation such as pydantic's `AwareDatetime`, and check its time zone.

    Whether it lies in the past or the future is not checked, because that changes while a job waits.
    """
    value = parse(text)
    if annotation == "AwareDatetime" and value.tzinfo is None:
        raise Misfit("expected AwareDatetime, but it has no time zone", USE_UTC)
    if annotation == "NaiveDatetime" and value.tzinfo is not None:
        raise Misfit("expected NaiveDatetime, but it has a time zone")
    return value
