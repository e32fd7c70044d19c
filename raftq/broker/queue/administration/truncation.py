"""Tells the host which messages its storage must keep, and applies the commands that let it delete the others.

RELEASE_HISTORY and RELEASE_PAST truncate the Raft log. The fields named `released` are the truncation point: an
index for the group, and an offset for each partition. SET_HOLD sets a mirror's retention hold.

Rules:
1. Only unneeded messages are truncated, and they are never needed again: a later subscription counts them as
   discarded ("settled_before").
2. A truncation names the previous one, the log's hash chain at both, and each subscription's outcome totals
   for the messages in between. Outcomes below `needed_from` are final, so apply recomputes them and rejects
   any mismatch. The cost is linear in the ranges of discarded messages; the remainder was settled.
3. A queue with retain="log" needs all messages from its *floor* on, which `trimming` raises.
4. A partition that is moving in or out keeps all its batches. One that has left needs none, and keeps them
   for audits as if they were settled, so that its move does not end the history of the group.
   A standby keeps what its oldest saved checkpoint needs.
5. A retention hold keeps the stored messages from its offset on, except those below the floor. It only postpones their
   removal from disk: delivery, limits and new subscriptions do not see it.
6. RELEASE_PAST also takes needed messages out of the log, up to each partition's `passed` offset. Replicas keep
   those in files beside the log. After the first one, RELEASE_HISTORY is refused.
"""

import itertools
from collections.abc import Iterator
from typing import Final

from raftq.base import levels
from raftq.base.ids import Index, Micros, Offset, PartitionNumber, QueueId
from raftq.broker.queue.administration import folding
from raftq.broker.queue.administration.skipped_offsets import skipped, unexplained
from raftq.broker.queue.commands.core import Nack
from raftq.broker.queue.commands.layout import OFFSET_MAX
from raftq.broker.queue.commands.retention_commands import OutcomeCount, ReleasedRange, ReleaseHistory, SetHold
from raftq.broker.queue.effects import Result
from raftq.broker.queue.replies import HistoryReleased, HoldSet, no_partition
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.transit import FENCED, GONE, TransitRecord
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.errors import InvalidArgument
from raftq.log.machine import (
    Applied,
    KeptFilesStart,
    Meta,
    PartitionArrival,
    PartitionRetention,
    RetentionBound,
    TruncationBound,
)

CHAIN_BYTES: Final = 16
MAX_HOLDS: Final = 256


def set_hold(state: QueueGroupState, _: Meta, command: SetHold) -> Result[HoldSet]:
    """Set or remove a mirror's retention hold (rule 5)."""
    partition = state.partitions.get((command.queue, command.partition))
    if partition is None:
        return Applied(no_partition(command.queue, command.partition))
    state.touch(partition)
    if command.offset is None:
        partition.holds.pop(command.name, None)
    elif command.name in partition.holds or len(partition.holds) < MAX_HOLDS:
        partition.holds[command.name] = (command.offset, command.target)
    else:
        return Applied(InvalidArgument(f"a queue has at most {MAX_HOLDS} mirrors; remove one"))
    if partition.held_changes:
        partition.held_changes.forget_below(min((offset for offset, _ in partition.holds.values()), default=OFFSET_MAX))
    return Applied(HoldSet())


def note_error(state: QueueGroupState, index: Index, command: Nack) -> None:
    """Make `endings` change for a nack's error, even if the nack is refused.

    It may have come after the end of its message. No later end would then erase its text, which often quotes the body.
    """
    for key in dict.fromkeys((QueueId(item.queue), PartitionNumber(item.partition)) for item in command.items):
        if key in state.partitions or key in state.transits or state.was_dropped(*key):
            state.last_errors[key] = index


def endings(state: QueueGroupState) -> dict[tuple[QueueId, PartitionNumber], object]:
    """For each partition that has had messages, how many have ended in each subscription, and its last error."""
    ended = {
        (partition.queue, partition.number): {
            name: each.settled + sum(each.discarded.values()) for name, each in partition.subscriptions.items()
        }
        for partition in state.partitions.values()
        if partition.published
    }
    return {key: (ended.get(key), state.last_errors.get(key)) for key in ended | state.last_errors}


def kept(state: QueueGroupState) -> Iterator[PartitionRetention]:
    """Describe what storage must keep of each active or moving partition, and of a sample of the idle ones."""
    # A transit is the record of a partition's move. In the phase GONE it has left, and `audit_us` is its audit
    # retention.
    moving = [each for each in state.transits.values() if each.phase != GONE or each.audit_us]
    partitions = [*state.activity.active.values(), *state.activity.resting_samples()]
    return itertools.chain(
        (_kept(state, each) for each in partitions), [_kept_in_transit(state, each) for each in moving]
    )


