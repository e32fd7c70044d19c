"""Parses `--since` and `--until` into a `TimeSpan`, for audits, analyses, exports and replays.

Its times are log times: the timestamps that leaders give to log entries.
"""

import math
import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple, Self

from raftq.base.env.clock import RealClock
from raftq.base.limits import SECOND
from raftq.base.text.parsing import Duration, parse_duration, parse_timestamp
from raftq.base.text.units import parse_recent_timestamp
from raftq.errors import InvalidArgument

Moment = datetime | float | str
"""Seconds since 1970, ISO 8601 text, or a duration before now such as "24h". UTC is the default zone."""

_LATEST_SECONDS: Final = datetime(9999, 12, 31, tzinfo=UTC).timestamp()
"""Later times are lowered to this one, because the report could not print them."""
_LOOKS_LIKE_DURATION: Final = re.compile(r"\s*(\d[\d.]*\s*[a-zA-Z]+\s*)+")
"""Numbers with units, such as "1h 30m". A bare number is a time in seconds since 1970."""
_MATCHED_CHARACTERS_MAX: Final = 100


class TimeSpan(NamedTuple):
    """The log times from `since` up to, but not including, `until`, in microseconds. None is no bound."""

    since: int | None = None
    until: int | None = None

    @classmethod
    def parse(cls, since: Moment | None, until: Moment | None, *, prefix: str = "--") -> Self:
        """Parse the bounds. `prefix` precedes "since" and "until" in errors. Raises: InvalidArgument."""
        span = cls(
            since=None if since is None else _moment(since, f"{prefix}since"),
            until=None if until is None else _moment(until, f"{prefix}until"),
        )
        if span.since is not None and span.until is not None and span.since >= span.until:
            raise InvalidArgument(f"{prefix}since must be before {prefix}until")
        return span

    @property
    def is_bounded(self) -> bool:
        return self.since is not None or self.until is not None

    def moments(self) -> tuple[datetime | None, datetime | None]:
        """The arguments for which `parse` gives this span again."""
        epoch = datetime.fromtimestamp(0, UTC)
        since, until = (None if at is None else epoch + timedelta(microseconds=at) for at in self)
        return since, until

    def includes(self, log_time: int) -> bool:
        return self.includes_any(log_time, log_time)

    def includes_any(self, first: int, last: int) -> bool:
        """Whether it includes any time from `first` up to and including `last`."""
        is_late_enough = self.since is None or last >= self.since
        return is_late_enough and (self.until is None or first < self.until)

    def overlaps(self, since: int, until: int | None) -> bool:
        """Whether any of that time is in the chosen span. An `until` of None has no end.

        Times that only touch do not overlap. A proven span ends exactly where a gap begins, and a user who
        copies its ends into `--since` and `--until` must not be told of that gap.
        """
        ends_before = self.since is not None and until is not None and until <= self.since
        begins_after = self.until is not None and since >= self.until
        return not (ends_before or begins_after)


ALL_TIME: Final = TimeSpan()


def _moment(value: Moment, flag: str) -> int:
    """The time in microseconds since 1970."""
    if isinstance(value, str) and _LOOKS_LIKE_DURATION.fullmatch(value[:_MATCHED_CHARACTERS_MAX]):
        # A timestamp without separators, such as 20300101T000000Z, looks like a duration too.
        with suppress(InvalidArgument):
            return max(RealClock().wall() - positive_us(value, flag), 0)
    try:
        parse = parse_recent_timestamp if isinstance(value, str) else parse_timestamp
        timestamp = value if isinstance(value, datetime) else parse(str(value))
    except InvalidArgument as error:
        raise InvalidArgument(f"{flag}: {error}") from None
    if timestamp.tzinfo is None:
        timestamp = timestamp.replace(tzinfo=UTC)
    seconds = min(timestamp.timestamp(), _LATEST_SECONDS)
    return max(round(seconds * SECOND), 0)


def positive_us(value: Duration, flag: str) -> int:
    seconds = parse_duration(value, flag)
    if not 0 < seconds * SECOND < math.inf:
        raise InvalidArgument(f"{flag} must be a positive duration, such as 1h")
    return round(seconds * SECOND)
