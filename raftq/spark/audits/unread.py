"""Finds what the entries contained that `--since` has left unread, from the snapshot at which a replica is read.

The offsets after that snapshot must go on from its own. A ledger's row is older than the audited time only if both its
index and its offsets precede the snapshot, so that a lost message cannot pass for an old one by its index.
"""

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from raftq.base.ids import METADATA_GROUP, Offset, PartitionNumber, QueueId
from raftq.base.jumps import NO_JUMPS
from raftq.errors import Corrupted
from raftq.past.directory import start_of
from raftq.past.moves import EVERYTHING, state_of
from raftq.spark.audits.history import CompactionBound, Partitions
from raftq.spark.audits.offsets import BatchSpan, OffsetSeries, Spans
from raftq.spark.logs.plan import PlannedReplica
from raftq.spark.logs.spans import ReplayStart
from raftq.spark.report import Finding
from raftq.spark.tasks import TaskRunner


class UnreadEntries(NamedTuple):
    """What a replica's log had before the snapshot."""

    spans: Spans
    """An empty span at the end of each partition that was in service."""
    bounds: list[CompactionBound]
    """As if the log had been truncated at the snapshot."""
    findings: Sequence[Finding] = ()


def read_unread(
    planned: Sequence[PlannedReplica], partitions: Partitions, tasks: TaskRunner
) -> dict[tuple[int, str], UnreadEntries]:
    """By group and node, for the replicas that were narrowed. `partitions` are those that the ledgers name."""
    members = [member for member in planned if member.is_narrowed and member.group != METADATA_GROUP]
    results = tasks.run([partial(_read_snapshot, member, partitions) for member in members])
    return {(member.group, member.node): unread for member, unread in zip(members, results, strict=True)}


def _read_snapshot(member: PlannedReplica, partitions: Partitions) -> UnreadEntries:
    index = member.replica.base.index
    try:
        machine = ReplayStart(member, start_of(member.replica.base)).load().machine
    except Corrupted as error:
        detail = f"the snapshot at entry {index} cannot be loaded: {error}"
        return UnreadEntries({}, [], [Finding.about("integrity", member.node, member.group, detail)])
    unread = UnreadEntries({}, [])
    hosted = {(queue, number) for queue, number, _ in machine.partitions()}
    for queue_id, number in sorted({*hosted, *machine.transits, *partitions}):
        queue, partition = QueueId(queue_id), PartitionNumber(number)
        state = state_of(machine, queue, partition)
        is_moving_or_gone = machine.transit(queue, partition) is not None
        if state is not None:
            end, jumps = state.next_offset, state.jumps
            if not is_moving_or_gone:
                series = OffsetSeries(queue, partition, state.arrival, is_imported=False)
                unread.spans[series] = BatchSpan(first_index=index, start=end, stop=end, last_index=index)
        elif is_moving_or_gone or machine.is_settled(queue, partition, Offset(0), EVERYTHING):  # Or deleted.
            end, jumps = EVERYTHING, NO_JUMPS
        else:
            continue
        unread.bounds.append(CompactionBound(member.group, queue, partition, index, end, jumps))
    return unread
