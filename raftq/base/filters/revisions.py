"""The filters that a subscription has had: their order, the next one, and which of them a stored message met.

Rules:

1. Where partitions disagree, the highest revision wins. The text breaks a tie, so that all choose alike.
2. A subscription remembers its former filters, because consumers go on declaring them until they are
   deployed again. It keeps only their hashes, since a text can be large. Those are stored, and must not change.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from xxhash import xxh32_intdigest

from raftq.base import levels
from raftq.base.filters import FilterValue, Matcher
from raftq.base.limits import KIB
from raftq.base.queue_options import SubscriptionSpec

MAX_FORMER_FILTERS: Final = 100

MAX_PERIODS: Final = 100
MAX_PERIOD_BYTES: Final = 64 * KIB
"""The texts of one subscription's periods take at most this much. Both limits are part of the state's format."""


def filter_hash(text: str) -> int:
    return xxh32_intdigest(text.encode())


def has_had(spec: SubscriptionSpec, text: str) -> bool:
    """Whether this is the subscription's filter, or one that it remembers."""
    return text == spec.filter or filter_hash(text) in spec.former_filters


def newest(specs: Iterable[SubscriptionSpec]) -> SubscriptionSpec:
    """Choose among the settings that one subscription has in several partitions. Its policy changes by itself."""
    found = list(specs)
    latest = max(found, key=lambda spec: (spec.revision, spec.filter))
    return latest._replace(policy=max(spec.policy for spec in found))


def newest_of_each(specs: Iterable[SubscriptionSpec]) -> list[SubscriptionSpec]:
    """Like `newest`, for each name in the order of its first appearance."""
    chosen: dict[str, SubscriptionSpec] = {}
    for spec in specs:
        chosen[spec.name] = newest([spec, chosen.get(spec.name, spec)])
    return list(chosen.values())


def with_filter(specs: Sequence[SubscriptionSpec], text: str) -> SubscriptionSpec:
    """Return the settings that partitions with these `specs` must all get in order to have this filter."""
    latest = newest(specs)
    rivals = [spec for spec in specs if spec.revision == latest.revision and spec != latest]
    if text == latest.filter and not rivals:
        return latest
    replaced = list(dict.fromkeys(filter_hash(spec.filter) for spec in (*rivals, latest)))
    earlier = [each for each in latest.former_filters if each not in replaced]
    former = (*earlier, *replaced)[-MAX_FORMER_FILTERS:]
    return latest._replace(filter=text, revision=latest.revision + 1, former_filters=former)


def rule_of_filters(specs: Sequence[SubscriptionSpec]) -> levels.Rule | None:
    """Return the feature level rule that a group needs for the filters of these subscriptions, if they have any."""
    if any(spec.revision for spec in specs):
        return levels.FILTER_CHANGES
    return levels.FILTERS if any(spec.filter for spec in specs) else None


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
    """The filter that applies in a partition from the offset `since` on, and the known periods before it.

    A subscription forgets which of its old messages it has filtered, so a cancel or a status matches their headers
    again. They and the dashboard call `FilterHistory.has_filtered`, which applies the filter of the message's time.
    Without the former filters, a change by one subscriber would keep everybody from cancelling the others' backlog.
    """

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
