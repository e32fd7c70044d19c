"""Converts between Django's times and the seconds in a message."""

from datetime import UTC, datetime

from django.conf import settings
from django.utils import timezone

from raftq.calls.format import Call, MalformedTask

__all__ = ["Call", "MalformedTask", "from_seconds", "to_seconds"]
"""The two classes were defined here in 0.5.0, and stored results name an error by its module."""


def to_seconds(moment: datetime) -> float:
    """A naive time, which Django allows without `USE_TZ`, is in `TIME_ZONE`."""
    if timezone.is_naive(moment):
        moment = moment.replace(tzinfo=timezone.get_default_timezone())
    return max(moment.timestamp(), 0.0)


def from_seconds(seconds: float) -> datetime:
    moment = datetime.fromtimestamp(seconds, UTC)
    if settings.USE_TZ:
        return moment
    return moment.astimezone(timezone.get_default_timezone()).replace(tzinfo=None)
