"""Parses what `raftq audit` is to demand of a log archive: `--since`, `--until`, `--max-age` and `--extends`.

Without these, an audit can only show that the archive is consistent with itself. One that has lost its
newest files, or whose archiver has stopped, would pass.
"""

import re
from typing import NamedTuple, Self

from raftq.base.text.parsing import Duration
from raftq.errors import InvalidArgument
from raftq.spark.time_span import Moment, TimeSpan, positive_us


class Expectations(NamedTuple):
    """The user's demands. Times are in microseconds, and None demands nothing."""

    since: int | None = None
    """The start of the chosen span: the log time that must be complete. Files outside it are not read."""
    until: int | None = None
    """The end of the chosen span."""
    max_age: int | None = None
    """How long ago the archive may end."""
    extends: str | None = None
    """The digest from an earlier report. The archive's hash chain of records (manifests) must still contain it."""

    @classmethod
    def parse(cls, since: Moment | None, until: Moment | None, max_age: Duration | None, extends: str | None) -> Self:
        """Parse the options' values. Raises InvalidArgument for a wrong one."""
        span = TimeSpan.parse(since, until)
        return cls(
            since=span.since,
            until=span.until,
            max_age=None if max_age is None else positive_us(max_age, "--max-age"),
            extends=None if extends is None else _digest(extends),
        )

    @property
    def span(self) -> TimeSpan:
        return TimeSpan(since=self.since, until=self.until)

    def overlaps(self, since: int, until: int | None) -> bool:
        """Whether any of that time is in the chosen span. See `TimeSpan.overlaps`."""
        return self.span.overlaps(since, until)


def _digest(text: str) -> str:
    digest = str(text).strip().lower()
    if not re.fullmatch(r"[0-9a-f]{64}", digest):
        raise InvalidArgument(
            f"--extends takes the 64 hexadecimal digits of an earlier report's digest, not {text!r:.80}"
        )
    return digest
