"""Expires many messages at once in a partition with many subscriptions, with `levels.JOINT_EXPIRY`.

Each expiry visits every subscription, and a visit costs far more than another message in it. So the leader lets
expiries gather (`state/expiry_slack.py`), and a step takes as many as it can to each subscription together.
"""

from itertools import islice
from typing import Final

from raftq.base.endings import TTL_EXPIRED
from raftq.broker.queue.config import DISCARD
from raftq.broker.queue.consuming.bulk_expiry import expire_ranges
from raftq.broker.queue.consuming.requeueing import expire
from raftq.broker.queue.effects import DeadLettered, Effect
from raftq.broker.queue.ordering.ready_queue import FifoQueue
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.packed_rows import Row
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.broker.queue.structures.schedule import OffsetSchedule
from raftq.broker.queue.structures.span_rows import is_fresh, read_span
from raftq.broker.queue.structures.spans import MessageSpan

_Ranges = list[tuple[int, int]]

_ENTRIES_VISITED: Final = 128
_BULK_SPANS_PER_WORK: Final = 16
"""So many spans of a plain ready queue take one unit of `tick.STEP_WORK`, in bulk."""


def pop_due(partition: Partition, now: int, most: int) -> RangeSet:
    """Take the earliest expired messages from the schedules, for about `most` units of work."""
    subscriptions = partition.subscriptions.values()
    spans_per_work = _BULK_SPANS_PER_WORK if all(map(_is_plain, subscriptions)) else 1
    spans = max(most * spans_per_work // len(subscriptions), 1)
    cutoffs = dict(partition.timers.expiry_cutoffs(now))
    ended = RangeSet()
    while spans > 0 and (first := partition.timers.next_expiry()) and first[0] <= now:
        _, earliest, schedule = first
        for start, due_stop in _due_from(schedule, earliest, cutoffs[schedule]):
            stop = min(due_stop, start + spans)
            if stop < due_stop and not ended:  # A long run may still be few spans.
                scheduled = partition.timers.scheduled.waiting
                stop = max(stop, min(each.reach(start, due_stop, scheduled, spans) for each in subscriptions))
            schedule.pop_within(start, stop, cutoffs[schedule])
            ended.include(start, stop)  # Both schedules may have a message.
            spans -= stop - start
            if spans <= 0:
                break
    return ended


def _due_from(schedule: OffsetSchedule, start: int, cutoff: int) -> RangeSet:
    """The due messages among the next entries by offset. Neighbours are cheaper to expire together."""
    entries = islice(schedule.overlapping(start, (1 << 64) - 1), _ENTRIES_VISITED)
    return union((low, high) for time, low, high in entries if time <= cutoff)


def _is_plain(subscription: Subscription) -> bool:
    """Whether all its waiting messages are in a ready queue that can give up many ranges at once."""
    return type(subscription.ready_queue) is FifoQueue and not subscription.delayed_messages


def expire_jointly(state: QueueGroupState, partition: Partition, ended: RangeSet, now: int) -> list[Effect]:
    """Discard or dead-letter these messages wherever they wait."""
    ranges = list(ended)
    effects: list[Effect] = []
    untried: dict[Subscription, _Ranges] = {}
    for subscription in partition.subscriptions.values():
        if not _is_plain(subscription):
            _, more = expire_ranges(state, partition, subscription, ended, now)
            effects += more
            continue
        found, tried = _withdraw(subscription, ranges)
        for span in tried:
            effects += expire(partition, subscription, span, now)
        if found:
            untried[subscription] = found
    for subscription, found in untried.items():
        effects += _record(partition, subscription, found, now)
    partition.backlog.finish_jointly(untried)
    return effects


def _withdraw(subscription: Subscription, ranges: _Ranges) -> tuple[_Ranges, list[MessageSpan]]:
    """Remove the ready messages in these ranges. Returns those that were never delivered, and the others."""
    ready_queue = subscription.ready_queue
    assert isinstance(ready_queue, FifoQueue), "the subscription is plain"
    if not ready_queue.messages:
        return [], []
    rows: list[Row] = []
    found = ready_queue.withdraw_ranges(ranges, rows)
    spans = [MessageSpan(*read_span(row)) for row in rows if not is_fresh(row)]
    if not spans:
        return found, []
    untried: _Ranges = []
    tried: list[MessageSpan] = []
    for start, stop in found:
        if span := next((each for each in spans if each.start <= start < each.stop), None):
            tried.append(span._replace(start=start, stop=stop))
        else:
            untried.append((start, stop))
    return untried, tried


def _record(partition: Partition, subscription: Subscription, ranges: _Ranges, now: int) -> list[Effect]:
    """Do what `expire` does for messages that were never delivered, except finish them."""
    is_discarded = partition.config.on_expiry == DISCARD
    for start, stop in ranges if partition.journal is not None else ():
        partition.record("discarded" if is_discarded else "dead", subscription, start, stop, TTL_EXPIRED)
    if is_discarded:
        subscription.note_all_discarded([start for start, _ in ranges], [stop for _, stop in ranges], TTL_EXPIRED)
        return []
    subscription.dead.add_untried(tuple(ranges), TTL_EXPIRED, now)
    return [DeadLettered(partition.queue, partition.number, subscription.name, TTL_EXPIRED)]
