"""Reads the kinds of a partition's messages from its state, which a backup saves or a replay has reached."""

from collections.abc import Iterable

from raftq.broker.queue.administration.kinds import complete_from, queue_delays, recorded_kinds
from raftq.broker.queue.administration.skipped import skipped
from raftq.broker.queue.administration.withholding import withheld_below
from raftq.broker.queue.state.partition import Partition
from raftq.client.reading.absent import NO_OFFSETS, OffsetSet
from raftq.copies.backup.manifest import SavedPiece
from raftq.spark.view.kinds import Kind, PartitionKinds, offset_set, removal_kind


def saved_offsets(pieces: Iterable[SavedPiece]) -> OffsetSet:
    return offset_set(each for piece in pieces for each in piece.ranges)


def kinds_in_backup(partition: Partition, saved: OffsetSet, also_skipped: OffsetSet) -> PartitionKinds:
    """`saved` are the offsets of all of the partition's pieces."""
    unstored = saved.around(range(partition.bounds.readable_from, partition.next_offset))
    return kinds_in_state(partition, unstored=[(each.start, each.stop) for each in unstored], also_skipped=also_skipped)


def kinds_in_state(
    partition: Partition, *, unstored: Iterable[tuple[int, int]] = (), also_skipped: OffsetSet = NO_OFFSETS
) -> PartitionKinds:
    """`unstored` are the offsets that the source lacks. `also_skipped` are skipped ones that the state may not list."""
    bounds, config = partition.bounds, partition.config
    recorded = recorded_kinds(partition, 0, partition.next_offset)
    # `delete_key` does not record a settled message that readers no longer get.
    may_have_deleted = partition.is_opted_in and config.index_keys
    hidden_below = max(withheld_below(partition), bounds.floor if may_have_deleted else 0)
    hidden = list(partition.gone(bounds.released, hidden_below)) if bounds.released < hidden_below else []
    removed = (part for each in bounds.removed for part in partition.jumps.missing(*each))
    ranges = {
        Kind.UNKNOWN: offset_set([*recorded.unknown, *hidden]),
        Kind.CANCELLED: offset_set(recorded.cancelled),
        Kind.DUPLICATE: offset_set(recorded.duplicate),
        removal_kind(has_keep_last=bool(config.keep_last)): offset_set(removed),
        Kind.SKIPPED: offset_set([*skipped(partition), *partition.jumps]) | also_skipped,
    }
    given_up = ranges[Kind.SKIPPED] | offset_set(bounds.removed)
    lost = offset_set((part.start, part.stop) for each in bounds.lost for part in given_up.around(range(*each)))
    lacking = (part for each in (*unstored, *hidden) for part in also_skipped.around(range(*each)))
    return PartitionKinds(
        ranges={kind: offsets for kind, offsets in ranges.items() if offsets},
        start=complete_from(partition, bounds.readable_from, ((each.start, each.stop) for each in lacking)),
        retained_from=bounds.readable_from,
        end=partition.next_offset,
        unexplained=NO_OFFSETS if config.message_ttl_us else offset_set(recorded.unexplained),
        lost=lost,
        delays=queue_delays(partition),
    )
