"""Gives up messages whose bodies are lost. It runs before the recovered group serves, so it is not bounded.

A partition in service discards them. An import or a standby forgets that it has them, so it fails its next
verification, and a promotion discards them.
"""

from itertools import groupby
from typing import Final

from raftq.machine import Applied, Meta
from raftq.queue.administration.operations import discard_dead
from raftq.queue.commands.losses import DiscardLost
from raftq.queue.effects import Result
from raftq.queue.moving.backups import requeue_all
from raftq.queue.state.group import State
from raftq.queue.state.partition import Partition
from raftq.queue.state.transit import Transit
from raftq.queue.structures.ranges import RangeSet, union

LOST: Final = "lost"
"""The reason under which they count as discarded."""


def is_switching(transit: Transit) -> bool:
    """Whether a move has fixed the partition's state, so that it cannot give up messages."""
    return transit.export is not None or bool(transit.loaded_at)


def discard_lost(state: State, meta: Meta, command: DiscardLost) -> Result[None]:
    for key, rows in groupby(command.ranges, lambda each: each[:2]):
        lost = union(each[2:] for each in rows)
        if (partition := state.partitions.get(key)) is not None:
            discard(state, meta, partition, lost)
        elif (transit := state.transits.get(key)) is not None and not is_switching(transit):
            state.touch(transit)
            for each in lost:
                transit.offsets.take(*each)
    return Applied(None)


def discard(state: State, meta: Meta, partition: Partition, lost: RangeSet) -> None:
    """Discard those of the messages that are still needed, after requeuing the partition's deliveries."""
    ranges = tuple(
        part
        for each in lost.covered(partition.needed_from, partition.next_offset)
        for part in partition.gone(*each).missing(*each)
    )
    if not ranges:
        return
    state.touch(partition)
    partition.is_folded, partition.lost = True, union((*partition.lost, *ranges))
    for each in ranges:
        partition.annul(*each)
    for subscription in partition.subscriptions.values():
        requeue_all(state, meta, partition, subscription)
        for each in ranges:
            waiting = state.withdraw(partition, subscription, *each)
            partition.discard_all(subscription, waiting, LOST)
        dead, shipment = subscription.dead, subscription.dead.shipment
        forwarding = tuple(each[:2] for each in dead.end_forwarding()) if shipment else ()
        if letters := list(dead.chosen("", ranges, 0)):
            discard_dead(partition, subscription, letters, LOST)
        if shipment:
            dead.start_forwarding(list(dead.chosen("", forwarding, 0)), shipment)
    partition.trim()
