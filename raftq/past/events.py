"""Lists everything that happened to a Raft group's messages (sends, deliveries, acks), from one replay of its log.

Audits and Spark's `events` table use this. Comparing states after each command, as `tracker` does for one
message, would be too slow for all of them. So the replayed state machine keeps a journal of the ranges
of messages that each command changed, and this module turns those into events.

The events must make sense to a reader that sees only this replay:

- They begin with the deliveries that are open at its start. Otherwise their acks would look like acks of
  messages that were never delivered.
- A transaction's COMMIT is listed with what it declares, apart from what then happened, so that an audit
  can check that all of it took effect.
"""

from array import array
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Final, NamedTuple

from raftq.base.batch import PUBLISH, read_stamp
from raftq.broker.queue.administration.queries import DELAYED, IN_FLIGHT, READY, Standing, standings
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.commit import Commit
from raftq.broker.queue.commands.reader import decode
from raftq.broker.queue.journal import DEPARTED, GIVEN_BACK, REMOVED, WAITING, MessageChange
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.replies import Published
from raftq.broker.queue.state.partition import Partition
from raftq.log.log_replay import AppliedCommand, Replay
from raftq.log.storage.batch_index import stamped
from raftq.past.moves import Guests, message_standings, state_of

KINDS: Final = frozenset(
    ("published", "delivered", "acked", "nacked", "expired", "requeued", "dead", "redriven", "discarded")
)
"""The kinds of event that users see. Audits also see `unsubscribed`, and the kinds defined below."""

ARRIVED: Final = "arrived"
"""A move has put the partition into service. Its state follows, as `HELD` and `FINISHED` ranges."""
HELD: Final = "held"
"""The messages were in flight when the partition arrived."""
FINISHED: Final = "finished"
"""The messages were settled, dead or discarded when the partition arrived."""
IMPORTED: Final = "imported"
"""A batch was copied into this log. `published_at` is the time of its original."""

DECLARED: Final = {"commit_publish": "published", "commit_ack": "acked"}
"""What a transaction's COMMIT declares, and the event that must follow from it."""

RENAMED: Final = {"rejected": "nacked", GIVEN_BACK: "nacked", "released": "requeued", "interrupted": "requeued"}
"""The kinds of change in the journal that have another name as events."""
_FOR_WAITS: Final = frozenset((WAITING, REMOVED, DEPARTED))
"""The kinds of change in the journal that only an analysis needs (see `raftq.past.waits`)."""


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
    """If a transaction caused the event, the position of its COMMIT within the entry."""
    due_at: int | None = None
    """When the messages are ready, if the event makes them wait. See `raftq.past.waits`."""
    move: int = 0
    """The number of the partition's last move. With `index`, it orders events across the groups that had it."""

    @property
    def stop(self) -> int:
        return self.offset + self.count


def events_of_steps(replay: Replay[QueueMachine], steps: Iterable[AppliedCommand]) -> Iterator[LogEvent]:
    """The events in log order, beginning with the deliveries that are open at the start.

    `steps` must be lazy, and apply each command to `replay` only when it is taken, because this reads the
    state machine between them. A moved delivery is shown with its consumer's session, not its stand-in (guest).

    Raises: Corrupted; AssertionError for a command that no leader could have admitted.
    """
    machine = replay.machine
    guests = Guests()
    for event in chain(open_deliveries(replay), changes(machine, steps)):
        if not event.session:
            yield event
            continue
        session = guests.shown(machine, event.session)
        yield event if session == event.session else event._replace(session=session)


def open_deliveries(replay: Replay[QueueMachine]) -> Iterator[LogEvent]:
    """A `delivered` event for each range that is in flight, with the replay's current index."""
    for partition in partitions_in_service(replay.machine):
        template = partition_event("delivered", partition, index=replay.index, log_time=0)
        # A `Standing` is a range of messages that share a state in one subscription.
        yield from _in_flight(template, standings(partition))


def partitions_in_service(machine: QueueMachine) -> Iterator[Partition]:
    for queue, number, _version in machine.partitions():
        partition = state_of(machine, queue, number)
        assert partition is not None, "the state machine has listed it"
        yield partition


def partition_event(kind: str, partition: Partition, *, index: int, log_time: int) -> LogEvent:
    """An event for all the messages that a partition has had."""
    return LogEvent(
        kind,
        queue=partition.queue,
        partition=partition.number,
        offset=0,
        count=partition.next_offset,
        index=index,
        log_time=log_time,
        move=partition.last_move,
    )


