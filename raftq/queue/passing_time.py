"""Log time passes: what is due happens, and a change of leader puts off what it made late.

Rules:

1. Nothing happens by time but here: until a tick says otherwise, a delivery is held.
2. A tick does a bounded amount of work; what is left stays due, so the next tick follows at once.
3. After a leader change every delivery gets at least min(visibility, 5 s, gap) from then, because
   nobody could acknowledge it in the gap; but only once, or a leader that changes all the time
   would stop expiry for ever.
"""

from collections.abc import Callable, Iterable
from typing import Final

from raftq.ids import Micros
from raftq.limits import DEADLINE_FLOOR_MICROS, SESSION_EXPIRES_MICROS
from raftq.machine import Applied, Meta
from raftq.queue.administration import end_subscription
from raftq.queue.commands.core import Tick
from raftq.queue.commands.lead import SetLead
from raftq.queue.deadlines import (
    DELAYED,
    DELIVERY,
    LIFETIME,
    PRODUCER,
    SCHEDULED,
    SESSION,
    SUBSCRIPTION,
    Deadline,
)
from raftq.queue.effects import Expired
from raftq.queue.producers import idle_us
from raftq.queue.ranges import RangeSet
from raftq.queue.replies import Ticked
from raftq.queue.settle import Held, Verdict, expire, give_back, interrupt
from raftq.queue.state import State
from raftq.queue.suspects import EXPIRED

TICK_WORK: Final = 2_000
"""Deadlines met in one tick, or messages of keys that expire: a few tens of milliseconds."""


def tick(state: State, meta: Meta, _: Tick) -> Applied:
    effects: list[object] = []
    left = TICK_WORK
    while left > 0 and (due := state.deadlines.pop_until(meta.log_time)) is not None:
        if due.kind in {LIFETIME, SCHEDULED}:
            handle = _end_lifetimes if due.kind == LIFETIME else _wake_scheduled
            work, more = handle(state, meta, due, left)
            left -= work
        else:
            more = list(_HAPPENS[due.kind](state, meta, due))
            left -= 1
        effects += more
    state.apply_cost += TICK_WORK - left
    # Many spans of one subscription wake its watches once.
    return Applied(Ticked(), tuple(dict.fromkeys(effects)))


def set_lead(state: State, _: Meta, command: SetLead) -> Applied:
    """Timers that are already running keep their log times."""
    state.touch(state.shared)
    state.shared.lead = command.lead
    return Applied()


def _expire_delivery(state: State, meta: Meta, due: Deadline) -> list[object]:
    partition = state.partitions[due.queue, due.partition]
    subscription = partition.subscriptions[due.subscription]
    state.touch(partition)
    flight = subscription.in_flight[due.number]
    where = (partition.queue, partition.number, subscription.name)
    messages = sum(span.stop - span.start for span in flight.held)
    expired = Expired(*where, due.number, flight.session, messages)
    verdict = Verdict(EXPIRED, "", counts=True)
    if flight.started is not None:
        held = Held(partition, subscription, flight)
        return [expired, *interrupt(state, meta, held, due.number, verdict)]
    taken, flight.held = flight.held, []
    returned = give_back(state, meta, partition, subscription, flight, due.number, taken, verdict)
    return [expired, *returned]


def _wake_failed(state: State, _: Meta, due: Deadline) -> tuple[object, ...]:
    partition = state.partitions[due.queue, due.partition]
    subscription = partition.subscriptions[due.subscription]
    state.touch(partition)
    subscription.wake_one()
    state.watch_delayed(partition, subscription)
    return subscription.available


