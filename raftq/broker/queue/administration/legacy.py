"""Replays TICK at feature levels 1 and 2, before `levels.TIMERS_IN_STEPS`.

Timers fire strictly in order, and each counts as one unit of work however much it does. The logs of
releases 0.1.0 and 0.2.0 replay with this, so its decisions must not change.
"""

from collections import Counter
from collections.abc import Iterator
from heapq import merge
from itertools import islice, takewhile
from typing import Any, Final

from raftq.broker.queue.administration.message_expiry import end_messages
from raftq.broker.queue.administration.tick import (
    IN_STEPS,
    ON_DEADLINE,
    expire_delivery,
    make_ready,
    requeue_retries,
    subscription_of,
)
from raftq.broker.queue.effects import Effect, Result
from raftq.broker.queue.replies import Ticked
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.structures.deadlines import DELAYED, DELIVERY, LIFETIME, SCHEDULED, Deadline
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.log.machine import Applied, Meta

TICK_WORK: Final = 2_000
"""The most deadlines, or expiring messages with per-key ordering, in one tick."""
_ALL: Final = 1 << 62


def tick(state: QueueGroupState, meta: Meta) -> Result[Ticked]:
    left = TICK_WORK
    effects: list[Effect] = []
    while left > 0 and (due := state.deadlines.pop_until(meta.log_time)) is not None:
        if due.kind in _BOUNDED:
            work, more = _BOUNDED[due.kind](state, meta, due, left)
        else:
            work, more = 1, list(ON_DEADLINE[due.kind](state, meta, due))
        left -= work
        effects += more
    state.apply_cost += TICK_WORK - left
    return Applied(Ticked(()), tuple(dict.fromkeys(effects)))


def _expire_delivery(state: QueueGroupState, meta: Meta, due: Deadline, _: int) -> tuple[int, list[Effect]]:
    """End a timed-out delivery at once, however large it is, unless its deadline is postponed."""
    work, effects = expire_delivery(state, meta, due, _ALL)
    has_ended = subscription_of(state, due)[1].in_flight.peek(due.number) is None
    return 1 if has_ended else work, effects


def _wake_failed(state: QueueGroupState, meta: Meta, first: Deadline, most: int) -> tuple[int, list[Effect]]:
    """Wake the retries that would fire one by one before any other timer, a subscription's together."""
    now = meta.log_time
    heads, end = {first: None}, Deadline(now + 1, DELIVERY, 0)
    while len(heads) < most and (due := state.deadlines.pop_until(now)) is not None:
        if due.kind != DELAYED:
            state.deadlines.push(end := due)
            break
        heads[due] = None

    def timers(head: Deadline) -> Iterator[tuple[Any, ...]]:
        where = head[3:]
        waking = subscription_of(state, head)[1].delayed.waking()
        return ((time, DELAYED, start, *where, head) for time, start in waking)

    fired = takewhile(end.__gt__, islice(merge(*map(timers, heads)), most))
    counts = Counter(timer[-1] for timer in fired)
    effects: list[Effect] = []
    for head in heads:
        if counts[head]:
            partition, subscription = subscription_of(state, head)
            state.touch(partition)
            spans = subscription.delayed.pop_first(counts[head])
            requeue_retries(state, partition, subscription, spans)
            effects += subscription.available
        else:
            state.deadlines.push(head)
    return counts.total(), effects


def _wake_scheduled(state: QueueGroupState, meta: Meta, due: Deadline, most: int) -> tuple[int, list[Effect]]:
    """Wake the partition's ranges that are due before any other deadline."""
    partition = state.partitions[due.queue, due.partition]
    state.touch(partition)
    ranges = [partition.timers.scheduled.pop()]
    other = state.deadlines.first()
    until = meta.log_time if other is None else min(meta.log_time, other - 1)
    ranges += partition.timers.scheduled.pop_until(until, most - 1)
    return len(ranges), make_ready(state, partition, ranges)


def _end_lifetimes(state: QueueGroupState, meta: Meta, due: Deadline, most: int) -> tuple[int, list[Effect]]:
    """Expire the messages whose time to live has ended, without splitting an entry of the schedules."""
    partition = state.partitions[due.queue, due.partition]
    state.touch(partition)
    ended, work = RangeSet(), 0
    while (first := partition.timers.next_expiry()) and first[0] <= meta.log_time and work < most:
        start, stop = first[2].pop()
        ended.include(start, stop)
        # With per-key ordering, each message is looked up in its key's FIFO.
        work += 1 if partition.traits.keys is None else stop - start
    _, effects = end_messages(state, meta, partition, ended)
    for schedule in partition.timers.lifetimes, partition.timers.arrivals:
        schedule.forget(partition.is_gone)
    state.watch_schedules(partition)
    return work, [*effects, *partition.freed]


_BOUNDED: Final = IN_STEPS | {
    DELIVERY: _expire_delivery,
    DELAYED: _wake_failed,
    SCHEDULED: _wake_scheduled,
    LIFETIME: _end_lifetimes,
}
