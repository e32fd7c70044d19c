"""What the user demands of a log archive."""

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
"""A later time cannot be printed."""


class Expectations(NamedTuple):
    """Times are in microseconds."""

    since: int | None = None
    until: int | None = None
    max_age: int | None = None
    extends: str | None = None

    @classmethod
    def parse(
        cls,
        since: Moment | None,
        until: Moment | None,
        max_age: Duration | None,
        extends: str | None,
    ) -> Self:
        """Raises: InvalidArgument."""
        found = cls(
            since=None if since is None else _moment(since, "--since"),
            until=None if until is None else _moment(until, "--until"),
            max_age=None if max_age is None else _micros(max_age, "--max-age"),
            extends=None if extends is None else _digest(extends),
        )
        if found.since is not None and found.until is not None and found.since >= found.until:
            raise InvalidArgument("--since must be before --until")
        return found

    def overlaps(self, since: int, until: int | None) -> bool:
        """Whether any of that time is in the chosen span. An `until` of None has no end.

        Touching is no overlap, so that the ends of a proven span can be given back as the span.
        """
        ends_before = self.since is not None and until is not None and until <= self.since
        begins_after = self.until is not None and since >= self.until
        return not (ends_before or begins_after)


def _moment(value: Moment, name: str) -> int:
    if isinstance(value, str) and re.fullmatch(r"\s*(\d[\d.]*\s*[a-zA-Z]+\s*)+", value[:100]):
        with suppress(InvalidArgument):  # It can also be a timestamp without separators.
            return max(RealClock().wall() - _micros(value, name), 0)
    try:
        found = value if isinstance(value, datetime) else parse_timestamp(str(value))
    except InvalidArgument as error:
        raise InvalidArgument(f"{name}: {error}") from None
    seconds = (found if found.tzinfo else found.replace(tzinfo=UTC)).timestamp()
    return max(round(min(seconds, _LATEST_SECONDS) * SECOND), 0)


def _micros(value: Duration, name: str) -> int:
    seconds = parse_duration(value, name)
    if not 0 < seconds * SECOND < math.inf:
        raise InvalidArgument(f"{name} must be a positive duration, such as 1h")
    return round(seconds * SECOND)


def _digest(text: str) -> str:
    digest = str(text).strip().lower()
    if not re.fullmatch(r"[0-9a-f]{64}", digest):
        raise InvalidArgument(
            f"--extends takes the 64 hexadecimal digits of an earlier report's digest, not {text!r:.80}"
        )
    return digest