def expiring(state: QueueGroupState) -> Iterator[PartitionRetention]:
    """Describe the active partitions whose retention has a limit of time or size."""
    logs = [each for each in state.activity.active.values() if each.bounds.is_log]
    return (_kept(state, each) for each in logs if each.config.retain_seconds_us or each.config.retain_bytes)


def _oldest_saved(state: QueueGroupState, key: tuple[int, int]) -> Partition | None:
    """Return a standby partition's oldest saved checkpoint. Later ones need no message that it has finished."""
    transit = state.transits.get(key)
    saved = transit.standby.saved if transit and transit.standby else None
    return saved[0].partition if saved else None


def kept_of(state: QueueGroupState, queue: QueueId, number: PartitionNumber) -> PartitionRetention | None:
    if (partition := state.partitions.get((queue, number))) is not None:
        return _kept(state, partition)
    transit = state.transits.get((queue, number))
    return None if transit is None else _kept_in_transit(state, transit)


def _kept_in_transit(state: QueueGroupState, transit: TransitRecord) -> PartitionRetention:
    # `copied` is the end of what an import has brought so far.
    truncated_to, end, audit_us = transit.released, transit.copied, transit.audit_us
    needed_from = truncated_to
    splits_first = state.shared.has_had_erasure
    if (saved := _oldest_saved(state, (transit.queue, transit.number))) is not None:
        needed_from, audit_us = saved.bounds.needed_from, saved.config.audit_retention_us
        splits_first = splits_first or saved.is_opted_in
    elif transit.export is not None:
        # The state has been frozen since the move's fence, so it decides which batches are needed.
        splits_first = transit.export.partition.is_opted_in
        truncated_to = transit.export.partition.bounds.released
        end = transit.export.partition.next_offset
        needed_from = truncated_to
    elif transit.phase == GONE:
        needed_from, end = OFFSET_MAX, transit.passed
    return PartitionRetention(
        transit.queue,
        transit.number,
        Offset(needed_from),
        Micros(audit_us),
        None,
        None,
        Offset(truncated_to),
        Offset(max(transit.passed, truncated_to)),
        Offset(end),
        transit.arrival,
        is_moving=saved is None and transit.phase != GONE,
        splits_first=splits_first or state.has(levels.FIRST_SINGLES),
        keeps_last=saved is not None and saved.config.keep_last > 0,
    )


def first_needed(state: QueueGroupState, key: tuple[int, int], start: int, stop: int) -> Offset | None:
    """Return the first offset in [start, stop) whose batch this group must store; None if there is none."""
    transit = state.transits.get(key)
    export = transit.export if transit else None
    if partition := export.partition if export else state.partitions.get(key):
        first = _first_stored(partition, start, transit.lost if transit else None)
        return Offset(first) if first < min(stop, partition.next_offset) else None
    saved = _oldest_saved(state, key)
    while transit and (part := next(transit.offsets.covered(start, stop), None)):
        start = max(saved.first_needed(part[0]) if saved else part[0], transit.released)
        needed, start = start, transit.lost.first_missing(max(start, transit.optional_below))
        if needed == start < part[1]:
            return Offset(start)
    return None


def _first_stored(partition: Partition, start: int, lost_in_transit: RangeSet | None) -> int:
    """The first needed offset from `start` on whose batch this log must have.

    It need not have lost messages, nor the offsets that a standby's promotion skipped: a standby never gets what
    its primary has expired.
    """
    first = partition.first_needed(start)
    absent = [each for each in (partition.bounds.lost, lost_in_transit, skipped(partition)) if each]
    is_undeliverable = partition.bounds.annulled.overlaps(first, first + 1)
    if partition.arrival and is_undeliverable:
        # A promotion may have skipped it without a record. A repair would then wait for ever for its batch.
        maybe_skipped = itertools.islice(unexplained(partition, first), 1)
        absent.append(union(maybe_skipped))
    while (after := max([each.first_missing(first) for each in absent], default=first)) > first:
        first = partition.first_needed(after)
    return first


def moved(state: QueueGroupState) -> tuple[PartitionArrival, ...]:
    """List the partitions that have moved into this group or are moving, each with its number of moves (`arrival`)."""
    arrived = [each for each in state.activity.active.values() if each.arrival]
    return (
        *sorted([PartitionArrival(each.queue, each.number, each.arrival, False) for each in arrived]),
        *[
            PartitionArrival(each.queue, each.number, each.arrival, each.phase == GONE)
            for each in state.transits.values()
        ],
    )


