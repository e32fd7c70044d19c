"""Removes lost entries from a read of a log archive, where the archiver could not see from which entry on.

If a cluster is restored, and compacts its new log before the archiver returns, the archive resumes at a later
snapshot. It then cannot tell which of the old entries the cluster has kept. But an entry that published an
offset which that snapshot has not reached yet, or has jumped over, is surely lost, and so is all that followed it.
Those are cut off, or lost messages would appear. A part (`IntervalPart`) is a snapshot and the entries after it.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from raftq.broker.queue.state.partition import Partition
from raftq.errors import Corrupted
from raftq.log.raft.entry import Entry
from raftq.past.events import partitions_in_service
from raftq.past.record import utc
from raftq.spark.archived_logs.layout import Discontinuity
from raftq.spark.archived_logs.parts import IntervalPart, cut, with_indexed_offsets
from raftq.spark.logs.rows import entry_publishes

_Partitions = Mapping[tuple[int, int], Partition]
"""By queue id and partition."""


class SurvivingParts(NamedTuple):
    """A group's parts without the lost entries, and the description of each loss."""

    parts: list[IntervalPart]
    losses: list[Discontinuity]


def cut_at_unseen_forks(parts: Sequence[IntervalPart]) -> SurvivingParts:
    """Cut the lost entries off a group's parts. Nothing is read unless entries are missing between two parts."""
    kept: list[IntervalPart] = []
    losses = []
    for part in parts:
        if kept and kept[-1].last != part.start.index:
            lost = _first_lost_entry(kept, part)
            if lost is not None:
                shortened = (cut(earlier, lost.index - 1) for earlier in kept)
                kept = [earlier for earlier in shortened if not earlier.is_lost]
                text = (
                    f"group {part.group}: the entries from {lost.index} ({utc(lost.log_time)}) on "
                    "were lost, as after a forced recovery or a restore"
                )
                until = max(part.interval.since, lost.log_time + 1)
                losses.append(Discontinuity(text, since=lost.log_time, until=until))
        kept.append(part)
    return SurvivingParts(kept, losses)


def _first_lost_entry(earlier: Sequence[IntervalPart], resumed: IntervalPart) -> Entry | None:
    try:
        machine = resumed.begin_replay().machine
    except Corrupted:
        return None
    partitions: _Partitions = {(each.queue, each.number): each for each in partitions_in_service(machine)}
    for part, ranges in with_indexed_offsets(earlier):
        may_be_ahead = ranges is None or any(
            _is_lost(partitions.get((stored.queue, stored.partition)), stored.stop) for stored in ranges
        )
        if may_be_ahead:
            # The read that follows reports any damage.
            with suppress(Corrupted):
                for entry in part.entries():
                    if _publishes_beyond(entry, partitions):
                        return entry
    return None


def _publishes_beyond(entry: Entry, partitions: _Partitions) -> bool:
    for stamp, _data, _is_compacted in entry_publishes(entry):
        stop = stamp.base_offset + stamp.count
        # A partition's cancelled move to this group can leave higher offsets in the log than the partition has.
        if not stamp.is_imported and _is_lost(partitions.get((stamp.queue, stamp.partition)), stop):
            return True
    return False


def _is_lost(partition: Partition | None, stop: int) -> bool:
    """Whether the partition has had no message just below this offset."""
    return partition is not None and (stop > partition.next_offset or partition.jumps.has_lost(stop))
