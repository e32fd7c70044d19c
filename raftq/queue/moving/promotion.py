"""Puts a standby partition into service, as it was in the generation that the metadata has chosen."""

from itertools import repeat

from raftq import levels
from raftq.endings import FAILOVER
from raftq.machine import Applied, Meta
from raftq.queue.administration.operations import configure
from raftq.queue.commands.core import Configure
from raftq.queue.commands.move import Move
from raftq.queue.commands.packing import OFFSET_MAX
from raftq.queue.effects import Effect, Opened, Result
from raftq.queue.moving import backups, loading, losses, target
from raftq.queue.replies import MoveStep
from raftq.queue.state.group import State
from raftq.queue.state.partition import Partition
from raftq.queue.state.standby import Generation
from raftq.queue.state.transit import OPEN, VERIFIED, Export, Transit
from raftq.queue.structures.ranges import RangeSet, union


def activate(state: State, meta: Meta, command: Move) -> Result[MoveStep]:
    """ACTIVATE. It cannot fail for a standby, and no mirror can follow the partition afterwards."""
    if not command.is_promotion:
        return target.activate(state, meta, command)
    key = (command.queue, command.partition)
    transit = state.transits.get(key)
    effects: tuple[Effect, ...] = ()
    if transit is not None and (standby := transit.standby) is not None:
        assert transit.replaced is not None, "a standby has replaced an empty partition"
        state.remove_transit(transit)
        if chosen := standby.at(max(command.origin - 1, standby.committed)):
            effects = _install(state, meta, transit, standby.source_queue, chosen)
        else:
            subscriptions = tuple(standby.subscriptions)
            configure(state, meta, Configure(*key, *transit.replaced, False, subscriptions))
            state.partitions[key].arrival = transit.arrival + 1  # Its offsets start at 0 again.
            effects = (Opened(*key),)
    if (partition := state.partitions.get(key)) is None:
        return target.activate(state, meta, command)
    state.touch(partition)
    partition.last_move = max(partition.last_move, command.move)
    return Applied(MoveStep(OPEN), effects)


def _install(
    state: State, meta: Meta, standby: Transit, source_queue: int, chosen: Generation
) -> tuple[Effect, ...]:
    """As a restore does: deliveries are requeued, and dead letters in flight are resolved."""
    transit = Transit(standby.queue, standby.number, 0, VERIFIED, standby.arrival)
    transit.replaced = (0, chosen.partition.config)
    transit.shift, transit.loaded_at = chosen.shift, meta.index
    transit.passed = standby.passed
    transit.offsets = verified = RangeSet()
    verified.add(0, OFFSET_MAX)
    source = (source_queue, standby.number)
    transit.parts = list(backups.importable(source, chosen.parts, verified, chosen.arrived))
    export = loading.result(transit)
    assert isinstance(export, Export), f"a saved state cannot be loaded: {export}"
    partition = export.partition
    partition.holds.clear()  # They belong to mirrors of the primary.
    _skip_to(partition, standby.copied)
    if state.shared.released[0] and partition.line.released < partition.line.needed_from:
        partition.truncate_below(partition.line.needed_from)  # This log may be truncated further.
    state.put_transit(transit)
    effects = loading.install(state, transit, meta.log_time)
    if state.has(levels.KEPT_FILES):
        absent = standby.offsets.missing(0, chosen.partition.next_offset)
        losses.discard(state, meta, partition, union(absent))
    # The queue's configuration can be ahead of the state, and is applied as any update is.
    assert standby.replaced is not None, "a standby has replaced an empty partition"
    configure(state, meta, Configure(standby.queue, standby.number, *standby.replaced))
    return (*effects, *partition.available)


def _skip_to(partition: Partition, stop: int) -> None:
    """The log has indexed batches up to `stop`, so new messages must not take their offsets."""
    start, traits = partition.next_offset, partition.traits
    if stop <= start:
        return
    partition.backlog.publish([stop - start], [0])
    for column in (traits.keys, traits.levels, traits.times):
        if column is not None:
            column.append(repeat(0, stop - start))
    partition.line.annul(start, stop)
    for subscription in partition.subscriptions.values():
        partition.discard(subscription, start, stop, FAILOVER)
    partition.trim()
