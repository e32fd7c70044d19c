"""Finds the parts of a log archive, before an analyzed time span, in which something happened to some messages.

An analysis replays only those, to learn when older messages began to wait. An archive stores each Raft group's
log as intervals: a snapshot and the entries after it. An `IntervalPart` is the readable range of one.

Each interval has an index of the offsets that it stores, which finds the sends. Between those, a bisection
compares the messages' state in the snapshots with which the intervals begin:

    interval   1      2      3      4      5      6      7      | the span
    state      unsent ready  ready  ready  ready  dead   dead   | dead
    read       send                        change

If two snapshots agree, the intervals between them are skipped. A delivery always shows, because it raises a
count that never falls. What does not show is an operator's action that leaves a waiting message in
the same state, as when its subscription is deleted and made again.
"""

from collections.abc import Iterator, Sequence
from functools import cache
from itertools import pairwise
from typing import NamedTuple

from raftq.base.ids import PartitionNumber, QueueId
from raftq.broker.queue.administration.queries import DEAD, DELAYED, IN_FLIGHT, READY, standings
from raftq.broker.queue.state.partition import Partition
from raftq.errors import Corrupted
from raftq.past.moves import state_of
from raftq.spark.analysis.offset_ranges import Messages, overlaps
from raftq.spark.archived_logs.parts import IntervalPart, with_indexed_offsets


class LookBackSearch(NamedTuple):
    """A Spark task's work: consecutive parts of a group's log that have none of the messages' sends."""

    parts: Sequence[IntervalPart]
    following: IntervalPart
    begins_unknown: bool
    """Whether the archive lacks the entries just before the first part."""

    def changes(self, messages: Messages) -> list[IntervalPart]:
        """The parts that may tell something about the messages."""
        boundaries = [*self.parts, self.following]

        @cache
        def state_at(place: int) -> object:
            return _state_at_start(boundaries[place], messages)

        def changed(first: int, end: int) -> Iterator[int]:
            if state_at(first) == state_at(end):
                return
            if end - first == 1:
                yield first
                return
            middle = (first + end) // 2
            yield from changed(first, middle)
            yield from changed(middle, end)

        places = set(changed(0, len(self.parts)))
        # After a gap, only the snapshot tells that a message was waiting by then, or had finished.
        if self.begins_unknown and state_at(0):
            places.add(0)
        return [self.parts[place] for place in sorted(places)]


def continues(previous: IntervalPart, part: IntervalPart) -> bool:
    return previous.last == part.start.index


def divide(
    earlier: Sequence[IntervalPart], first_in_span: IntervalPart, messages: Messages
) -> tuple[list[IntervalPart], list[LookBackSearch]]:
    """Split a group's parts before a span into those that may store the messages, and searches of the others."""
    storing = {
        place
        for place, (_, stored) in enumerate(with_indexed_offsets(earlier))
        if stored is None
        or any(
            overlaps(messages[each.queue, each.partition], each.start, each.stop)
            for each in stored
            if (each.queue, each.partition) in messages
        )
    }
    parts = [*earlier, first_in_span]
    after_gaps = {0} | {place for place in range(1, len(earlier)) if not continues(parts[place - 1], parts[place])}
    cuts = {len(earlier), *after_gaps, *storing, *(place + 1 for place in storing)}
    searches = [
        LookBackSearch(parts[first:end], following=parts[end], begins_unknown=first in after_gaps)
        for first, end in pairwise(sorted(cuts))
        if first not in storing
    ]
    return [parts[place] for place in sorted(storing)], searches


def _state_at_start(part: IntervalPart, messages: Messages) -> object:
    """A value that differs if the messages' state does. It is false if the group has had none of them."""
    try:
        machine = part.begin_replay().machine
    except Corrupted:
        # This equals no other state, so the part before it is read, and shows the state at its end.
        return object()
    state: list[object] = []
    for (queue, number), ranges in messages.items():
        key = QueueId(queue), PartitionNumber(number)
        # A transit is the partition's unfinished move to or from another group.
        if (transit := machine.transit(*key)) is not None:
            state.append((key, transit.move, transit.phase))
        partition = state_of(machine, *key)
        if partition is None:
            continue
        for start, stop in ranges[ranges[:, 0] < partition.next_offset].tolist():
            sent_until = min(stop, partition.next_offset)
            state.append((key, sent_until, partition.last_move))
            state += _unfinished(partition, start, stop)
    return state


def _unfinished(partition: Partition, start: int, stop: int) -> Iterator[object]:
    for name, found in sorted(standings(partition, start, stop).items()):
        for each in found:
            if each.state not in {READY, DELAYED, IN_FLIGHT, DEAD}:
                continue
            # A message that has expired and been redriven differs only in having lost its time to live.
            lifetimes = partition.timers.lifetimes.overlapping(each.start, each.stop)
            expiry_times = {time for time, _, _ in lifetimes}
            yield name, partition.subscriptions[name].start, each, expiry_times
