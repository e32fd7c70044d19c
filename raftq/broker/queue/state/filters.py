"""A partition's state for subscription filters: their matcher, and the names of deleted filtered subscriptions.

A receive normally creates a subscription that is missing. The names keep it from recreating a filtered one
without its filter.
"""

from collections.abc import Iterable
from typing import Any, Final

from raftq.broker.queue.state.batch_matcher import BatchMatcher
from raftq.broker.queue.state.subscription import Subscription

MAX_DELETED_NAMES: Final = 256


class PartitionFilters:
    """The filter state of one partition. Until its first filter, a partition has `NO_FILTERS`."""

    __slots__ = ("deleted", "matcher", "needs_subscribe", "unmatched", "unmatched_at")

    def __init__(self) -> None:
        self.matcher: BatchMatcher | None = None
        """Matches messages against the subscriptions' filters; None if none has a filter. Not in snapshots."""
        self.unmatched = 0
        """The number of messages that no subscription wanted."""
        self.unmatched_at = 0
        """The log time of the last such message, for statistics alone. A snapshot leaves it out."""
        self.deleted: list[str] = []
        """The names of deleted filtered subscriptions, oldest first."""
        self.needs_subscribe = False
        """Whether `deleted` has overflowed, so that any name may have had a filter."""

    def was_filtered(self, name: str) -> bool:
        """Whether a receive must not create this subscription, because it would lose its filter."""
        return self.needs_subscribe or name in self.deleted

    def note_unmatched(self, messages: int, now: int) -> None:
        self.unmatched += messages
        self.unmatched_at = now

    def note_created(self, name: str) -> None:
        if name in self.deleted:
            self.deleted.remove(name)

    def note_deleted(self, name: str) -> None:
        self.deleted.append(name)
        if len(self.deleted) > MAX_DELETED_NAMES:
            del self.deleted[0]
            self.needs_subscribe = True

    def follow(self, subscriptions: Iterable[Subscription]) -> None:
        """Rebuild the matcher. Call this when a subscription is added or removed, or its filter changes."""
        texts = [each.filter for each in subscriptions]
        self.matcher = BatchMatcher(texts) if any(texts) else None

    def encoded(self) -> list[Any]:
        return [self.unmatched, self.deleted.copy(), self.needs_subscribe]

    def restore(self, values: list[Any]) -> None:
        self.unmatched, deleted, self.needs_subscribe = values
        self.deleted = list(deleted)


NO_FILTERS: Final = PartitionFilters()
"""Shared by all partitions that never had a filter, so call `Partition.own_filters` before a change."""
