"""Everything that happened to a group's messages, from one replay of its log."""

from array import array
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Final, NamedTuple

from raftq.batch import PUBLISH, read_stamp
from raftq.ids import Offset
from raftq.past.moves import EVERYTHING, Guests, Transitions
from raftq.past.replay import AppliedCommand, Replay
from raftq.queue.administration.queries import DELAYED, IN_FLIGHT, READY, Standing, standings
from raftq.queue.commands import layout
from raftq.queue.commands.commit import Commit
from raftq.queue.commands.move import FENCE
from raftq.queue.commands.reader import decode
from raftq.queue.journal import Change
from raftq.queue.machine import QueueMachine
from raftq.queue.replies import Published
from raftq.queue.state.partition import Partition as PartitionState
from raftq.storage.batch_index import stamped

KINDS: Final = frozenset(
    (
        "published",
        "delivered",
        "acked",
        "nacked",
        "expired",
        "requeued",
        "dead",
        "redriven",
        "discarded",
    )
)
"""The events of messages. Audits also see `unsubscribed` and those below."""

ARRIVED: Final = "arrived"
"""A move has put the partition into service. Its state follows, as `HELD` and `FINISHED` ranges."""
HELD: Final = "held"
FINISHED: Final = "finished"
IMPORTED: Final = "imported"
"""A batch was copied into this log. `published_at` is the time of its original."""

DECLARED: Final = {"commit_publish": "published", "commit_ack": "acked"}
"""What a transaction's COMMIT declares, and the event that must follow from it."""

_RENAMED: Final = {"rejected": "nacked", "released": "requeued", "interrupted": "requeued"}


class LogEvent(NamedTuple):
    """One event for `count` consecutive messages. Times are microseconds since 1970."""

    event: str
    queue: int
    partition: int
    offset: int
    count: int  # type: ignore[assignment]  # Shadows tuple.count.
    index: int  # type: ignore[assignment]  # Shadows tuple.index.
    log_time: int
    subscription: str | None = None
    reason: str | None = None
    delivery: int | None = None
    session: int | None = None
    delivery_count: int | None = None
    published_at: int | None = None
    """None if the replay began after the publish."""
    transaction: int | None = None
    """The position of its COMMIT within the entry."""

    @property
    def stop(self) -> int:
        return self.offset + self.count


def events_of_steps(
    replay: Replay[QueueMachine], steps: Iterable[AppliedCommand]
) -> Iterator[LogEvent]:
    """The events in log order, beginning with the deliveries that are open at the start.

    Each step must be applied to `replay` when it is taken.

    Raises: Corrupted; AssertionError for a command that no leader could have admitted.
    """
    machine, guests = replay.machine, Guests()
    for event in chain(open_deliveries(replay), changes(machine, steps)):
        shown = event.session and guests.shown(machine, event.session)
        yield event if shown == event.session else event._replace(session=shown)


def open_deliveries(replay: Replay[QueueMachine]) -> Iterator[LogEvent]:
    machine = replay.machine
    for queue, partition, _ in machine.partitions():
        start = LogEvent("delivered", queue, partition, 0, 0, replay.index, 0)
        yield from _in_flight(start, machine.standings(queue, partition, Offset(0), EVERYTHING))


def changes(machine: QueueMachine, steps: Iterable[AppliedCommand]) -> Iterator[LogEvent]:
    """The events of the steps. A guest session has the number that it has in this group."""
    journal, transitions = machine.keep_journal(), Transitions(machine)
    times, members = _PublishTimes(), range(0)
    for step in steps:
        index, _, log_time, position = step.meta
        kind = step.header[0] if step.header else 0
        found = _published(step) + journal
        journal.clear()
        if not position:
            members = range(0)
        if kind == layout.COMMIT:
            commit = decode(step.header)
            assert isinstance(commit, Commit)
            members = range(position, position + 1 + len(commit.stamps))
            found = _declared(commit) + found
        elif kind == PUBLISH and not found:
            yield from times.imported(step)
        elif (moved := transitions.after(step)) and moved.command.action != FENCE:
            yield from _arrived(moved.partition, step)
        for change in found:
            timed_out = kind == layout.TICK and change.kind == "interrupted"
            event = LogEvent(
                "expired" if timed_out else _RENAMED.get(change.kind, change.kind),
                change.queue,
                change.partition,
                change.start,
                change.stop - change.start,
                index,
                log_time,
                change.subscription or None,
                change.reason or None,
                change.delivery or None,
                change.session or None,
                change.delivery_count or None,
                transaction=members.start if position in members else None,
            )
            yield from times.attach(event) if event.event in KINDS else (event,)