def changes(machine: QueueMachine, steps: Iterable[AppliedCommand]) -> Iterator[LogEvent]:
    """The events of the steps. Unlike in `events_of_steps`, a guest session keeps its own id."""
    journal = machine.keep_journal()
    publish_times = _PublishTimes()
    transaction = range(0)  # The positions, in this entry, of a COMMIT and the publishes after it.
    for step in steps:
        meta = step.meta
        kind = step.header[0] if step.header else 0
        step_changes = _published(step) + journal
        journal.clear()
        if meta.position == 0:
            transaction = range(0)
        if kind == layout.COMMIT:
            commit = decode(step.header)
            assert isinstance(commit, Commit)
            transaction = range(meta.position, meta.position + 1 + len(commit.stamps))
            step_changes = _declared(commit) + step_changes
        elif kind == PUBLISH and not step_changes:  # A move's copy of a batch publishes nothing.
            yield from publish_times.imported(step)
        for change in step_changes:
            if change.kind in _FOR_WAITS:
                continue
            # A TICK, the command that fires timers, ends a delivery only because time has run out, even if the
            # journal calls that an interruption.
            timed_out = kind == layout.TICK and change.kind == "interrupted"
            name = "expired" if timed_out else RENAMED.get(change.kind, change.kind)
            in_transaction = transaction.start if meta.position in transaction else None
            runs = [(change.start, change.stop, 0)]
            if name in KINDS:
                runs = publish_times.runs(change, meta.log_time)
            for start, stop, published_at in runs:
                # This runs for every event of an audit, so it uses positions and calls no helper. The
                # journal has 0 or "" in a field that does not apply, where an event has None.
                yield LogEvent(
                    name,
                    change.queue,
                    change.partition,
                    start,
                    stop - start,
                    meta.index,
                    meta.log_time,
                    change.subscription or None,
                    change.reason or None,
                    change.delivery or None,
                    change.session or None,
                    change.delivery_count or None,
                    published_at or None,
                    in_transaction,
                    change.due,
                    change.move,
                )


def arrival(partition: Partition, step: AppliedCommand) -> Iterator[LogEvent]:
    """The state with which a move puts a partition into service."""
    event = partition_event(ARRIVED, partition, index=step.meta.index, log_time=step.meta.log_time)
    yield event
    by_subscription = message_standings(partition)
    yield from _in_flight(event._replace(event=HELD), by_subscription)
    for name, ranges in by_subscription.items():
        for standing in ranges:
            if standing.state not in {READY, DELAYED, IN_FLIGHT}:
                yield event._replace(
                    event=FINISHED, offset=standing.start, count=standing.stop - standing.start, subscription=name
                )


def _published(step: AppliedCommand) -> list[MessageChange]:
    """The change of a successful publish, which the journal does not record."""
    # A stamp is the header that gives a published batch its partition and offsets.
    stamp = stamped(step.header) if isinstance(step.applied.reply, Published) else None
    if stamp is None:
        return []
    queue, partition, start, stop = stamp
    return [MessageChange("published", queue, partition, "", start, stop)]


def _declared(commit: Commit) -> list[MessageChange]:
    acks = [
        MessageChange("commit_ack", queue, partition, subscription, start, stop)
        for queue, partition, subscription, _delivery, start, stop in commit.items
    ]
    publishes = [
        MessageChange(
            "commit_publish",
            queue=stamp.queue,
            partition=stamp.partition,
            subscription="",
            start=stamp.base_offset,
            stop=stamp.base_offset + stamp.count,
        )
        for stamp in commit.stamps
    ]
    return acks + publishes


def _in_flight(template: LogEvent, by_subscription: dict[str, list[Standing]]) -> Iterator[LogEvent]:
    """The template, filled in for each range that is in flight, with the time of its delivery."""
    for name, ranges in by_subscription.items():
        for standing in ranges:
            if standing.state == IN_FLIGHT:
                yield template._replace(
                    offset=standing.start,
                    count=standing.stop - standing.start,
                    log_time=standing.since,
                    subscription=name,
                    delivery=standing.delivery,
                    session=standing.session,
                    delivery_count=standing.delivery_count,
                )


class _PartitionPublishTimes:
    """When one partition's messages were published: from `offsets[n]` on, at `times[n]`.

    The first row has the time 0, for the messages from before the replay. There may be a row for each
    entry of a log, so the columns are arrays.
    """

    def __init__(self) -> None:
        self.offsets = array("q", [0])
        self.times = array("q", [0])

    def note(self, offset: int, log_time: int) -> None:
        # A partition that returns to this group stores its offsets again. The old rows must go, or
        # the offsets would no longer ascend.
        while len(self.offsets) > 1 and self.offsets[-1] >= offset:
            self.offsets.pop()
            self.times.pop()
        if log_time != self.times[-1]:
            self.offsets.append(offset)
            self.times.append(log_time)


class _PublishTimes:
    """Remembers when messages were published, which the state machine does not, for their later events."""

    def __init__(self) -> None:
        self._timelines: dict[tuple[int, int], _PartitionPublishTimes] = defaultdict(_PartitionPublishTimes)
        """By queue and partition."""

    def imported(self, step: AppliedCommand) -> Iterator[LogEvent]:
        """The event of a batch that a move copied here. It keeps the time of its original publish."""
        stamp = read_stamp(step.header)
        if stamp.is_imported:
            self._timelines[stamp.queue, stamp.partition].note(stamp.base_offset, stamp.appended_at)
            yield LogEvent(
                IMPORTED,
                queue=stamp.queue,
                partition=stamp.partition,
                offset=stamp.base_offset,
                count=stamp.count,
                index=step.meta.index,
                log_time=step.meta.log_time,
                published_at=stamp.appended_at,
            )

    def runs(self, change: MessageChange, log_time: int) -> list[tuple[int, int, int]]:
        """The change's ranges of messages that were published together, each with that time or 0."""
        timeline = self._timelines[change.queue, change.partition]
        if change.kind == "published":
            timeline.note(change.start, log_time)
        offsets = timeline.offsets
        start = change.start
        end = change.stop
        next_row = bisect_right(offsets, start)
        runs = []
        while start < end:
            stop = min(offsets[next_row], end) if next_row < len(offsets) else end
            runs.append((start, stop, timeline.times[next_row - 1]))
            start = stop
            next_row += 1
        return runs
