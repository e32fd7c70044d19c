"""Counts what a seek would do in one partition, a bounded part at a time. It changes nothing."""

from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from raftq.broker.queue.administration import reopening, seeking
from raftq.broker.queue.consuming.overtaken import coming_again
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.broker.queue.structures.spans import BOUNDS

_STEP_SPANS: Final = 500

_Ranges = list[tuple[int, int]]


@dataclass(slots=True, kw_only=True)
class SeekCounter:
    """The counts of the offsets below `cursor`. The state may change between two steps."""

    target: int
    stop: int
    wanted: RangeSet | None = None
    foreign: RangeSet = field(default_factory=RangeSet)
    """For a subscription with a filter, its matches from the target on (`matching`)."""
    cursor: int = 0
    repeated: int = 0
    skipped: int = 0
    dead: int = 0
    messages: int = 0
    message_bytes: int = 0
    """By how much these two would raise what counts against the size limits. They may be negative."""

    def count_in_flight(self, partition: Partition, subscription: Subscription) -> None:
        for start, stop in union(map(BOUNDS, subscription.in_flight.spans())):
            self.repeated += reopening.count(coming_again(partition, self.target, start, stop))
            unwanted = self._unwanted(partition, subscription, max(start, self.target), stop)
            self.repeated -= reopening.count(unwanted)
            self._add_room(partition, subscription, unwanted, 1)
            if start < self.target:  # `step` takes these for freed, but they count until their delivery ends.
                self._add_room(partition, subscription, [(start, min(stop, self.target))], 1)

    def step(self, partition: Partition, subscription: Subscription) -> None:
        start = max(self.cursor, seeking.first_affected(partition, subscription, self.target))
        is_skipping = start < self.target
        stop = self.target if is_skipping else self.stop
        step_end = seeking.step_end if partition.config.is_bounded else seeking.own_step_end
        self.cursor = step_end(partition, subscription, min(start, stop), stop, _STEP_SPANS)
        if is_skipping:
            unfinished = list(subscription.finished.missing(max(start, subscription.start), self.cursor))
            self.skipped += reopening.count(unfinished)
            self._add_room(partition, subscription, unfinished, -1)
            return
        if self.wanted is not None:
            self.cursor, _ = next(islice(self.wanted.covered(start, self.cursor), _STEP_SPANS, None), (self.cursor, 0))
        unwanted = self._unwanted(partition, subscription, start, self.cursor)
        self.skipped += reopening.count(unwanted)
        self._add_room(partition, subscription, unwanted, -1)
        reopened = reopening.reopenable(partition, subscription, start, self.cursor, wanted=self.wanted)
        self.repeated += reopening.count(reopened)
        self._add_room(partition, subscription, reopened, 1)
        dead = union(subscription.dead.ranges(start, self.cursor))
        self.dead += sum(dead.count_between(*part) for part in reopened) if dead else 0

    def _unwanted(self, partition: Partition, subscription: Subscription, start: int, stop: int) -> _Ranges:
        """The unfinished messages that only a former filter has matched."""
        if self.wanted is None:
            return []
        return seeking.unwanted_among(partition, subscription, start, min(stop, self.stop), (self.wanted, self.foreign))

    def _add_room(self, partition: Partition, subscription: Subscription, parts: _Ranges, sign: int) -> None:
        for part in parts if partition.config.is_bounded else ():
            messages, message_bytes = partition.backlog.not_counted(subscription, *part)
            self.messages += sign * messages
            self.message_bytes += sign * message_bytes

    def fits(self, partition: Partition) -> bool:
        """A seek that adds nothing fits, even if the partition is over a limit that was lowered."""
        adds = self.messages > 0 or self.message_bytes > 0
        return not adds or partition.has_room(self.messages, self.message_bytes)
