"""Computes when a schedule fires, from a cron expression or a fixed period. Each firing is called a tick.

Workers and the tools share this, so that they agree on the next tick. Times are microseconds since 1970.
"""

from bisect import bisect_left
from contextlib import suppress
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from typing import Final, Self
from zoneinfo import ZoneInfo

from cronsim import CronSim

from raftq.base.limits import SECOND
from raftq.base.schedule_records import ScheduleRecord
from raftq.base.text.parsing import Duration, duration_us, shown
from raftq.errors import InvalidArgument

_EVERY_US_MIN: Final = SECOND // 10
_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_MICROSECOND: Final = timedelta(microseconds=1)


class Timing:
    """The times of one schedule. It takes the arguments of a `raftq.Schedule`, and raises `InvalidArgument`."""

    def __init__(self, cron: str | None, every: Duration | None, timezone: str | tzinfo | None) -> None:
        self.every_us = _period_us(cron, every, timezone)
        self._zone = _zone(timezone)
        self._cron: str | None = None
        self._seconds_us: list[int] = []
        if cron is not None:
            self._cron, self._seconds_us = _read_cron(cron)
        self.cron = cron
        self.every = self.every_us / SECOND or None
        self._around = range(0)
        """From the tick that `latest_tick` has last found to the next one."""

    @classmethod
    def of(cls, record: ScheduleRecord) -> Self | None:
        """Return the times that a record has, unless this machine lacks their zone."""
        zone = record.timezone
        with suppress(InvalidArgument):
            given = timezone(timedelta(seconds=zone)) if isinstance(zone, int) else zone
            return cls(record.cron, record.every_us / SECOND or None, given)
        return None

    def __str__(self) -> str:
        if self.every is None:
            return f"{self.cron} ({self._zone})"
        for unit, seconds in (("d", 86_400), ("h", 3_600), ("m", 60)):
            if self.every % seconds == 0:
                return f"every {self.every / seconds:.0f}{unit}"
        return f"every {self.every:.12g}s"

    @property
    def noted_zone(self) -> str | int | None:
        """The zone's name, or its fixed offset in seconds; None for UTC."""
        offset = self._zone.utcoffset(None)
        return str(self._zone) if offset is None else int(offset.total_seconds()) or None

    def tick_after(self, time_us: int) -> int:
        """Return the first tick that is later than this time."""
        if self._cron is None:
            return (time_us // self.every_us + 1) * self.every_us
        # Only with five fields does cronsim keep a fixed time through daylight saving time.
        minutes = CronSim(self._cron, self.local_time(time_us - 60 * SECOND))
        ticks = (start + each for start in map(micros_of, minutes) for each in self._seconds_us)
        # Within an hour that repeats, cronsim starts with the ticks of its first pass.
        return next(tick for tick in ticks if tick > time_us)

    def latest_tick(self, time_us: int) -> int:
        """Return the last tick that is not later than this time; 0 if there is none."""
        if self._cron is None:
            return max(time_us // self.every_us * self.every_us, 0)
        if time_us not in self._around:
            now, span = time_us // SECOND, 64
            while span < now and self.tick_after((now - span) * SECOND) > time_us:
                span *= 8
            seconds = range(max(now - span, 0), now + 1)
            first = bisect_left(seconds, True, key=lambda second: self.tick_after(second * SECOND) > time_us)
            self._around = range(seconds[first] * SECOND, self.tick_after(time_us)) if seconds else range(0)
        return self._around.start

    def local_time(self, time_us: int) -> datetime:
        """Return this time in the schedule's zone."""
        return (_EPOCH + time_us * _MICROSECOND).astimezone(self._zone)


def micros_of(time: datetime) -> int:
    return (time - _EPOCH) // _MICROSECOND


def _period_us(cron: str | None, every: Duration | None, timezone: object) -> int:
    if (cron is None) == (every is None):
        raise InvalidArgument('give either cron, such as "0 6 * * 1-5", or every, such as "5m"')
    if every is None:
        return 0
    if timezone is not None:
        raise InvalidArgument("every counts from 1970 in UTC; for a local time of day, use cron")
    if (period_us := duration_us(every, "every")) < _EVERY_US_MIN:
        raise InvalidArgument(f"every is at least 0.1 seconds, not {shown(every)}")
    return period_us


def _zone(timezone: str | tzinfo | None) -> tzinfo:
    if timezone is None or timezone == "UTC":
        return UTC
    if isinstance(timezone, ZoneInfo | type(UTC)):
        return timezone
    try:
        return ZoneInfo(str(timezone))
    except KeyError, ValueError, OSError:
        raise InvalidArgument(
            f'the time zone {shown(timezone)} is unknown; use a name such as "Europe/Paris", and '
            "`pip install tzdata` if this system has no time zone database"
        ) from None


def _read_cron(cron: str) -> tuple[str, list[int]]:
    """Split an expression into the five fields that select minutes, and the times within each minute."""
    try:
        next(parsed := CronSim(cron, _EPOCH))
    except Exception as error:
        reason = "it matches no date" if isinstance(error, StopIteration) else str(error).lower()
        raise InvalidArgument(
            f"cron {shown(cron)} is not valid: {reason}. Give the minute, hour, day of the month, "
            'month and day of the week, such as "0 6 * * 1-5"'
        ) from None
    return " ".join(cron.split()[-5:]), [each * SECOND for each in sorted(parsed.seconds)]
