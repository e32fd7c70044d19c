"""Keeps track of which deaths in the subscription "default" its consumers have reported, as by an `on_failure`.

A queue's own dead letters are tracked in `DeadLetters.reported`. Those that it has forwarded are tracked in the
dead-letter queue's partition, by source. Both sets also cover the offsets between the deaths, so they stay
small, and the unreported deaths are found without a scan of the others.
"""

from itertools import islice
from typing import Final

from raftq.broker.queue.commands.dead_letter_commands import AnnounceDeath, ReportDeaths
from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION
from raftq.broker.queue.effects import Result
from raftq.broker.queue.replies import no_partition
from raftq.broker.queue.state.dead_letters import DeadLetters
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.log.machine import Applied, Meta

_GAPS_MAX: Final = 1_024
"""Bounds the work of one command. The next report closes the remaining gaps."""
_SOURCES_MAX: Final = 4_096
"""Beyond this, a dead-letter queue forgets the source that is furthest behind, which was probably deleted."""


def announce_death(state: QueueGroupState, _: Meta, command: AnnounceDeath) -> Result[None]:
    partition = state.partitions.get((command.queue, command.partition))
    if partition is None:
        return Applied(no_partition(command.queue, command.partition))
    subscription = partition.subscriptions.get(DEFAULT_SUBSCRIPTION)
    if subscription is not None and command.offset < partition.next_offset:
        state.touch(partition)
        if subscription.dead.any_in(command.offset, command.offset + 1):  # Its delivery has timed out meanwhile.
            subscription.dead.report(command.offset, command.offset + 1)
        elif subscription.first_unfinished(command.offset) == command.offset:
            subscription.dead.announce(command.offset)
    return Applied(None)


def report_deaths(state: QueueGroupState, _: Meta, command: ReportDeaths) -> Result[None]:
    partition = state.partitions.get((command.queue, command.partition))
    if partition is None:
        return Applied(no_partition(command.queue, command.partition))
    state.touch(partition)
    if command.source:
        _report_forwarded(partition, command)
    elif (subscription := partition.subscriptions.get(DEFAULT_SUBSCRIPTION)) is not None:
        _report_own(subscription.dead, command)
    return Applied(None)


def _report_own(dead: DeadLetters, command: ReportDeaths) -> None:
    for offset, died_at, is_reported in command.deaths:
        # The message may have been redriven since it was listed, and have died again.
        is_same = any(span.died_at == died_at for span in dead.overlapping(offset, offset + 1))
        if is_reported and is_same:
            dead.report(offset, offset + 1)
    gaps = dead.reported.missing(command.start, command.stop)
    for gap in list(islice(gaps, _GAPS_MAX)):
        # Only up to the gap's first dead letter, which may be one of millions that have died since.
        first = next(dead.ranges(*gap), None)
        end = gap[1] if first is None else first[0]
        if gap[0] < end:
            dead.report(gap[0], end)


def _report_forwarded(partition: Partition, command: ReportDeaths) -> None:
    by_source = partition.reported_forwards
    if command.source not in by_source:
        by_source = partition.reported_forwards = {**by_source, command.source: RangeSet()}
    if len(by_source) > _SOURCES_MAX:
        others = (source for source in by_source if source != command.source)
        del by_source[min(others, key=lambda source: (by_source[source].end, source))]
    left = sorted(each.offset for each in command.deaths if not each.is_reported)
    start = command.start
    for stop in (*left, command.stop):
        if start < (end := min(stop, partition.next_offset)):
            by_source[command.source].include(start, end)
        start = stop + 1
