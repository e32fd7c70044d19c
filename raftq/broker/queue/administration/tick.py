"""Applies TICK, which fires the group's due timers, and postpones visibility deadlines after a leader change.

The leader proposes a TICK whenever the earliest timer (`structures.deadlines`) is due, so all replicas fire
timers at the same position in the log.

Rules:
1. Only a tick fires timers. A delivery past its deadline stays in flight until a tick expires it.
2. A tick does a bounded amount of work. The rest stays due, so the next tick follows at once. A queue gets
   at most half of the work that is left, so that it cannot delay the timers of others.
   While ticks are behind, each starts with the timers or the sweeps (stepwise purges and redrives) of one queue,
   chosen evenly. So later timers and sweeps do not wait for the whole backlog, however many queues have one.
3. After a leader change every delivery has at least min(visibility, 5 s, gap) left, because consumers could not
   acknowledge during the gap. This applies once per delivery, or constant elections would prevent expiry.
4. Sorting messages into per-key FIFOs (a scan) has a budget of its own, so that scans and timers cannot starve
   each other.
"""

from collections.abc import Callable, Iterable
from operator import attrgetter
from typing import Final

from xxhash import xxh3_64_intdigest

from raftq.base import levels
from raftq.base.ids import Micros
from raftq.base.limits import DEADLINE_FLOOR_US, SESSION_EXPIRES_US, VISIBILITY_US_MAX
from raftq.broker.queue.administration import folding
from raftq.broker.queue.administration.expiry import end_lifetimes
from raftq.broker.queue.administration.operations import has_other_subscription, remove_subscription
from raftq.broker.queue.administration.sweeps import continue_sweep
from raftq.broker.queue.commands.lead import SetLead
from raftq.broker.queue.consuming.delivery_lookup import FoundDelivery
from raftq.broker.queue.consuming.requeueing import DELIVERY_WORK, time_out
from raftq.broker.queue.consuming.session_commands import continue_requeue
from raftq.broker.queue.effects import Effect, Expired, Result
from raftq.broker.queue.ordering.by_time import TimestampQueue
from raftq.broker.queue.ordering.fair import FairQueue
from raftq.broker.queue.replies import SweepStep, Ticked
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.producers import idle_us
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.deadlines import (
    DELAYED,
    DELIVERY,
    FOLDING,
    LIFETIME,
    PRODUCER,
    REFILL,
    REQUEUEING,
    SCHEDULED,
    SESSION,
    SUBSCRIPTION,
    SWEEP,
    UNSORTED,
    Deadline,
)
from raftq.broker.queue.structures.spans import BOUNDS, MessageSpan
from raftq.log.machine import Applied, Meta

_RETRY_WORK: Final = 4
"""The work of waking a retry, which may decompress a chunk."""
_RETRIES_SEARCHED: Final = 128
STEP_WORK = 800
"""The work of one tick, in units of about what requeuing one range of messages costs."""
_DEFERRED_MAX: Final = 1_024
"""The most timers that a tick passes over in search of another queue's."""
_UNSTORED_TOGETHER: Final = 32
_SCATTERED_PER_WORK: Final = 4
"""Waking this many messages that filters or keys have scattered is one unit of work."""

_TimerGroup = tuple[int, bool]
"""A queue, and whether the timers are its sweeps."""


def tick(state: QueueGroupState, meta: Meta) -> Result[Ticked]:
    """Fire the due timers within one tick's budget of work."""
    state.has_expired_early = False
    firing = _TickRunner(state, meta)
    if state.shared.unfinished_tick and (timer_group := _first_group(state, meta)) is not None:
        firing.run(timer_group)
    firing.run(None)
    if state.has(levels.FULL_KEY_SCANS):
        firing.effects += _continue_scans(state, meta)
    _note_unfinished(state, meta.log_time)
    state.apply_cost += STEP_WORK - firing.left
    # Deduplicate the effects, so that each subscription's receives are woken once.
    return Applied(Ticked(tuple(firing.redriven)), tuple(dict.fromkeys(firing.effects)))


def _continue_scans(state: QueueGroupState, meta: Meta) -> list[Effect]:
    """Spend the scan budget. The log index decides where to begin, so that no scan waits for another to end."""
    pending = sorted(state.scans.pending(), key=attrgetter("place"))
    if not pending:
        return []
    first = xxh3_64_intdigest(meta.index.to_bytes(8)) % len(pending)
    budget = state.scans.budget
    effects: list[Effect] = []
    for scan in pending[first:] + pending[:first]:
        if (before := budget.left) <= 0:
            break
        state.touch(scan.partition)
        scan.ready_queue.scan()
        state.apply_cost += (before - budget.left) // 2
        effects += scan.subscription.available
    return effects


def _group_of(due: Deadline) -> _TimerGroup:
    return due.queue, due.kind == SWEEP


