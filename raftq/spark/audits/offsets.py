"""Runs the audit `offsets`: each partition's offsets have no gap, from the first to the last acknowledged one.

On each replica, every batch must start where the previous one ended. A compacted batch still records its
offsets. A missing tail leaves no gap, so the last offsets are compared with the producers'
ledgers.

The first offset depends on how the log starts:

- A complete log starts at 0, or at a multiple of `GENERATION_OFFSETS` if an operator restarted a lost group empty.
- A truncated log starts, in each partition, at the lowest offset that the truncation (RELEASE) keeps. It may
  start lower, if the replica has not yet compacted all that it may, or if the truncation passed over messages
  that are still needed. Those are copied to kept files, which have gaps by design; `integrity` checks them.
- A log that started from another replica's snapshot may start anywhere.

A partition that moves away and back stores its offsets again, so each of its placements in a Raft group
(numbered by `arrival`) is checked by itself. A move does not import compacted batches, so there may be gaps; the
audit `moves` checks that nobody needed them.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from raftq.base.ids import GENERATION_OFFSETS
from raftq.past.moves import EVERYTHING
from raftq.spark.audits.history import CompactionBound
from raftq.spark.audits.tally import FindingTally, violation
from raftq.spark.report import Finding

NAME: Final = "offsets"


class OffsetSeries(NamedTuple):
    """The batches of one placement of a partition: either the imported ones, or those published here."""

    queue: int
    partition: int
    arrival: int
    is_imported: bool


class BatchSpan(NamedTuple):
    """Successive batches of a series. The first is in entry `first_index` and begins at offset `start`."""

    first_index: int
    start: int
    stop: int
    """The offset after the last batch."""


Spans = dict[OffsetSeries, BatchSpan]
Ends = dict[tuple[int, int], int]
"""By queue and partition, the offset after the highest."""


def extend(group: int, spans: Spans, series: OffsetSeries, span: BatchSpan, tally: FindingTally) -> None:
    """Append a batch, or the span of a later interval, and report it if it does not follow."""
    earlier = spans.get(series)
    if earlier is None:
        spans[series] = span
        return
    goes_back = span.start < earlier.stop
    leaves_gap = span.start > earlier.stop
    if goes_back or (leaves_gap and not series.is_imported):
        tally.add(_unexpected_start(group, series, span, expected=earlier.stop))
    spans[series] = BatchSpan(earlier.first_index, earlier.start, span.stop)


def _unexpected_start(group: int, series: OffsetSeries, span: BatchSpan, expected: int) -> Finding:
    if span.start > expected:
        detail = f"offsets {expected} to {span.start - 1} are missing"
    else:
        detail = f"entry {span.first_index} gives offset {span.start} again; {expected} was next"
    return violation(NAME, group, series.queue, series.partition, span.start, detail)


def check_starts(
    group: int, spans: Spans, base: int, bounds: Iterable[CompactionBound] = (), *, is_passing: bool = False
) -> Iterator[Finding]:
    """Check the first offsets of a log that starts after entry `base`.

    `is_passing` says that the group's truncations may pass messages that are still needed.
    """
    own_bounds = {
        (bound.queue, bound.partition): bound
        for bound in bounds
        if bound.group == group and bound.released < EVERYTHING
    }
    for series, span in spans.items():
        if series.is_imported:
            continue
        bound = own_bounds.get((series.queue, series.partition))
        if not base and not series.arrival:
            expected = span.start - span.start % GENERATION_OFFSETS
            may_start_lower = False
        elif bound is not None and 0 < base <= bound.released_index:
            expected = bound.released
            may_start_lower = base < bound.released_index or is_passing
        else:
            continue
        if span.start > expected or (span.start < expected and not may_start_lower):
            yield _unexpected_start(group, series, span, expected)


def raise_ends(ends: Ends, others: Iterable[tuple[tuple[int, int], int]]) -> None:
    for partition, end in others:
        ends[partition] = max(end, ends.get(partition, 0))


def check_ends(
    stored: Ends, acknowledged: Mapping[tuple[int, int], int], bounds: Iterable[CompactionBound]
) -> Iterator[Finding]:
    """Report each partition whose stored offsets end before its acknowledged ones."""
    ends = dict(stored)
    # A partition that was truncated completely has no batch in the log.
    raise_ends(ends, (((bound.queue, bound.partition), bound.released) for bound in bounds))
    for (queue, partition), acknowledged_end in sorted(acknowledged.items()):
        end = ends.get((queue, partition), 0)
        if acknowledged_end > end:
            detail = f"acknowledged up to offset {acknowledged_end - 1}, but the log ends before {end}"
            yield violation(NAME, None, queue, partition, end, detail)
