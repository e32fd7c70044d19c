"""What the user demands of a log archive: `--since`, `--until`, `--max-age` and `--extends`.

Without these, an audit can only show that the archive is consistent with itself. One that has lost its
newest records, or whose archiver has stopped, would pass.
"""

import math
import re
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final, NamedTuple, Self

from raftq.env.clock import RealClock
from raftq.errors import InvalidArgument
from raftq.limits import SECOND
from raftq.parsing import Duration, parse_duration, parse_timestamp

Moment = datetime | float | str
"""Seconds since 1970, ISO 8601 text, or a duration before now such as "24h". UTC is the default zone."""

_LATEST_SECONDS: Final = datetime(9999, 12, 31, tzinfo=UTC).timestamp()
"""Later times are lowered to this one, because the report could not print them."""
_LOOKS_LIKE_DURATION: Final = re.compile(r"\s*(\d[\d.]*\s*[a-zA-Z]+\s*)+")
"""Numbers with units, such as "1h 30m". A bare number is a time in seconds since 1970."""
_MATCHED_CHARACTERS_MAX: Final = 100


class Expectations(NamedTuple):
    """The user's demands. Times are in microseconds, and None demands nothing."""

    since: int | None = None
    """The start of the *chosen span*: the log time that must be whole. Intervals outside it are not read."""
    until: int | None = None
    """The end of the chosen span."""
    max_age: int | None = None
    """How long ago the archive may end."""
    extends: str | None = None
    """The digest from an earlier report. The archive's chain of records must still contain that record."""

    @classmethod
    def parse(
        cls,
        since: Moment | None,
        until: Moment | None,
        max_age: Duration | None,
        extends: str | None,
    ) -> Self:
        """Raises: InvalidArgument."""
        parsed = cls(
            since=None if since is None else _moment(since, "--since"),
            until=None if until is None else _moment(until, "--until"),
            max_age=None if max_age is None else _micros(max_age, "--max-age"),
            extends=None if extends is None else _digest(extends),
        )
        if parsed.since is not None and parsed.until is not None and parsed.since >= parsed.until:
            raise InvalidArgument("--since must be before --until")
        return parsed

    def overlaps(self, since: int, until: int | None) -> bool:
        """Whether any of that time is in the chosen span. An `until` of None has no end.

        Times that only touch do not overlap. A proven span ends exactly where a gap begins, and a user who
        copies its ends into `--since` and `--until` must not be told of that gap.
        """
        ends_before = self.since is not None and until is not None and until <= self.since
        begins_after = self.until is not None and since >= self.until
        return not (ends_before or begins_after)


def _moment(value: Moment, flag: str) -> int:
    """The time in microseconds since 1970."""
    if isinstance(value, str) and _LOOKS_LIKE_DURATION.fullmatch(value[:_MATCHED_CHARACTERS_MAX]):
        # A timestamp without separators, such as 20300101T000000Z, looks like a duration too.
        with suppress(InvalidArgument):
            return max(RealClock().wall() - _micros(value, flag), 0)
    try:
        timestamp = value if isinstance(value, datetime) else parse_timestamp(str(value))
    except InvalidArgument as error:
        raise InvalidArgument(f"{flag}: {error}") from None
    if timestamp.tzinfo is None:
        timestamp = timestamp.replace(tzinfo=UTC)
    seconds = min(timestamp.timestamp(), _LATEST_SECONDS)
    return max(round(seconds * SECOND), 0)


def _micros(value: Duration, flag: str) -> int:
    seconds = parse_duration(value, flag)
    if not 0 < seconds * SECOND < math.inf:
        raise InvalidArgument(f"{flag} must be a positive duration, such as 1h")
    return round(seconds * SECOND)


def _digest(text: str) -> str:
    digest = str(text).strip().lower()
    if not re.fullmatch(r"[0-9a-f]{64}", digest):
        raise InvalidArgument(
            f"--extends takes the 64 hexadecimal digits of an earlier report's digest, not {text!r:.80}"
        )
    return digest