def _is_gone(state: QueueGroupState, queue: QueueId, number: PartitionNumber) -> bool:
    """Whether a partition that is not in service here was deleted or has left."""
    transit = state.transits.get((queue, number))
    return state.was_dropped(queue, number) if transit is None else transit.phase == GONE


def _kept(state: QueueGroupState, partition: Partition) -> PartitionRetention:
    config = partition.config
    return PartitionRetention(
        partition.queue,
        partition.number,
        Offset(partition.held_from(partition.bounds.needed_from)),
        Micros(config.audit_retention_us),
        Micros(config.retain_seconds_us) or None,
        config.retained_bytes_share(partition.number) or None,
        Offset(partition.bounds.released),
        Offset(partition.bounds.logged_from),
        Offset(partition.next_offset),
        partition.arrival,
        splits_first=partition.is_opted_in or state.has(levels.FIRST_SINGLES),
        keeps_last=config.keep_last > 0,
        floor=Offset(partition.bounds.floor),
        trimmed=Offset(partition.bounds.trimmed),
    )


def settled(
    state: QueueGroupState, queue: QueueId, number: PartitionNumber, start: int, stop: int
) -> list[tuple[int, int]]:
    """Return the parts of [start, stop) whose bodies storage may delete."""
    partition = state.partitions.get((queue, number))
    if partition is None and (saved := _oldest_saved(state, (queue, number))):
        return list(saved.gone(start, stop))
    if partition is None:
        return [(start, stop)] if _is_gone(state, queue, number) else []
    gone = partition.gone(start, partition.held_from(stop))
    for each in partition.bounds.lost.covered(start, stop):
        gone.include(*each)
    return list(gone)


def is_settled(state: QueueGroupState, queue: QueueId, number: PartitionNumber, start: int, stop: int) -> bool:
    partition = state.partitions.get((queue, number))
    partition = partition or _oldest_saved(state, (queue, number))
    if partition is None:
        return _is_gone(state, queue, number)
    return partition.is_gone(start, stop)


def summary(state: QueueGroupState, through: Index, chain: bytes, bounds: tuple[RetentionBound, ...]) -> ReleaseHistory:
    """Build the command that truncates the log up to `through`, from the current state."""
    assert len(chain) == CHAIN_BYTES, "a chain value has 16 bytes"
    here = [bound for bound in sorted(bounds) if bound[:2] not in state.transits]
    ranges = tuple(_range(state, bound) for bound in here)
    return ReleaseHistory(*state.shared.released, through, chain, ranges)


def past_summary(
    state: QueueGroupState, through: Index, chain: bytes, bounds: tuple[TruncationBound, ...]
) -> ReleaseHistory:
    """Build a RELEASE_PAST as `summary` builds a RELEASE_HISTORY. A moving partition is listed without outcomes."""
    ranges = []
    for queue, number, offset, passed, arrival, audit_from in sorted(bounds):
        now = kept_of(state, queue, number)
        if now is None or now.arrival != arrival:
            continue
        truncated_to = max(min(offset, now.needed_from, passed), now.released)
        partition = state.partitions.get((queue, number))
        outcomes = _outcomes(partition, truncated_to) if partition else ()
        past = passed, arrival, passed if audit_from is None else min(audit_from, passed)
        ranges.append(ReleasedRange(queue, number, now.released, truncated_to, outcomes, *past))
    return summary(state, through, chain, ())._replace(ranges=tuple(ranges), passes=True)


def _range(state: QueueGroupState, bound: RetentionBound) -> ReleasedRange:
    """Describe what a truncation takes from one partition. For a deleted one, only the bound is recorded."""
    partition = state.partitions.get((bound.queue, bound.partition))
    before = partition.bounds.released if partition else 0
    # A move may have copied batches that the source truncated before it was fenced.
    offset = Offset(max(bound.offset, before)) if partition and partition.arrival else bound.offset
    outcomes = _outcomes(partition, offset) if partition else ()
    return ReleasedRange(bound.queue, bound.partition, Offset(before), offset, outcomes)


def _outcomes(partition: Partition, bound: int) -> tuple[OutcomeCount, ...]:
    return tuple(
        OutcomeCount(subscription.name, *found)
        for subscription in partition.subscriptions.values()
        for found in subscription.outcomes(partition.bounds.released, bound)
    )


