"""Promotes a standby partition in a failover: puts it into service, as it was at one checkpoint of the primary.

The metadata chooses the checkpoint, which is called a generation, so that all partitions open at the same one.
From feature level 10, the partition then jumps from the checkpoint's end over all that the primary can have used.
"""

from itertools import repeat

from raftq.base import levels
from raftq.base.endings import FAILOVER
from raftq.base.ids import QueueId
from raftq.base.jumps import stop_after
from raftq.broker.queue.administration.operations import configure
from raftq.broker.queue.commands.core import Configure
from raftq.broker.queue.commands.move import Move
from raftq.broker.queue.commands.packing import OFFSET_MAX
from raftq.broker.queue.effects import Effect, Opened, Result
from raftq.broker.queue.moving import backups, loading, losses, source, target
from raftq.broker.queue.replies import MoveStep
from raftq.broker.queue.state.export import DetachedPartition
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.standby import StandbyGeneration, StandbyState
from raftq.broker.queue.state.transit import OPEN, VERIFIED, ReplacedSettings, TransitRecord
from raftq.broker.queue.structures.ranges import union
from raftq.log.machine import Applied, Meta, finish


def activate(state: QueueGroupState, meta: Meta, command: Move) -> Result[MoveStep]:
    """Apply ACTIVATE. It cannot fail for a standby, and no mirror can follow the partition afterwards."""
    if not command.is_promotion:
        return target.activate(state, meta, command)
    transit = state.transits.get(command.key)  # A standby is an import that has not ended.
    effects: tuple[Effect, ...] = ()
    if transit is not None and transit.standby is not None:
        generation = command.origin - 1  # An `origin` of 0 is an ordinary ACTIVATE.
        floor = 0
        if command.floor and state.has(levels.JUMPS):
            floor = max(command.floor, transit.floor)
        effects = _promote(state, meta, transit, transit.standby, generation, floor=floor)
    partition = state.partitions.get(command.key)
    if partition is None:
        return target.activate(state, meta, command)
    source.end_move(state, partition, command.move)
    return Applied(MoveStep(OPEN), effects)


def _promote(
    state: QueueGroupState, meta: Meta, transit: TransitRecord, standby: StandbyState, generation: int, *, floor: int
) -> tuple[Effect, ...]:
    """Open the partition with the state of that generation, or empty if it has none. It jumps unless `floor` is 0."""
    assert transit.replaced is not None, "a standby has replaced an empty partition"
    key = (transit.queue, transit.number)
    update = Configure(*key, *transit.replaced)
    state.remove_transit(transit)
    chosen = standby.at(max(generation, standby.committed))
    if floor:
        saved_end = chosen.partition.next_offset if chosen else 0
        floor = stop_after(max(saved_end, transit.copied), floor)
    if chosen is None:
        subscriptions = tuple(standby.subscriptions) or update.subscriptions
        configure(state, meta, update._replace(subscriptions=subscriptions, floor=floor))
        # Storage indexes batches by `arrival`, the count of the partition's imports.
        state.partitions[key].arrival = transit.arrival + 1  # It has none of the copied batches.
        return (Opened(*key),)
    effects = _install(state, meta, transit, standby.source_queue, chosen, floor=floor)
    # The queue's configuration can be ahead of the state, and is applied as any update is.
    configure(state, meta, update)
    return (*effects, *state.partitions[key].available)


def _install(
    state: QueueGroupState,
    meta: Meta,
    standby: TransitRecord,
    source_queue: int,
    chosen: StandbyGeneration,
    *,
    floor: int,
) -> tuple[Effect, ...]:
    """Import a saved state as a restore does: deliveries are requeued, forwarding is resolved, and holds end."""
    transit = TransitRecord(standby.queue, standby.number, move=0, phase=VERIFIED, arrival=standby.arrival)
    transit.replaced = ReplacedSettings(version=0, config=chosen.partition.config)
    transit.loaded_at = meta.index
    transit.passed = standby.passed  # Lower offsets have left this group's Raft log.
    # A promotion must not fail. SAVE has checked the batches, and later losses are discarded below.
    transit.offsets.add(0, OFFSET_MAX)
    transit.loaded = _adapted(transit, source_queue, chosen, ends_old_holds=state.has(levels.ENDED_HOLDS))
    partition = transit.loaded.partition
    cut_end = partition.next_offset
    transit.floor = floor  # The jump also covers the batches that were copied after the checkpoint.
    if not floor:
        _skip_to(partition, standby.copied)
    truncated_index, _ = state.shared.released
    if truncated_index and partition.bounds.truncatable:
        partition.truncate_below(partition.bounds.needed_from)  # This log may be truncated further.
    state.put_transit(transit)
    effects = loading.install(state, transit, meta.log_time)
    if state.has(levels.KEPT_FILES):
        absent = standby.offsets.missing(0, cut_end)
        losses.discard(state, meta, partition, union(absent))
    return effects


def _adapted(
    transit: TransitRecord, source_queue: int, chosen: StandbyGeneration, *, ends_old_holds: bool
) -> DetachedPartition:
    """Adapt the state that SAVE has decoded. To decode a large one again would pause the node for seconds."""
    chosen.partition.rename(QueueId(source_queue))  # The jitter of a retry depends on the id.
    old_key = (source_queue, transit.number)
    requeued = backups.importable(
        old_key, chosen.export, transit.offsets, chosen.arrived, chosen.shift, ends_old_holds=ends_old_holds
    )
    return finish(loading.adapted(transit, requeued))


def _skip_to(partition: Partition, stop: int) -> None:
    """Below feature level 10, skip the batches that were copied after the checkpoint, which end at `stop`.

    Delivering them would keep the outputs of transactions without their acks. But the log has indexed them,
    so new messages must not take their offsets.
    """
    start = partition.next_offset
    traits = partition.traits
    if stop <= start:
        return
    partition.backlog.publish([stop - start], [0])
    # Each message's key, priority and timestamp.
    for column in (traits.keys, traits.levels, traits.times):
        if column is not None:
            column.append(repeat(0, stop - start))
    partition.bounds.annul(start, stop)  # No later subscription gets them.
    for subscription in partition.subscriptions.values():
        partition.discard(subscription, start, stop, FAILOVER)
    partition.trim()
