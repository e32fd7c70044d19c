"""Orders the filters that a subscription has had, and derives the next one.

Rules:

1. Where partitions disagree, the highest revision wins. The text breaks a tie, so that all choose alike.
2. A subscription remembers its former filters, because consumers go on declaring them until they are
   deployed again. It keeps only their hashes, since a text can be large. Those are stored, and must not change.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from xxhash import xxh32_intdigest

from raftq.base import levels
from raftq.base.queue_options import SubscriptionSpec

MAX_FORMER_FILTERS: Final = 100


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
