"""Converts between Django's datetimes, which may be naive, and the seconds since 1970 in a task's message."""

from datetime import UTC, datetime

from django.conf import settings
from django.utils import timezone


def to_seconds(value: datetime) -> float:
    """Return seconds since 1970. A naive time, which Django allows without `USE_TZ`, is in `TIME_ZONE`."""
    if timezone.is_naive(value):
        value = value.replace(tzinfo=timezone.get_default_timezone())
    return max(value.timestamp(), 0.0)


def from_seconds(seconds: float) -> datetime:
    value = datetime.fromtimestamp(seconds, UTC)
    if settings.USE_TZ:
        return value
    return value.astimezone(timezone.get_default_timezone()).replace(tzinfo=None)
