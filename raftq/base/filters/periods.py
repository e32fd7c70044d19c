"""Tells which filter a stored message was matched against, and with what result.

A subscription forgets which of its old messages it has filtered, so a cancel or a status matches their headers
again. They and the dashboard call `FilterHistory.has_filtered`, which applies the filter of the message's time.
Without the former filters, a change by one subscriber would keep everybody from cancelling the others' backlog.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from raftq.base.filters import FilterValue, Matcher
from raftq.base.limits import KIB

MAX_PERIODS: Final = 100
MAX_PERIOD_BYTES: Final = 64 * KIB
"""The texts of one subscription's periods take at most this much. Both limits are part of the state's format."""


class FilterPeriod(NamedTuple):
    """The offsets of a partition that a former filter applied to, and its canonical text."""

    start: int
    stop: int
    text: str


def periods_of_rows(rows: Iterable[Sequence[Any]]) -> tuple[FilterPeriod, ...]:
    return tuple(FilterPeriod(*row) for row in rows)


def with_period(periods: Sequence[FilterPeriod], latest: FilterPeriod) -> tuple[FilterPeriod, ...]:
    """Add a period unless it is empty, and drop the oldest ones beyond the limits."""
    if latest.start >= latest.stop:
        return tuple(periods)
    kept = (*periods, latest)[-MAX_PERIODS:]
    while sum(len(period.text) for period in kept) > MAX_PERIOD_BYTES:
        kept = kept[1:]
    return kept


class FilterHistory:
    """The filter that applies in a partition from the offset `since` on, and the known periods before it."""

    def __init__(self, text: str, since: int = 0, periods: Iterable[Sequence[Any]] = ()) -> None:
        self._text = text
        self._since = since
        self._periods = periods_of_rows(periods)
        self._matchers: dict[str, Matcher] = {}

    def text_at(self, offset: int) -> str | None:
        """Return the filter that applied to this offset, or None if it is forgotten."""
        if offset >= self._since:
            return self._text
        return next((each.text for each in self._periods if each.start <= offset < each.stop), None)

    def has_filtered(self, offset: int, headers: Mapping[str, FilterValue]) -> bool:
        """Whether the filter of its time is known, and does not match this message."""
        text = self.text_at(offset)
        if text is None:
            return False
        if text not in self._matchers:
            self._matchers[text] = Matcher([text])
        return not self._matchers[text].match(headers)
