"""Decides how far a release should pass live messages. Decision 0033 gives the three rules."""

from bisect import bisect_left
from collections.abc import Generator, Sequence
from typing import Final, NamedTuple

from raftq.host.history import History, complement
from raftq.host.tuning import Tuning
from raftq.ids import Index
from raftq.machine import Retaining
from raftq.storage.batch_index import BatchRun
from raftq.storage.compaction import SCAN_MESSAGES
from raftq.storage.group_log import GroupLog
from raftq.storage.kept.format import Key

_COPY_COST: Final = 3
_STEP_RANGES: Final = 500


class Weight(NamedTuple):
    """Of the entries up to `last` that follow those of the previous weight."""

    last: Index
    gain: int
    """Dead bytes, less the cost of copying the other batches."""
    rows: int
    """Live batches, and entries that no audit can use."""


def worthwhile_bytes(tuning: Tuning) -> int:
    return tuning.sizes.segment_bytes_max // 8


def choose(weights: Sequence[Weight], tuning: Tuning, *, has_room: bool) -> Index:
    """The last entry to release, or 0. Without room on the disk, copies must free more than they take."""
    through, gain, best = Index(0), 0, worthwhile_bytes(tuning) - 1
    rows = sum(each.rows for each in weights)
    for each in weights:
        gain += each.gain
        is_excess = rows > tuning.live_batches or weights[-1].last - each.last >= tuning.log_entries
        if gain > best or (is_excess and has_room):
            through, best = each.last, max(best, gain)
        rows -= each.rows
    return through


def weigh(
    log: GroupLog,
    machine: Retaining,
    history: History,
    *,
    after: Index,
    old_for_all: Index,
    old_for_some: Index,
) -> Generator[int, None, list[Weight]]:
    """Weigh the files from `after` to the compaction bound.

    The entries up to `old_for_all` are beyond every audit retention, and those up to `old_for_some` beyond one.
    """
    bound, gone = log.compaction.bound, log.extent.gone_through
    old_for_all, old_for_some = max(old_for_all, gone), max(old_for_some, gone)
    weights, ranges = [], 0
    for first, last, size, runs in log.compaction.parts(after, bound, (old_for_all, old_for_some)):
        stored = dead = rows = 0
        for run in runs:
            key = Key(run.queue, run.partition, run.arrival)
            stored += sum(run.lengths)
            for start, stop in run.chunks(SCAN_MESSAGES):
                live = history.live(key, start, stop)
                settled = machine.settled(*key[:2], start, stop) if live else [(start, stop)]
                dead += sum([run.bytes_within(*each) for each in complement(live, start, stop)])
                rows += sum([_batches_in(run, *each) for each in complement(settled, start, stop)])
                if (ranges := ranges + 5 + len(settled)) >= _STEP_RANGES:
                    ranges = 0
                    yield 1
        gain = dead - _COPY_COST * (stored - dead)
        if last <= old_for_all:
            gain, rows = gain + size - stored, rows + last - first + 1
        weights.append(Weight(last, gain if last <= old_for_some else 0, rows))
        yield 1
    return weights


def _batches_in(run: BatchRun, start: int, stop: int) -> int:
    return bisect_left(run.bases, stop) - bisect_left(run.bases, start)