def _wake_scheduled(state: State, meta: Meta, due: Deadline, most: int) -> tuple[int, list[object]]:
    """Wake the partition's ranges that are due before any other deadline; returns work and effects."""
    partition = state.partitions[due.queue, due.partition]
    state.touch(partition)
    ranges = [partition.scheduled.pop()]
    other = state.deadlines.first()
    until = meta.log_time if other is None else min(meta.log_time, other - 1)
    ranges += partition.scheduled.pop_until(until, most - 1)
    for subscription in partition.subscriptions.values():
        first, finished = subscription.start, subscription.finished
        ready: list[tuple[int, int]] = []
        for start, stop in ranges:
            # What was cancelled or purged meanwhile is finished.
            if start < first or finished.overlaps(start, stop):
                ready += finished.missing(max(start, first), stop)
            else:
                ready.append((start, stop))
        subscription.delayed_messages -= sum([stop - start for start, stop in ready])
        subscription.line.wake(ready)
    state.watch_schedules(partition)
    return len(ranges), list(partition.available)


def _end_lifetimes(state: State, meta: Meta, due: Deadline, most: int) -> tuple[int, list[object]]:
    """Of all messages of a partition that have outlived their time, together: batches that lie side by side
    are looked for once. Gives how much work it was, and the effects.
    """
    partition = state.partitions[due.queue, due.partition]
    state.touch(partition)
    lifetimes, ended, work = partition.lifetimes, RangeSet(), 0
    while (first := lifetimes.first()) is not None and first[0] <= meta.log_time and work < most:
        start, stop = lifetimes.pop()
        ended.add(start, stop)
        # In an order by key each message is looked for where its key stands.
        work += 1 if partition.traits.keys is None else stop - start
    effects: list[object] = []
    for start, stop in ended:
        for subscription in partition.subscriptions.values():
            for span in state.withdraw(partition, subscription, start, stop):
                effects += expire(partition, subscription, span, meta.log_time)
        partition.annul(start, stop)
    partition.trim()
    partition.lifetimes.forget(partition.is_gone)
    state.watch_schedules(partition)
    return work, [*effects, *partition.freed]


def _look_at_subscription(state: State, meta: Meta, due: Deadline) -> tuple[object, ...]:
    partition = state.partitions[due.queue, due.partition]
    subscription = partition.subscriptions[due.subscription]
    state.touch(partition)
    if subscription.in_flight:
        subscription.used = meta.log_time
    expires = subscription.used + subscription.expires_us
    if expires <= meta.log_time:
        if len(partition.subscriptions) > 1:
            end_subscription(state, partition, subscription)
            return ()
        # The last one stays, or its messages would be nobody's; until there is another one.
        expires = meta.log_time + subscription.expires_us
    subscription.check_at = expires
    state.watch_subscription(partition, subscription)
    return ()


def _look_at_session(state: State, meta: Meta, due: Deadline) -> tuple[object, ...]:
    number = due.number
    session = state.sessions[number]
    state.touch(session)
    expires = session.used + SESSION_EXPIRES_MICROS
    if expires <= meta.log_time:
        if not session.held:
            state.close_session(session)
            return ()
        expires = meta.log_time + SESSION_EXPIRES_MICROS
    session.check_at = expires
    state.watch_session(session)
    return ()


def _look_at_producer(state: State, meta: Meta, due: Deadline) -> tuple[object, ...]:
    partition = state.partitions[due.queue, due.partition]
    producer = partition.producers[due.number]
    state.touch(partition)
    expires = producer.used + idle_us(producer.epoch)
    if expires <= meta.log_time:
        state.remove_producer(partition, due.number)
        return ()
    producer.check_at = expires
    state.watch_producer(partition, due.number, producer)
    return ()


_HAPPENS: Final[dict[int, Callable[[State, Meta, Deadline], Iterable[object]]]] = {
    DELIVERY: _expire_delivery,
    DELAYED: _wake_failed,
    SESSION: _look_at_session,
    PRODUCER: _look_at_producer,
    SUBSCRIPTION: _look_at_subscription,
}


def leader_changed(state: State, meta: Meta, gap: Micros) -> None:
    most = min(DEADLINE_FLOOR_MICROS, gap)
    if most <= 0:
        return
    for partition in state.partitions.values():
        for subscription in partition.subscriptions.values():
            end = subscription.in_flight.first_end()
            if end is not None and end.deadline < meta.log_time + most:
                state.touch(partition)
                subscription.in_flight.postpone(meta.log_time, most)
                state.watch_deliveries(partition, subscription)
