"""Checks that each partition's offsets have no gap, from the first to the last acknowledged one.

On each replica, every batch must start where the previous one ended. A compacted batch counts by its
stamp. A missing tail leaves no gap, so the last offsets are compared with those in the ledger.

The first offset depends on how the log starts:

- A complete log starts at 0, or at the first offset of its generation if the group was abandoned.
- A truncated log starts, in each partition, at the lowest offset that the RELEASE command keeps. It may
  start lower, if the replica has not yet truncated all that it may, or if the release passes messages.
  Kept batches have gaps by design; the audit `integrity` checks those.
- A log that started from another replica's snapshot may start anywhere.

Each arrival of a partition is checked by itself. An import leaves out compacted batches, so it may have
gaps; the audit `moves` checks that nobody needed them.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from raftq.ids import GENERATION_OFFSETS
from raftq.past.moves import EVERYTHING
from raftq.spark.audits.history import CompactionBound
from raftq.spark.audits.tally import Tally
from raftq.spark.report import Finding

NAME: Final = "offsets"

Series = tuple[int, int, int, bool]
"""A queue, a partition, its arrival, and whether the batches were imported."""
Span = tuple[int, int, int]
"""Consecutive batches: the entry index and the offset of the first, and where the last ends."""
Spans = dict[Series, Span]
Ends = dict[tuple[int, int], int]
"""The offset after the highest, by queue and partition."""


def extend(group: int, spans: Spans, series: Series, span: Span, tally: Tally) -> None:
    """Append a batch, or the span of a later interval."""
    if (before := spans.get(series)) is None:
        spans[series] = span
        return
    if span[1] < before[2] or (span[1] > before[2] and not series[3]):
        tally.add(_unexpected(group, series, span, before[2]))
    spans[series] = before[0], before[1], span[2]


def _unexpected(group: int, series: Series, span: Span, expected: int) -> Finding:
    index, offset, _ = span
    detail = (
        f"offsets {expected} to {offset - 1} are missing"
        if offset > expected
        else f"entry {index} gives offset {offset} again; {expected} was next"
    )
    return Finding(NAME, False, None, group, *series[:2], offset, detail)


def check_starts(
    group: int,
    spans: Spans,
    base: int,
    bounds: Iterable[CompactionBound] = (),
    *,
    is_passing: bool = False,
) -> Iterator[Finding]:
    """The first offsets of a log that starts after entry `base`."""
    known = {each[:3]: each for each in bounds if each.released < EVERYTHING}
    for series, span in spans.items():
        queue, partition, arrival, is_imported = series
        offset, bound = span[1], known.get((group, queue, partition))
        if not base and not arrival:
            first, is_exact = offset - offset % GENERATION_OFFSETS, True
        elif bound and 1 <= base <= bound.released_index:
            first, is_exact = bound.released, base == bound.released_index and not is_passing
        else:
            continue
        if not is_imported and (offset > first or (is_exact and offset < first)):
            yield _unexpected(group, series, span, first)


def raise_ends(ends: Ends, others: Iterable[tuple[tuple[int, int], int]]) -> None:
    for key, end in others:
        ends[key] = max(end, ends.get(key, 0))


def check_ends(
    stored: Ends, acknowledged: Mapping[tuple[int, int], int], bounds: Iterable[CompactionBound]
) -> Iterator[Finding]:
    ends = dict(stored)
    # A partition that was truncated completely has no batch in the log.
    raise_ends(ends, ((each[1:3], each.released) for each in bounds))
    for key, wanted in sorted(acknowledged.items()):
        if wanted > (end := ends.get(key, 0)):
            detail = f"acknowledged up to offset {wanted - 1}, but the log ends before {end}"
            yield Finding(NAME, False, None, None, *key, end, detail)
