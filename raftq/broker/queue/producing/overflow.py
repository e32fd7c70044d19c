"""Implements the `overflow` option: a full queue discards or dead-letters its oldest messages to accept new ones.

Admission uses `unevictable_bounds` to decide whether a batch can fit, and `publish` calls `make_room` afterwards.

Rules:
1. Only ready messages are evicted, never those in flight or delayed.
2. Limits are exact: no more messages are evicted than the new ones need.
3. Admission accepts a batch only if enough messages can certainly be evicted when it is applied.
4. From feature level 3, a publish evicts what it needs itself, and one step of the excess over a lowered limit.
   Ticks evict the rest.
"""

from collections.abc import Iterator

from raftq.base import levels
from raftq.broker.queue.consuming import eviction
from raftq.broker.queue.consuming.eviction import NO_EXCESS, evict, excess, is_over, step_end
from raftq.broker.queue.effects import Effect
from raftq.broker.queue.state import sweeps
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition


def unevictable_bounds(partition: Partition) -> Iterator[tuple[int, int]]:
    """Upper bounds on the messages and bytes that count against the limits and cannot be evicted.

    The first is cheap, and the last is exact. After a long search they leave out the excess over a lowered
    limit, because by rule 4 a publish needs capacity only for itself.
    """
    subscriptions = partition.subscriptions.values()
    messages = sum(each.in_flight_messages + each.delayed_messages for each in subscriptions)
    yield messages, partition.backlog.message_bytes if messages else 0
    messages, message_bytes = partition.backlog.messages, partition.backlog.message_bytes
    yield messages, message_bytes
    for ranges, (start, stop) in enumerate(eviction.evictable(partition)):
        if ranges == eviction.EVICTED_SPANS and partition.traits.is_stepped:
            over = excess(partition)
            messages, message_bytes = messages - over[0], message_bytes - over[1]
        messages -= stop - start
        message_bytes -= partition.sizes.between(start, stop)
        yield messages, message_bytes


def make_room(state: QueueGroupState, partition: Partition, now: int, before: tuple[int, int]) -> list[Effect]:
    """Evict after a publish. `before` is the excess that the publish found."""
    end = partition.next_offset
    if before == NO_EXCESS or not state.has(levels.BACKLOGS_IN_STEPS):
        return evict(state, partition, now, end)
    subscriptions, effects = partition.subscriptions.values(), []
    if not any(each.is_running(sweeps.EVICT) for each in subscriptions):
        cursor = step_end(partition, 0)
        effects = evict(state, partition, now, cursor)
        if cursor < end and is_over(partition):
            progress = sweeps.SweepProgress(sweeps.EVICT, now, end, cursor=cursor)
            next(iter(subscriptions)).start_sweep(progress)
            state.watch_sweeps(partition)
    return effects + evict(state, partition, now, end, before)