def _first_group(state: QueueGroupState, meta: Meta) -> _TimerGroup | None:
    """Choose, by the log index, which group of due timers goes first; None unless there are several."""
    found: dict[Deadline, None] = {}
    while len(found) < _DEFERRED_MAX and (due := state.deadlines.pop_until(meta.log_time)):
        found[due] = None
    for due in found:
        state.deadlines.push(due)
    timer_groups = list(dict.fromkeys(map(_group_of, found)))
    if len(timer_groups) < 2:
        return None
    return timer_groups[xxh3_64_intdigest(meta.index.to_bytes(8)) % len(timer_groups)]


class _TickRunner:
    """The work and the results of one tick."""

    def __init__(self, state: QueueGroupState, meta: Meta) -> None:
        self._state, self._meta = state, meta
        self._shares: dict[int, int] = {}
        self.left = STEP_WORK
        self.effects: list[Effect] = []
        self.redriven: list[SweepStep] = []

    def run(self, only: _TimerGroup | None) -> None:
        """Fire the timers that are due, earliest first: those of one `_TimerGroup`, or all."""
        state, meta, shares = self._state, self._meta, self._shares
        deferred: dict[Deadline, None] = {}
        while self.left > 0 and (due := state.deadlines.pop_until(meta.log_time)) is not None:
            share = 0
            if only is None or only == _group_of(due):
                share = shares.setdefault(due.queue, (self.left + 1) // 2)
            if share <= 0:
                deferred[due] = None
                if len(deferred) == _DEFERRED_MAX:
                    break
                continue
            if due.kind == SWEEP:
                work, more = STEP_WORK, continue_sweep(state, meta, due, self.redriven)
            elif due.kind in IN_STEPS:
                work, more = IN_STEPS[due.kind](state, meta, due, min(self.left, share))
            else:
                work, more = 1, list(ON_DEADLINE[due.kind](state, meta, due))
            self.left -= work
            shares[due.queue] -= work
            self.effects += more
        for due in deferred:
            state.deadlines.push(due)


def _note_unfinished(state: QueueGroupState, now: int) -> None:
    first = state.deadlines.first()
    unfinished = now if first is not None and first <= now else 0
    if unfinished != state.shared.unfinished_tick:
        state.touch(state.shared)
        state.shared.unfinished_tick = unfinished


def set_lead(state: QueueGroupState, _: Meta, command: SetLead) -> Result[None]:
    """Record how far log time is ahead of the wall clock. Timers that are already running keep their log times."""
    state.touch(state.shared)
    state.shared.lead = command.lead
    return Applied(None)


def expire_delivery(state: QueueGroupState, meta: Meta, due: Deadline, most: int) -> tuple[int, list[Effect]]:
    """Requeue the messages of a delivery that has timed out, for about `most` units of work.

    A delivery that is too large gets the deadline 0, and the next step continues with it.
    """
    partition, subscription = subscription_of(state, due)
    state.touch(partition)
    in_flight = subscription.in_flight
    if in_flight.stored:  # Some deliveries are compressed.
        in_flight.prepare_expiry(due.number, meta.log_time, min(most // DELIVERY_WORK + 1, _UNSTORED_TOGETHER))
        state.crowded[subscription] = None  # So that they are compressed again afterwards.
    flight = in_flight.get(due.number, 0, 0)
    assert flight is not None, "a live deadline has a delivery"
    effects: list[Effect] = []
    work = DELIVERY_WORK
    # `due.number` is the delivery's id. A disconnected session's deliveries are requeued in steps.
    is_requeueing = due.number < state.requeueing.get(flight.session, 0)
    if is_requeueing and flight.deadline:
        # It ended before its deadline, so it must not count as failed.
        _, work = continue_requeue(state, meta, state.sessions[flight.session], most, effects)
    # A delivery that was compressed during a leader change is postponed only now (rule 3).
    elif not in_flight.postpone_late(due.number, flight):
        if flight.deadline:
            where = (partition.queue, partition.number, subscription.name)
            effects.append(Expired(*where, due.number, flight.session, flight.messages))
        is_keyed = partition.traits.keys is not None
        with in_flight.first_spans(due.number, most, by_message=is_keyed):
            work += partition.traits.requeue_work(flight.held)
            effects += time_out(state, meta, FoundDelivery(partition, subscription, due.number, flight))
        if not (flight.held or flight.stored):
            return work, effects
        in_flight.extend(due.number, deadline=0, visibility=flight.visibility)
    state.watch_deliveries(partition, subscription)
    state.crowded[subscription] = None
    return work, effects


def _requeue_session(state: QueueGroupState, meta: Meta, due: Deadline, most: int) -> tuple[int, list[Effect]]:
    effects: list[Effect] = []
    _, work = continue_requeue(state, meta, state.sessions[due.number], most, effects)
    return work, effects


def _fold(state: QueueGroupState, meta: Meta, due: Deadline, most: int) -> tuple[int, list[Effect]]:
    return folding.step(state, state.partitions[due.queue, due.partition], meta.log_time, most), []


def _sort_backlog(state: QueueGroupState, _: Meta, due: Deadline, most: int) -> tuple[int, list[Effect]]:
    partition, subscription = subscription_of(state, due)
    state.touch(partition)
    ready_queue = subscription.ready_queue
    assert isinstance(ready_queue, (TimestampQueue, FairQueue)), "only timestamps and keys are sorted"
    work = ready_queue.sort_some(most) if isinstance(ready_queue, TimestampQueue) else ready_queue.index_some(most)
    state.watch_unsorted(partition, subscription)
    return work, list(subscription.available)


def _wake_failed(state: QueueGroupState, meta: Meta, due: Deadline, most: int) -> tuple[int, list[Effect]]:
    partition, subscription = subscription_of(state, due)
    state.touch(partition)
    is_behind = subscription.delayed.is_behind(meta.log_time)
    searched = _RETRIES_SEARCHED if is_behind else 1
    if partition.traits.keys is None:
        spans = subscription.delayed.pop(meta.log_time, searched)
    else:
        spans = subscription.delayed.pop_messages(meta.log_time, searched, most)
    requeue_retries(state, partition, subscription, spans)
    work = partition.traits.requeue_work(spans) + _RETRY_WORK * (1 + is_behind)
    return work, list(subscription.available)


def subscription_of(state: QueueGroupState, due: Deadline) -> tuple[Partition, Subscription]:
    partition = state.partitions[due.queue, due.partition]
    return partition, partition.subscriptions[due.subscription]


def requeue_retries(
    state: QueueGroupState, partition: Partition, subscription: Subscription, spans: list[MessageSpan]
) -> None:
    subscription.wake(spans)
    partition.backlog.may_be_evictable(map(BOUNDS, spans))
    state.watch_delayed(partition, subscription)


def _wake_scheduled(state: QueueGroupState, meta: Meta, due: Deadline, most: int) -> tuple[int, list[Effect]]:
    """Wake the partition's ranges that are due; returns work and effects."""
    partition = state.partitions[due.queue, due.partition]
    state.touch(partition)
    each = len(partition.subscriptions) or 1
    # Only a queue that is ordered by key has a scan budget.
    if partition.traits.scan_budget is not None and not partition.config.is_sqs:
        ranges = _pop_due(partition, meta.log_time, messages=most * _SCATTERED_PER_WORK // each or 1)
        work = len(ranges) + _messages(ranges) * each // _SCATTERED_PER_WORK
        return work, make_ready(state, partition, ranges)
    ranges = [partition.timers.scheduled.pop()]
    # Which ranges wake together depends on stale deadlines, which replicas do not share.
    if not partition.config.is_sqs_fifo:
        more = max(most // each, 1) - 1
        if partition.has_filtered:
            allowed = most * _SCATTERED_PER_WORK - _messages(ranges)
            more = _due_within(partition, meta.log_time, entries=more, messages=allowed)
        ranges += partition.timers.scheduled.pop_until(meta.log_time, more)
    work = len(ranges) * each
    if partition.has_filtered:
        # A batch is one range in the schedule, but may be thousands in a subscription.
        work += _messages(ranges) // _SCATTERED_PER_WORK
    return work, make_ready(state, partition, ranges)


def _pop_due(partition: Partition, now: int, *, messages: int) -> list[tuple[int, int]]:
    """Take at most this many due messages from the schedule, since each may free a key of its own."""
    schedule = partition.timers.scheduled
    entries = messages // _SCATTERED_PER_WORK + 1
    if count := _due_within(partition, now, entries=entries, messages=messages):
        return schedule.pop_until(now, count)
    entry = schedule.first()
    assert entry is not None, "a live deadline has an entry"
    _, start, _ = entry
    schedule.remove_first_part(entry, start + messages)
    return [(start, start + messages)]


def _due_within(partition: Partition, now: int, *, entries: int, messages: int) -> int:
    """How many of the schedule's first entries are due and fit both limits."""
    count = 0
    for time, start, stop in partition.timers.scheduled.since(0):
        messages -= stop - start
        if count == entries or time > now or messages < 0:
            break
        count += 1
    return count


def make_ready(state: QueueGroupState, partition: Partition, ranges: list[tuple[int, int]]) -> list[Effect]:
    """Wake ranges that were taken from the partition's schedule."""
    scheduled = partition.timers.scheduled.waiting.count() + _messages(ranges)
    for subscription in partition.subscriptions.values():
        awaits_all = subscription.scheduled_messages == scheduled
        ready = ranges if awaits_all else _unfinished(subscription, ranges)
        subscription.delayed_messages -= _messages(ready)
        subscription.ready_queue.wake(ready)
    state.watch_schedules(partition)
    return list(partition.available)


def _unfinished(subscription: Subscription, ranges: list[tuple[int, int]]) -> list[tuple[int, int]]:
    """The ranges without what precedes the subscription, or was cancelled or purged meanwhile."""
    first, finished = subscription.start, subscription.finished
    found: list[tuple[int, int]] = []
    for start, stop in ranges:
        if start < first or finished.overlaps(start, stop):
            found += finished.missing(max(start, first), stop)
        else:
            found.append((start, stop))
    return found


def _messages(ranges: list[tuple[int, int]]) -> int:
    return sum([stop - start for start, stop in ranges])


def _end_lifetimes(state: QueueGroupState, meta: Meta, due: Deadline, most: int) -> tuple[int, list[Effect]]:
    return end_lifetimes(state, meta, state.partitions[due.queue, due.partition], most)


def _refill(state: QueueGroupState, meta: Meta, due: Deadline) -> tuple[Effect, ...]:
    partition, subscription = subscription_of(state, due)
    state.touch(partition)
    subscription.refill(meta.log_time)
    state.watch_limits(partition, subscription)
    return subscription.available


def _expire_subscription(state: QueueGroupState, meta: Meta, due: Deadline) -> tuple[Effect, ...]:
    partition, subscription = subscription_of(state, due)
    state.touch(partition)
    if state.has(levels.QUEUE_WIDE_SUBSCRIPTIONS):  # The timer is from a lower feature level.
        subscription.used, subscription.check_at = meta.log_time, 0
        return ()
    if subscription.is_busy or partition.config.paused:
        subscription.used = meta.log_time
    expires = subscription.used + subscription.expires_us
    if expires <= meta.log_time:
        if has_other_subscription(partition, subscription) and remove_subscription(
            state, partition, subscription, meta.log_time
        ):
            return ()
        # It is the last one, or is being emptied, so check again later.
        expires = meta.log_time + subscription.expires_us
    subscription.check_at = expires
    state.watch_subscription(partition, subscription)
    return ()


def _expire_session(state: QueueGroupState, meta: Meta, due: Deadline) -> tuple[Effect, ...]:
    number = due.number
    session = state.sessions[number]
    state.touch(session)
    expires = session.used + SESSION_EXPIRES_US
    # Partitions are moving or have left. A guest is such a proxy itself.
    if state.transits and not session.guest:
        expires += VISIBILITY_US_MAX  # Its proxies in other groups may have deliveries.
    if expires <= meta.log_time:
        if not session.holds_any:
            state.close_session(session)
            return ()
        expires = meta.log_time + SESSION_EXPIRES_US
    session.check_at = expires
    state.watch_session(session)
    return ()


def _expire_producer(state: QueueGroupState, meta: Meta, due: Deadline) -> tuple[Effect, ...]:
    partition = state.partitions[due.queue, due.partition]
    producer = partition.producers[due.number]
    state.touch(partition)
    expires = producer.used + idle_us(producer.epoch)
    if expires <= meta.log_time:
        state.remove_producer(partition, due.number)
        return ()
    partition.producers.touch(producer)
    producer.check_at = expires
    state.watch_producer(partition, due.number, producer)
    return ()


IN_STEPS: Final[dict[int, Callable[[QueueGroupState, Meta, Deadline, int], tuple[int, list[Effect]]]]] = {
    DELIVERY: expire_delivery,
    LIFETIME: _end_lifetimes,  # A time to live has ended.
    SCHEDULED: _wake_scheduled,
    REQUEUEING: _requeue_session,
    UNSORTED: _sort_backlog,
    FOLDING: _fold,  # Reduces the records of finished messages to totals.
    DELAYED: _wake_failed,  # A retry is due.
}
"""Each does about the given amount of work, and returns the work done and the effects."""

ON_DEADLINE: Final[dict[int, Callable[[QueueGroupState, Meta, Deadline], Iterable[Effect]]]] = {
    SESSION: _expire_session,
    PRODUCER: _expire_producer,
    SUBSCRIPTION: _expire_subscription,
    REFILL: _refill,  # The token bucket of a delivery rate.
}


def leader_changed(state: QueueGroupState, meta: Meta, gap: Micros) -> None:
    """Postpone the visibility deadlines that would end too soon after a `gap` without a leader (rule 3)."""
    most = min(DEADLINE_FLOOR_US, gap)
    if most <= 0:
        return
    for partition in state.activity.active.values():
        for subscription in partition.subscriptions.values():
            end = subscription.in_flight.first_expiry()
            if end is not None and end.deadline < meta.log_time + most:
                state.touch(partition)
                subscription.in_flight.postpone(meta.log_time, most)
                state.watch_deliveries(partition, subscription)
