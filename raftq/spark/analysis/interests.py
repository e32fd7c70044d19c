"""Chooses the messages whose earlier history is looked up when an analysis reads only a time span of an archive.

A snapshot lists the unfinished messages, but has neither their keys and tasks nor the start of their waits.
Those are in earlier intervals (the archive's pieces of a log), which `look_back` searches. Replaying them is
costly, so a report does without the past of two kinds of *idle* message:

- those that have never been delivered, and are not due until after the span, such as reminders;
- those that wait in the default subscription of a `retain="log"` queue that nobody consumes.

Either kind can have messages in every interval of the archive, and neither can be a finding.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from enum import Enum, auto
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION
from raftq.broker.queue.journal import WAITING
from raftq.past.events import HELD
from raftq.past.waits import BACKLOG
from raftq.spark.analysis import columns, offset_ranges
from raftq.spark.analysis.columns import integers, is_among, micros
from raftq.spark.analysis.offset_ranges import Messages, PartitionId, Ranges
from raftq.spark.datasets import Keyed

_DELIVERIES: Final = ("delivered", HELD)
_WAITS: Final = (WAITING, BACKLOG, "redriven")
_RANGES_OF_READ_MAX: Final = 64
_RANGES_MAX: Final = 1_024
"""These limits for each partition bound the driver's memory. Beyond them, more messages are looked up."""


class ReadPurpose(Enum):
    """What a source is read for."""

    REPORT = auto()
    """It needs the past of all messages that wait or are in flight in the span, except the idle ones."""
    ATTEMPTS = auto()
    """It needs the past of those that are in flight."""
    HISTORY = auto()
    """It needs the past of all that have an event or are unfinished."""


class LookBackCandidates(NamedTuple):
    """Messages whose past is needed, unless they turn out to be idle."""

    partition: PartitionId
    ranges: Ranges
    is_default_backlog: bool
    """Whether they only wait, and in the default subscription."""


class LookBackSelector(NamedTuple):
    """Selects the messages whose past a purpose needs. `until` is no earlier than the end of the span."""

    purpose: ReadPurpose
    until: int

    def candidates_in(self, events: pa.Table) -> Iterator[LookBackCandidates]:
        is_needed = self._is_needed(events) & (integers(events["count"]) > 0)
        needed = events.filter(is_needed & (micros(events["log_time"]) <= self.until))
        is_default = is_among(needed["subscription"], [DEFAULT_SUBSCRIPTION])
        is_default_backlog = is_default & is_among(needed["event"], _WAITS)
        places = needed.select(["queue", "partition", "offset", "count"])
        for flag, flagged in columns.split(places, is_default_backlog):
            for partition, rows in offset_ranges.by_partition(flagged):
                starts = integers(rows["offset"])
                stops = starts + integers(rows["count"])
                ranges = offset_ranges.covering(starts, stops, limit=_RANGES_OF_READ_MAX)
                yield LookBackCandidates(partition, ranges, is_default_backlog=bool(flag))

    def _is_needed(self, events: pa.Table) -> np.ndarray:
        if self.purpose is ReadPurpose.HISTORY:
            return np.asarray(events["subscription"].is_valid(), bool)
        is_delivery = is_among(events["event"], _DELIVERIES)
        if self.purpose is ReadPurpose.ATTEMPTS:
            return is_delivery
        is_untried = integers(events["delivery_count"]) == 0
        is_idle = is_untried & (micros(events["due_at"]) > self.until)
        return np.asarray(is_delivery | (is_among(events["event"], _WAITS) & ~is_idle))

    def messages(self, candidates: Iterable[LookBackCandidates], idle_logs: Collection[int]) -> Messages:
        """The messages to look up, from the candidates of all reads."""
        skipped_logs = idle_logs if self.purpose is ReadPurpose.REPORT else ()
        pieces = defaultdict(list)
        for each in candidates:
            queue, _ = each.partition
            if not (each.is_default_backlog and queue in skipped_logs):
                pieces[each.partition].append(each.ranges)
        return {
            partition: offset_ranges.covering(*np.concatenate(ranges).T, limit=_RANGES_MAX)
            for partition, ranges in pieces.items()
        }


def without_idle_pasts(idle_logs: Collection[int], periods: pa.Table, *, since: int, until: int) -> Keyed:
    """Remove from some `pairing.PERIODS` what is known of idle messages from before the span.

    A read may have come across it. The report would then depend on where the intervals begin.
    """
    is_old_wait = np.isnan(micros(periods["delivered_at"])) & ~(micros(periods["sent_at"]) >= since)
    due = columns.coalesce(micros(periods["due_at"]), micros(periods["due_by"]))
    is_default = is_among(periods["subscription"], [DEFAULT_SUBSCRIPTION])
    is_in_idle_log = is_default & is_among(periods["queue"], idle_logs)
    is_not_due = is_among(periods["is_first"], [True]) & (due > until)
    is_idle = is_old_wait & (is_in_idle_log | is_not_due)
    if not is_idle.any():
        yield 0, periods
        return
    # At `since` itself, the whole backlog would seem to arrive in the span's first microsecond.
    wait_start = columns.timestamps(np.maximum(due, since - 1))
    substitutes = {
        **dict.fromkeys(("due_at", "first_due_at", "message_due_at", "began_at"), wait_start),
        **dict.fromkeys(("key", "task")),
        **dict.fromkeys(("is_retry", "is_foreign"), False),
    }
    changed = {name: pc.if_else(is_idle, substitute, periods[name]) for name, substitute in substitutes.items()}
    yield 0, columns.with_columns(periods, **changed)