def _arrived(partition: PartitionState, step: AppliedCommand) -> Iterator[LogEvent]:
    """The state with which a move puts a partition into service."""
    where = partition.queue, partition.number
    event = LogEvent(ARRIVED, *where, 0, partition.next_offset, step.meta.index, step.meta.log_time)
    yield event
    found = standings(partition)
    yield from _in_flight(event._replace(event=HELD), found)
    for name, ranges in found.items():
        for start, stop, state, *_ in ranges:
            if state not in {READY, DELAYED, IN_FLIGHT}:
                yield event._replace(
                    event=FINISHED, offset=start, count=stop - start, subscription=name
                )


def _published(step: AppliedCommand) -> list[Change]:
    stamp = stamped(step.header) if isinstance(step.applied.reply, Published) else None
    return (
        [] if stamp is None else [Change("published", stamp[0], stamp[1], "", stamp[2], stamp[3])]
    )


def _declared(commit: Commit) -> list[Change]:
    acks = [
        Change("commit_ack", queue, partition, name, start, stop)
        for queue, partition, name, _, start, stop in commit.items
    ]
    return acks + [
        Change("commit_publish", queue, partition, "", start, start + count)
        for queue, partition, start, count, *_ in commit.stamps
    ]


def _in_flight(event: LogEvent, found: dict[str, list[Standing]]) -> Iterator[LogEvent]:
    for name, ranges in found.items():
        for each in ranges:
            if each.state == IN_FLIGHT:
                yield event._replace(
                    offset=each.start,
                    count=each.stop - each.start,
                    log_time=each.since,
                    subscription=name,
                    delivery=each.delivery,
                    session=each.session,
                    delivery_count=each.delivery_count,
                )


class _PublishTimes:
    """For each partition, the first offset that was published at each log time."""

    def __init__(self) -> None:
        self._partitions: dict[tuple[int, int], tuple[array[int], array[int]]] = {}

    def imported(self, step: AppliedCommand) -> Iterator[LogEvent]:
        stamp, meta = read_stamp(step.header), step.meta
        if stamp.is_imported:
            self._note((stamp.queue, stamp.partition), stamp.base_offset, stamp.appended_at)
            yield LogEvent(
                IMPORTED, *stamp[:4], meta.index, meta.log_time, published_at=stamp.appended_at
            )

    def _note(self, key: tuple[int, int], offset: int, log_time: int) -> None:
        offsets, times = self._of(key)
        # A partition that returns stores its offsets again.
        while len(offsets) > 1 and offsets[-1] >= offset:
            offsets.pop()
            times.pop()
        if log_time != times[-1]:
            offsets.append(offset)
            times.append(log_time)

    def _of(self, key: tuple[int, int]) -> "tuple[array[int], array[int]]":
        if key not in self._partitions:
            self._partitions[key] = array("q", [0]), array("q", [0])
        return self._partitions[key]

    def attach(self, event: LogEvent) -> Iterator[LogEvent]:
        """The event with `published_at`, split where its messages differ in it."""
        key = event.queue, event.partition
        if event.event == "published":
            self._note(key, event.offset, event.log_time)
        offsets, times = self._of(key)
        start, end = event.offset, event.stop
        at = bisect_right(offsets, start)
        while start < end:
            stop = min(offsets[at], end) if at < len(offsets) else end
            yield event._replace(
                offset=start, count=stop - start, published_at=times[at - 1] or None
            )
            start, at = stop, at + 1
