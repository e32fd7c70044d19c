"""What a publish asks for beyond being there: later, not too late, more urgently, in order, only once.

One linear pass over each column that says something, for a whole batch at a time; then each
subscription gets to know the messages, as ranges.
"""

from collections.abc import Iterable
from itertools import chain, repeat
from typing import NamedTuple

from raftq.batch import (
    ALWAYS_REPEATED,
    DEDUP,
    DUE,
    EXPIRE,
    PRIORITIES,
    Buffer,
    Header,
    column,
    moment,
)
from raftq.errors import InvalidArgument
from raftq.limits import DELAY_MICROS_MAX
from raftq.machine import NO_LEAD, Lead
from raftq.queue.config import BY_TIME, QueueConfig
from raftq.queue.dead_letters import LATE
from raftq.queue.origins import REPEATED
from raftq.queue.partition import Partition
from raftq.queue.settle import bury
from raftq.queue.spans import Span
from raftq.queue.state import State

_WISHES = DUE | EXPIRE | PRIORITIES | DEDUP


def are_in(header: Header) -> bool:
    """Whether messages of the batch ask for something that a plain queue must look at."""
    return bool(header.flags & _WISHES or header.delay or header.ttl or header.priority)


def contradicts(header: Header, config: QueueConfig) -> InvalidArgument | None:
    """Why the queue, as it was made, cannot do what the batch asks for."""
    if header.priority and config.priorities == 1:
        return InvalidArgument(
            "this queue has no priorities; make it with priorities=2 or more, or send without"
        )
    if header.flags & DEDUP and not config.dedup_window_us:
        return InvalidArgument(
            "this queue does not look at dedup ids; give it a dedup_window, or send without"
        )
    if config.ordering == BY_TIME and (header.delay or header.flags & DUE):
        return InvalidArgument(
            "a queue with ordering='timestamp' hands out by time: delay and deliver_at contradict that"
        )
    return None


def introduce(
    state: State, partition: Partition, header: Header, body: Buffer, base: int, now: int
) -> tuple[tuple[tuple[int, int], ...], dict[object, None]]:
    """Tells the subscriptions of new messages. Gives (position, first offset) of repeated ones, and the
    effects.
    """
    end, clock = base + header.count, _Clock(now, state.shared.lead, header.base_time)
    late = _note_traits(partition, header, body, base, clock)
    partition.lifetimes.forget(partition.is_gone)
    partition.scheduled.forget(partition.is_gone, partition.awaits_all_scheduled)
    expiries = _expiries(partition.config, header, body, base, clock)
    partition.lifetimes.add(expiries)
    dues = _dues(partition, header, body, base, clock)
    partition.scheduled.add([run for run in dues if run[0] > now])
    state.apply_cost += (len(expiries) + len(dues)) // 2
    state.watch_schedules(partition)
    repeated: tuple[tuple[int, int], ...] = ()
    ids = column(body, header, "dedup_hash")
    if ids is not None:
        window = partition.config.dedup_window_us
        state.apply_cost += header.count // 2
        repeated = partition.known_ids.publish(ids, base, now=now, window=window)
        if state.level >= 2 and ALWAYS_REPEATED in (hashes := bytes(ids)):
            size = len(ALWAYS_REPEATED)
            marked = (
                n for n in range(header.count) if hashes.startswith(ALWAYS_REPEATED, n * size)
            )
            repeated = tuple(sorted(({n: base + n for n in marked} | dict(repeated)).items()))
        for position, _ in repeated:
            partition.annul(base + position, base + position + 1)
    effects: dict[object, None] = {}
    for subscription in partition.subscriptions.values():
        for position, _ in repeated:
            partition.discard(subscription, base + position, base + position + 1, REPEATED)
        for part in late:
            for start, stop in list(subscription.finished.missing(*part)):
                span = Span(start, stop, 0, 0, ())
                effects[bury(partition, subscription, span, LATE, "", now)] = None
        for start, stop in list(subscription.finished.missing(base, end)):
            partition.introduce(subscription, start, stop)
    return repeated, effects


class _Clock(NamedTuple):
    """Converts the times in a batch to log time."""

    now: int
    lead: Lead
    producer_time: int

    def moments(self, values: Iterable[int]) -> list[int]:
        """Of a column in which small values are durations, and the others wall-clock times."""
        now, lead, producer_time = self
        if lead != NO_LEAD:
            # If it is the nodes' clocks that are behind, the producer's is nearer to log time.
            shift_max = max(now - producer_time, 0)
            values = [
                min(lead.log_time_of(each), each + shift_max) if each > DELAY_MICROS_MAX else each
                for each in values
            ]
        return [moment(value, now) for value in values]


_Run = tuple[int, int, int]
"""(time, start, stop)"""


def _runs(values: Iterable[int], start: int) -> list[_Run]:
    """Offsets from `start` on in pieces of equal value, those of value 0 left out."""
    runs = []
    current = 0
    for offset, value in enumerate(chain(values, (0,)), start):
        if value != current:
            if current:
                runs.append((current, start, offset))
            current, start = value, offset
    return runs


def _dues(
    partition: Partition, header: Header, body: Buffer, base: int, clock: _Clock
) -> list[_Run]:
    """When messages are ready."""
    config, end = partition.config, base + header.count
    if partition.traits.times is not None:
        window = config.reorder_window_us
        return [(t + window, low, high) for low, high, t in partition.traits.times.runs(base, end)]
    delay = header.delay or config.delay_us
    usual = clock.now + delay if delay else 0
    dues = column(body, header, "due")
    if dues is None:
        return [(usual, base, end)] if usual else []
    return _runs([due or usual for due in clock.moments(dues)], base)


def _expiries(
    config: QueueConfig, header: Header, body: Buffer, base: int, clock: _Clock
) -> list[_Run]:
    """When messages are not worth anything any more: the first of what is said of them."""
    lifetimes = [ttl for ttl in (header.ttl, config.message_ttl_us) if ttl]
    usual = clock.now + min(lifetimes) if lifetimes else 0
    ends = column(body, header, "expire")
    if ends is None:
        return [(usual, base, base + header.count)] if usual else []
    moments = clock.moments(ends)
    return _runs([min(end, usual) if end and usual else end or usual for end in moments], base)


def _note_traits(
    partition: Partition, header: Header, body: Buffer, base: int, clock: _Clock
) -> list[tuple[int, int]]:
    """Keeps what the order goes by. Gives the ranges that come too late for it."""
    traits, count = partition.traits, header.count
    if traits.keys is not None:
        traits.keys.append(column(body, header, "key_hash") or repeat(0, count))
    if traits.levels is not None:
        top = partition.config.priorities - 1
        priorities = column(body, header, "priority") or repeat(header.priority, count)
        capped = bytes(range(top)).ljust(256, bytes([top]))
        traits.levels.append(bytes(priorities).translate(capped))
    if traits.times is None:
        return []
    now, window = clock.now, partition.config.reorder_window_us
    # Who is ahead of everybody must not make the others late, nor wait for long.
    times: Iterable[int] = column(body, header, "time") or repeat(header.base_time, count)
    if clock.lead != NO_LEAD:
        times = map(clock.lead.log_time_of, times)
    traits.times.append([min(time, now + window) for time in times])
    return [
        (start, stop)
        for start, stop, time in traits.times.runs(base, base + count)
        if time < now - window
    ]
