"""Lets a filtered subscription get stored messages, whose headers the state machine does not have.

A sweep passes over them, as it does for any large backlog of a new subscription, and in any seek. Ahead of
that sweep, the leader reads the stored batches, and reports the matches with MATCH_STORED.

    sweep's cursor            `Matching.cursor`               `Matching.stop`
    ------|---------------------------|-------------------------------|------------------------
          | matched, not yet enqueued |  waiting for the leader       | matched when published

Rules:
1. The sweep never passes `Matching.cursor`, and takes no step while it waits there.
2. MATCH_STORED only records facts about messages. The sweep decides which of them can still be received, so a
   message that is cancelled, removed or expired after the leader has read it is not delivered.
3. A command counts only for the present cursor and filter. So nothing is skipped or recorded twice.
"""

from itertools import islice

from raftq.base.endings import FILTERED, FOREIGN, SETTLED_BEFORE
from raftq.base.filters.revisions import FilterPeriod
from raftq.broker.queue.commands.core import MatchCount
from raftq.broker.queue.commands.subscription_commands import MatchStored
from raftq.broker.queue.effects import Result
from raftq.broker.queue.replies import no_partition
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.join_capacity import capacity_to_accept
from raftq.broker.queue.state.operation_progress import Matching
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.log.machine import Applied, Meta


def _most_wanted(partition: Partition, start: int, counted: MatchCount) -> tuple[int, int]:
    """Return bounds on the messages and bytes from `start` on that match the filter."""
    end = partition.next_offset
    uncounted_from = partition.bounds.skip_unneeded(max(start, counted.counted_to))
    if uncounted_from >= end:
        return counted.messages, counted.message_bytes
    messages = counted.messages + partition.messages_from(uncounted_from)
    return messages, counted.message_bytes + partition.sizes.between(uncounted_from, end)


def capacity(partition: Partition, start: int, counted: MatchCount) -> tuple[int, int]:
    """Return bounds on the messages and bytes that would count against the limits again for a start at `start`."""
    messages, message_bytes = _most_wanted(partition, start, counted)
    if partition.has_room(messages, message_bytes):
        return messages, message_bytes
    unfiltered, unfiltered_bytes = capacity_to_accept(partition, start)
    return min(messages, unfiltered), min(message_bytes, unfiltered_bytes)


def begin(partition: Partition, subscription: Subscription, start: int, counted: MatchCount) -> None:
    """Have the stored messages from `start` on matched against the present filter. The caller starts the sweep."""
    subscription.matching = None
    if not subscription.filter or start >= partition.next_offset:
        return
    room = _most_wanted(partition, start, counted)
    subscription.matching = Matching(subscription.filter, start, partition.next_offset, *room)
    # Cancels and statuses would otherwise match these messages against a former filter.
    subscription.filter_since = min(subscription.filter_since, start)
    subscription.filter_periods = tuple(
        FilterPeriod(each.start, min(each.stop, start), each.text)
        for each in subscription.filter_periods
        if each.start < start
    )


def match_stored(state: QueueGroupState, meta: Meta, command: MatchStored) -> Result[None]:
    partition = state.partitions.get((command.queue, command.partition))
    if partition is None:
        return Applied(no_partition(command.queue, command.partition))
    subscription = partition.subscriptions.get(command.subscription)
    if subscription is None or (matching := subscription.matching) is None:
        return Applied(None)
    if (command.filter, command.start) != (matching.filter, matching.cursor) or command.stop > matching.stop:
        return Applied(None)  # Rule 3.
    state.touch(partition)
    for known, found in (matching.wanted, command.wanted), (matching.foreign, command.foreign):
        if found:
            known.add_all([start for start, _ in found], [stop for _, stop in found])
    matching.cursor = command.stop
    if not subscription.sweep_at:
        subscription.sweep_at = meta.log_time + 1
        state.watch_sweeps(partition)
    return Applied(None)


def awaits_leader(subscription: Subscription, cursor: int) -> bool:
    """Whether a sweep at `cursor` has to wait for the next MATCH_STORED (rule 1)."""
    matching = subscription.matching
    return matching is not None and matching.needs_leader and cursor >= matching.cursor


def step_end(subscription: Subscription, start: int, stop: int, most: int) -> int:
    """Return an end, at most `stop`, for a step that passes over about `most` ranges of matches (rule 1)."""
    matching = subscription.matching
    if matching is None:
        return stop
    stop = min(stop, matching.cursor)
    for ranges in matching.wanted, matching.foreign:
        stop, _ = next(islice(ranges.covered(start, stop), most, None), (stop, stop))
    return stop


def sift(partition: Partition, subscription: Subscription, receivable: list[tuple[int, int]]) -> list[tuple[int, int]]:
    """Return the wanted parts of a step's `receivable` ranges, and refile the others."""
    matching = subscription.matching
    if matching is None:
        return receivable
    wanted = [part for each in receivable for part in matching.wanted.covered(*each)]
    unwanted = [part for each in receivable for part in matching.wanted.missing(*each)]
    filtered = unwanted
    if matching.foreign:
        filtered = [part for each in unwanted for part in matching.foreign.missing(*each)]
        foreign = [part for each in unwanted for part in matching.foreign.covered(*each)]
        _refile(partition, subscription, foreign, FOREIGN)
    _refile(partition, subscription, filtered, FILTERED)
    return wanted


def end_step(partition: Partition, subscription: Subscription, stop: int) -> None:
    """Drop the matches below `stop`, which the sweep has dealt with, and free their room."""
    matching = subscription.matching
    if matching is None:
        return
    if partition.config.is_bounded:
        taken = matching.wanted.covered(partition.bounds.earliest, stop)
        messages, message_bytes = partition.backlog.measure(
            part for each in taken for part in partition.bounds.receivable(*each)
        )
        matching.room_messages = max(matching.room_messages - messages, 0)
        matching.room_bytes = max(matching.room_bytes - message_bytes, 0)
    matching.wanted.forget_below(stop)
    matching.foreign.forget_below(stop)
    if stop >= matching.stop:
        subscription.matching = None


def _refile(partition: Partition, subscription: Subscription, ranges: list[tuple[int, int]], reason: str) -> None:
    for start, stop in ranges:
        subscription.forget_discarded(start, stop, SETTLED_BEFORE)
        subscription.note_discarded(start, stop, reason)
        partition.record("discarded", subscription, start, stop, reason)
