"""Applies the cancel commands, which discard chosen messages in all subscriptions.

Sessions store their errors as replies. Those texts are therefore snapshot data, and must not change.
"""

from collections.abc import Iterator
from typing import Final

from raftq.base import levels
from raftq.base.endings import CANCELLED, FILTERED, FOREIGN, SETTLED_BEFORE
from raftq.base.limits import FEATURE_LEVEL
from raftq.base.reserved_names import READY_CANCELS_CURSOR
from raftq.broker.queue.commands.offsets import Cancel
from raftq.broker.queue.effects import Result
from raftq.broker.queue.replies import Purged, no_partition
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.log.machine import Applied, Meta

_MARKER_OFFSET: Final = 1 << 62
"""The value of the cursor that marks a partition as having cancelled ready messages.

It is past every message, so that an older node does not take the cursor for that of a lagging reader.
"""


def cancel(state: QueueGroupState, _: Meta, command: Cancel) -> Result[Purged]:
    """Discard the command's messages that are still waiting, and reply with their number.

    The count includes earlier cancellations, so that a retry gets the same reply.
    """
    partition = state.partitions.get((command.queue, command.partition))
    if partition is None:
        return Applied(no_partition(command.queue, command.partition))
    state.touch(partition)  # Precedes every change, for snapshots in progress.
    for part in command.ranges:
        for start, stop in list(partition.timers.scheduled.waiting.covered(*part)):
            _discard(state, partition, start, stop)
    if command.ready:  # Without it, only scheduled messages are cancelled.
        for start, stop in waiting_everywhere(partition, command, level=state.level):
            if _discard(state, partition, start, stop):
                partition.cursors[READY_CANCELS_CURSOR] = _MARKER_OFFSET
    cancelled = RangeSet()
    for subscription in partition.subscriptions.values():
        recorded = subscription.discarded_ranges.get(CANCELLED, RangeSet())
        for part in command.ranges:
            for start, stop in recorded.covered(*part):
                cancelled.include(start, stop)
    partition.trim()  # Drops the data of messages that are no longer needed.
    # `freed` wakes the receives that the discarded messages may have blocked.
    return Applied(Purged(cancelled.count_below(partition.next_offset)), partition.freed)


def _discard(state: QueueGroupState, partition: Partition, start: int, stop: int) -> bool:
    """Cancel the waiting messages of a range in every subscription, and return whether there were any."""
    has_discarded = False
    for subscription in partition.subscriptions.values():
        for span in state.withdraw(partition, subscription, start, stop):
            partition.discard(subscription, span.start, span.stop, CANCELLED)
            partition.annul(span.start, span.stop)  # No later subscription gets them.
            has_discarded = True
    return has_discarded


def waiting_everywhere(partition: Partition, command: Cancel, *, level: int = FEATURE_LEVEL) -> list[tuple[int, int]]:
    """Return the chosen offsets that no subscription has in flight, or has acknowledged or otherwise finished.

    A message that one subscription has in flight must stay in all of them. Marking it as undeliverable would
    make it expire when it is requeued, and the reply would count a message that a handler is working on.
    """
    chosen = union(command.ranges)
    too_late = RangeSet()
    # A copy can bring foreign messages to a lower level, whose older replicas count them as finished.
    never_had = (FILTERED, SETTLED_BEFORE, FOREIGN) if levels.FOREIGN_DISCARDS.at(level) else (FILTERED, SETTLED_BEFORE)
    for subscription in partition.subscriptions.values():
        # Since the leader evaluated the filters, a subscription without one may have taken this name.
        wanted = union(command.ranges_for(subscription.name)) if subscription.filter else chosen
        for start, stop in (*_in_flight(subscription, chosen), *_finished(subscription, wanted, never_had)):
            too_late.include(start, stop)
    return [part for start, stop in chosen for part in too_late.missing(start, stop)]


def _in_flight(subscription: Subscription, chosen: RangeSet) -> Iterator[tuple[int, int]]:
    """Yield the chosen ranges that the subscription has in flight.

    Only compressed deliveries have an index by offset, so all chosen ranges share one scan of the others.
    """
    for _, flight in subscription.in_flight.loose():
        for span in flight.held:  # Its unacknowledged ranges.
            yield from chosen.covered(span.start, span.stop)
    stored = subscription.in_flight.stored  # The compressed deliveries.
    if stored:
        for start, stop in chosen:
            yield from stored.ranges(start, stop)


def _finished(subscription: Subscription, chosen: RangeSet, never_had: tuple[str, ...]) -> list[tuple[int, int]]:
    """Return the chosen ranges that the subscription has acknowledged, dead-lettered or discarded.

    Those with a reason in `never_had` do not count. A new subscription, for example, lists its backlog as finished
    until a sweep has enqueued it.
    """
    parts: list[tuple[int, int]] = []
    for start, stop in chosen:
        first = min(max(start, subscription.start), stop)
        parts += subscription.finished.covered(first, stop)
    for reason in never_had:
        if discarded := subscription.discarded_ranges.get(reason):
            parts = [left for part in parts for left in discarded.missing(*part)]
    return parts
