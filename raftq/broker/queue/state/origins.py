"""Records what a mirror must know to copy a partition's messages to another cluster, and cannot read from them.

That is the queue options under which each was published, and which were cancelled or dropped as duplicates.
Nothing here affects delivery. It is recorded from feature level 3, and kept until the log is truncated past the
messages. Folding, which replaces finished messages' records by totals, may drop a record earlier.
"""

from collections.abc import Iterable
from typing import Any, Final

from raftq.base.endings import CANCELLED, REPEATED
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.chunks import Steps
from raftq.broker.queue.structures.ranges import RangeSet

PUBLISH_OPTIONS: Final = ("delay_us", "message_ttl_us", "dedup_window_us", "max_message_bytes")
"""The options that apply when a message is published. Changing them leaves older messages alone."""
_PERIODS_MAX: Final = 256


def publish_options(config: QueueConfig) -> list[int]:
    return [getattr(config, name) for name in PUBLISH_OPTIONS]


class PublishOrigins:
    """One partition's earlier publish options, and its cancelled and duplicate messages."""

    __slots__ = ("annulled", "folded_below", "periods", "since")

    def __init__(self) -> None:
        self.since = 0
        """The first offset that was published at feature level 3. Records may be missing below it, so
        an unfolded copy raises it past all folded messages."""
        self.periods: list[tuple[int, list[int] | None]] = []
        """Earlier options, oldest first, each with the offset where it ends. None is unknown."""
        self.annulled = {CANCELLED: RangeSet(), REPEATED: RangeSet()}
        """By reason, the offsets taken over from subscriptions that were deleted, or that folded their records."""
        self.folded_below = 0
        """The end of the last duplicate or cancelled message whose record was folded."""

    def begin(self, offset: int, *, was_reconfigured: bool) -> None:
        """Start recording in a partition that is older than feature level 3."""
        self.since = offset
        if was_reconfigured and offset:
            self.periods.append((offset, None))

    def reconfigure(self, offset: int, old: QueueConfig, new: QueueConfig) -> None:
        """Record that the `new` options apply from `offset` on."""
        start = self.periods[-1][0] if self.periods else 0
        if start < offset and publish_options(old) != publish_options(new):
            self.periods.append((offset, publish_options(old)))
            if len(self.periods) > _PERIODS_MAX:
                self.periods[:2] = [(self.periods[1][0], None)]

    def inherit(self, subscription: Subscription) -> None:
        """Keep the records of a subscription that is being removed."""
        for reason, known in self.annulled.items():
            for start, stop in subscription.discarded_ranges.get(reason, ()):
                known.include(start, stop)

    def fold(
        self, start: int, stop: int, subscriptions: Iterable[Subscription], keep_from: int, removed: RangeSet
    ) -> int:
        """Take over the subscriptions' records of [start, stop), and drop those below `keep_from`.

        Call this before the subscriptions fold these messages. Returns the number of dropped records.
        """
        for each in subscriptions:
            for reason, known in self.annulled.items():
                if gone := each.discarded_ranges.get(reason):
                    for part in gone.covered(start, stop):
                        known.include(*part)
        if (stop := min(stop, keep_from)) <= start:
            return 0
        parts = [part for known in self.annulled.values() for part in known.take(start, stop)]
        # Readers skip a removed message anyway. Counting it would make the records of the retained
        # messages below it look incomplete.
        ends = [end for part in parts for _, end in removed.missing(*part)]
        self.folded_below = max([self.folded_below, *ends])
        return len(parts)

    def forget_below(self, offset: int) -> None:
        self.periods = [period for period in self.periods if period[0] > offset]
        for known in self.annulled.values():
            known.forget_below(offset)

    def encoded(self) -> list[Any]:
        """Return the values for a snapshot; none if nothing is recorded."""
        annulled = [[reason, *known.chunks()] for reason, known in self.annulled.items() if known]
        values = [self.since, self.periods, annulled, *filter(None, [self.folded_below])]
        return values if any(values) else []

    def restore(self, values: list[Any]) -> Steps:
        self.since, periods, annulled, *folded = values
        self.folded_below = folded[0] if folded else 0
        self.periods = [(stop, options) for stop, options in periods]
        for reason, *edges in annulled:
            yield from self.annulled[reason].restore(*edges)


NO_ORIGINS: Final = PublishOrigins()
"""Shared by unused partitions, like the instances in `empties`, which cannot import this module."""
