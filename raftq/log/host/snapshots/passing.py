"""Decides how far a truncation of the log should go past messages that are still needed.

One old dead letter would otherwise keep every later entry on disk and in memory. But each replica has to
copy such messages to files beside the log (its *kept files*), so passing them is not always worthwhile.
The leader (`truncation.py`) calls `weigh`, which measures the log in parts of at most one file, and `choose`,
which takes the furthest of three points (decision 0033):

1. The point at which the freed bytes exceed the cost of the copies by most, if by `worthwhile_bytes`.
2. The first point that leaves at most `tuning.live_batches` index rows, which bounds a node's memory.
3. The last point that leaves `tuning.log_entries` entries, which bounds the time of a restart.

A batch is dead if it is settled and older than its queue retains messages for audits. All
others are copied, but of a mostly dead one only the live messages are (`log/storage/kept/splitting.py`).
"""

from bisect import bisect_left
from collections.abc import Generator, Sequence
from typing import Final, NamedTuple

from raftq.base.ids import Index, Offset
from raftq.log.host.history import AuditHistory, complement
from raftq.log.host.tuning import Tuning
from raftq.log.machine import Retaining
from raftq.log.storage.batch_index import BatchRun
from raftq.log.storage.group_log import GroupLog
from raftq.log.storage.kept.format import PlacementKey
from raftq.log.storage.kept.live import LiveOffsets, ScanWidth
from raftq.log.storage.kept.splitting import SplitPolicy, estimated_saving, policy_of

_COPY_COST: Final = 3
"""Copying one byte is worthwhile if it frees more than this many."""
_STEP_RANGES: Final = 50
"""A step of weighing ends after this many settled ranges."""
_CHUNK_RANGES: Final = 2
"""Looking at a chunk of messages counts as this many ranges, even if it has none."""
_BATCHES_PER_RANGE: Final = 500
"""Adding up the sizes of this many batches counts as one range."""


class TruncationGain(NamedTuple):
    """What truncating one part of the log would achieve. A part begins where the previous one ends."""

    last: Index
    """The part's last entry."""
    gain: int
    """The bytes that are freed, less the cost of the copies. It can be negative."""
    rows: int
    """The index rows that count toward rule 2: unsettled batches, and entries that no audit can use."""


def worthwhile_bytes(tuning: Tuning) -> int:
    return tuning.sizes.segment_bytes_max // 8


def choose(weights: Sequence[TruncationGain], tuning: Tuning, *, has_room: bool) -> Index:
    """Return the last entry to truncate, or 0.

    On a disk that is short of space only rule 1 applies, because the others may copy more than they free.
    """
    through = Index(0)
    gain = 0
    gain_to_beat = worthwhile_bytes(tuning) - 1
    rows_left = sum(part.rows for part in weights)
    for part in weights:
        gain += part.gain
        has_too_many_rows = rows_left > tuning.live_batches
        is_too_far_back = weights[-1].last - part.last >= tuning.log_entries
        if gain > gain_to_beat or (has_room and (has_too_many_rows or is_too_far_back)):
            through = part.last
            gain_to_beat = max(gain_to_beat, gain)
        rows_left -= part.rows
    return through


def weigh(
    log: GroupLog, machine: Retaining, history: AuditHistory, *, after: Index, old_for_all: Index, old_for_some: Index
) -> Generator[int, None, list[TruncationGain]]:
    """Weigh the entries from `after` to the last that this replica's snapshots let it delete, in steps.

    The entries up to `old_for_all` are beyond the audit retention of every partition, and those up
    to `old_for_some` are beyond that of at least one.
    """
    bound = log.compaction.bound
    # No audit can replay the log across entries that have lost their bodies, however young they are.
    unreplayable_through = log.extent.gone_through
    old_for_all = max(old_for_all, unreplayable_through)
    old_for_some = max(old_for_some, unreplayable_through)
    weights: list[TruncationGain] = []
    step_ranges = 0
    parts = log.compaction.parts(after, bound, cuts=(old_for_all, old_for_some))
    for first, last, part_bytes, runs in parts:
        batch_bytes = 0
        dead_bytes = 0
        rows = 0
        for run in runs:
            key = PlacementKey(run.queue, run.partition, run.arrival)
            policy = policy_of(log.kept, key)
            width = ScanWidth()
            stop = Offset(0)
            while chunk := run.chunk_from(stop, width.messages):
                start, stop = chunk
                batch_bytes += run.bytes_within(start, stop)
                live = history.live(key, start, stop)
                if live:
                    settled = machine.settled(run.queue, run.partition, start, stop)
                else:
                    settled = [(start, stop)]
                dead = complement(live, start, stop)
                unsettled = complement(settled, start, stop)
                dead_bytes += sum([run.bytes_within(low, high) for low, high in dead])
                if dead:
                    dead_bytes += _saved_by_splitting(run, LiveOffsets(live), policy)
                rows += sum([_batches_in(run, low, high) for low, high in unsettled])
                width.adapt(len(settled))
                step_ranges += _CHUNK_RANGES + len(settled)
                step_ranges += _batches_in(run, start, stop) // _BATCHES_PER_RANGE
                if step_ranges >= _STEP_RANGES:
                    step_ranges = 0
                    yield 1
        gain = dead_bytes - _COPY_COST * (batch_bytes - dead_bytes)
        if last <= old_for_all:
            # The other commands, such as deliveries and acks, are of no use to any audit either.
            gain += part_bytes - batch_bytes
            rows += last - first + 1
        if last > old_for_some:
            gain = 0  # Every audit still wants these entries, so rule 1 does not take them.
        weights.append(TruncationGain(last=last, gain=gain, rows=rows))
        yield 1
    return weights


def _saved_by_splitting(run: BatchRun, live: LiveOffsets, policy: SplitPolicy) -> int:
    """Estimate the dead bytes that a copy would leave out of the run's partly live batches."""
    return sum(
        estimated_saving(run.lengths[batch.row], count=run.counts[batch.row], live_count=batch.live_count)
        for batch in live.partly_live(run.bases, run.counts)
        if policy.allows(is_first_live=batch.is_first_live)
    )


def _batches_in(run: BatchRun, start: int, stop: int) -> int:
    """Count the batches whose first offset is in [start, stop)."""
    return bisect_left(run.bases, stop) - bisect_left(run.bases, start)