def truncate_history(state: QueueGroupState, meta: Meta, command: ReleaseHistory) -> Result[HistoryReleased]:
    """Truncate history, unless a message in it is still needed."""
    if refused := _out_of_order(state, meta, command):
        return Applied(refused)
    ranges = [each for each in command.ranges if not command.passes or _is_current(state, each)]
    for found in ranges:
        if refused := _refused(state, found, passes=command.passes):
            return Applied(refused)
    shared = state.shared
    state.touch(shared)
    shared.released = (command.through, command.chain)
    if command.passes and not shared.passing:
        shared.passing = KeptFilesStart(command.after, meta.index)  # Marks the first RELEASE_PAST.
        _allow_gaps_in_standbys(state)
    messages = 0
    for found in ranges:
        if command.passes:
            _pass(state, found, meta.log_time)
        partition = state.partitions.get(found[:2])
        if partition is not None and found.offset > found.before:
            state.touch(partition)
            folding.note_unhandled_discards(state, partition, found.before, found.offset)
            partition.truncate_below(found.offset)
            messages += partition.jumps.messages_between(found.before, found.offset)
        if partition is not None:
            state.rest(partition)
    return Applied(HistoryReleased(command.through, messages))


def _allow_gaps_in_standbys(state: QueueGroupState) -> None:
    """Let replicas lack the imported messages of each standby that has no saved checkpoint.

    Before RELEASE_PAST was in use, a new mirror may have dropped the only checkpoint, whose settled messages are gone.
    """
    for transit in list(state.transits.values()):
        if transit.standby and not transit.standby.saved:
            state.touch(transit)
            transit.optional_below = transit.copied


def _out_of_order(state: QueueGroupState, meta: Meta, command: ReleaseHistory) -> InvalidArgument | None:
    previous = state.shared.released
    if previous != (command.after, command.chain_after):
        return InvalidArgument(f"the previous truncation ended at index {previous[0]}, not at {command.after}")
    stays = command.passes and previous == (command.through, command.chain)
    if not stays and not command.after < command.through < meta.index:
        return InvalidArgument(
            f"index {meta.index} cannot truncate the entries after {command.after} through {command.through}"
        )
    if command.passes:
        return None
    if state.shared.passing:
        return InvalidArgument("this log has passed messages, so it needs RELEASE_PAST")
    if any(each.phase == FENCED for each in state.transits.values()):
        return InvalidArgument("a fenced partition cannot record a truncation")
    return None


def _is_current(state: QueueGroupState, found: ReleasedRange) -> bool:
    item = state.partitions.get(found[:2]) or state.transits.get(found[:2])
    return item is not None and item.arrival == found.arrival


def _pass(state: QueueGroupState, found: ReleasedRange, now: int) -> None:
    """Record how far a RELEASE_PAST has taken one partition's messages out of the Raft log (rule 6)."""
    if (transit := state.transits.get(found[:2])) is not None:
        end = OFFSET_MAX if transit.phase == GONE else _kept_in_transit(state, transit).end
        state.touch(transit)
        transit.released = min(found.offset, end)
        transit.passed = max(transit.passed, transit.released, min(found.passed, end))
        return
    partition = state.partitions[found[:2]]
    passed = max(found.offset, min(found.passed, partition.next_offset))
    if passed > partition.bounds.passed or found.audit_from != partition.bounds.audit_from:
        state.touch(partition)
        partition.bounds.note_passed(passed, found.audit_from)
    # Folding reduces the records of finished messages to totals.
    folding.begin(state, partition, now, partition.folding.refold_from)


def _refused(state: QueueGroupState, found: ReleasedRange, *, passes: bool) -> InvalidArgument | None:
    """Return the error if a truncation's range or outcomes disagree with the partition's state (rule 2)."""
    queue, number, before, offset, outcomes = found[:5]
    if passes and (transit := state.transits.get((queue, number))):
        now = _kept_in_transit(state, transit)
        if outcomes or not now.released == before <= offset <= max(now.needed_from, before):
            return InvalidArgument(f"queue {queue}, partition {number} has begun to move")
    partition = state.partitions.get((queue, number))
    if partition is None:
        return None
    needed_from = partition.held_from(partition.bounds.needed_from)
    if not partition.bounds.released == before <= offset <= needed_from:
        return InvalidArgument(
            f"queue {queue}, partition {number} is truncated below offset {partition.bounds.released} and "
            f"needs those from {needed_from} on: {before} to {offset} cannot be truncated"
        )
    if outcomes != _outcomes(partition, offset):
        return InvalidArgument(
            f"queue {queue}, partition {number}: the messages {before} to {offset} did not end as this truncation says"
        )
    return None
