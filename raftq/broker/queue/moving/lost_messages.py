"""Applies DISCARD_LOST, which gives up the messages whose bodies no replica has after a forced recovery.

It runs before the recovered group serves, so its work is not bounded.

A partition in service discards the messages. An import or a standby forgets that it has them, so it fails its next
verification, and a promotion discards them. A partition that is frozen for a move discards them on opening.
"""

from itertools import groupby
from typing import Final

from raftq.base import levels
from raftq.base.endings import LOST
from raftq.broker.queue.administration.operations import discard_dead
from raftq.broker.queue.commands.recovery_commands import DiscardLost
from raftq.broker.queue.consuming.delivery_lookup import FoundDelivery
from raftq.broker.queue.consuming.requeueing import requeue_rest, time_out
from raftq.broker.queue.effects import Effect, Result
from raftq.broker.queue.moving import loading
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.state.transit import TransitRecord
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.log.machine import Applied, Meta

_ALL: Final = 1 << 62


def discard_lost(state: QueueGroupState, meta: Meta, command: DiscardLost) -> Result[None]:
    for key, rows in groupby(command.ranges, lambda row: (row.queue, row.partition)):
        lost = union((row.start, row.stop) for row in rows)
        if key in state.partitions:
            discard(state, meta, state.partitions[key], lost)
        elif key in state.transits:  # The records of moves in or out.
            transit = state.transits[key]
            state.touch(transit)
            # It is frozen for leaving, or its imported state is already being decoded.
            if transit.export is not None or transit.loaded_at:
                transit.lost = union((*transit.lost, *lost))
            else:
                for each in lost:
                    transit.offsets.take(*each)
    return Applied(None)


def install(state: QueueGroupState, meta: Meta, transit: TransitRecord) -> tuple[Effect, ...]:
    """Put a partition into service, without the messages that it lost in transit."""
    effects = loading.install(state, transit, meta.log_time)
    discard(state, meta, state.partitions[transit.queue, transit.number], transit.lost)
    return effects


def discard(state: QueueGroupState, meta: Meta, partition: Partition, lost: RangeSet) -> None:
    """Discard those of the messages that are still needed, after requeuing the partition's deliveries."""
    ranges = tuple(
        part
        for each in lost.covered(partition.bounds.needed_from, partition.next_offset)
        for part in partition.gone(*each).missing(*each)
    )
    if not ranges:
        return
    state.touch(partition)
    partition.bounds.note_lost(ranges)
    if partition.dedup and state.has(levels.LOST_DEDUP_IDS):
        # Otherwise a sender who replaces a lost message would be told that it is a duplicate.
        partition.dedup = partition.dedup.without(union(ranges))
    for each in ranges:
        partition.annul(*each)  # No later subscription gets them.
    for subscription in partition.subscriptions.values():
        requeue_all(state, meta, partition, subscription)
        for each in ranges:
            waiting = state.withdraw(partition, subscription, *each)
            partition.discard_all(subscription, waiting, LOST)
        _discard_dead_letters(partition, subscription, ranges)
    partition.trim()


def _discard_dead_letters(
    partition: Partition, subscription: Subscription, ranges: tuple[tuple[int, int], ...]
) -> None:
    """Discard lost dead letters. A batch that is being forwarded is protected, so it is restarted with the rest."""
    dead = subscription.dead
    shipment = dead.shipment  # The batch that is being forwarded.
    shipped = tuple((span.start, span.stop) for span in dead.end_forwarding()) if shipment else ()
    letters = list(dead.chosen("", ranges, 0))
    if letters:
        discard_dead(partition, subscription, letters, LOST)
    if shipment:
        dead.start_forwarding(list(dead.chosen("", shipped, 0)), shipment)


def requeue_all(state: QueueGroupState, meta: Meta, partition: Partition, subscription: Subscription) -> None:
    """End every delivery as if its consumer had closed: no failure is counted, unless it had timed out."""
    in_flight = subscription.in_flight
    state.touch(partition)
    for delivery in sorted([number for number, _ in in_flight.heads()]):
        with in_flight.first_spans(delivery, _ALL) as flight:
            held = FoundDelivery(partition, subscription, delivery, flight)
            if flight.deadline:  # 0 means that it has timed out.
                requeue_rest(state, meta, held)
            else:
                time_out(state, meta, held)
