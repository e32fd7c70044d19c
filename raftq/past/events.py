"""Everything that happened to a group's messages, from one replay of its log."""

from array import array
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from raftq.ids import Offset
from raftq.past.replay import Replay, Step
from raftq.queue.administration.queries import IN_FLIGHT
from raftq.queue.commands import layout
from raftq.queue.commands.commit import Commit
from raftq.queue.commands.reader import decode
from raftq.queue.journal import Change
from raftq.queue.machine import QueueMachine
from raftq.queue.replies import Published
from raftq.raft.entry import Entry
from raftq.storage.batch_index import stamped

__all__ = ["DECLARED", "KINDS", "Entry", "Event", "events"]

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
"""The events of messages. Audits also see `unsubscribed` and the two below."""

DECLARED: Final = {"commit_publish": "published", "commit_ack": "acked"}
"""What a transaction's COMMIT declares, and the event that must follow from it."""

_RENAMED: Final = {"rejected": "nacked", "released": "requeued", "interrupted": "requeued"}


class Event(NamedTuple):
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


def events(replay: Replay[QueueMachine], entries: Iterable[Entry]) -> Iterator[Event]:
    """The events in log order, beginning with the deliveries that are open at the start.

    Raises: Corrupted; AssertionError for a command that no leader could have admitted.
    """
    yield from _open_deliveries(replay)
    journal = replay.machine.keep_journal()
    times = _PublishTimes()
    for entry in entries:
        members = range(0)
        for step in replay.steps(entry):
            position = step.meta.position
            kind = step.header[0] if step.header else 0
            changes = _published(step) + journal
            journal.clear()
            if kind == layout.COMMIT:
                commit = decode(step.header)
                assert isinstance(commit, Commit)
                members = range(position, position + 1 + len(commit.stamps))
                changes = _declared(commit) + changes
            for change in changes:
                timed_out = kind == layout.TICK and change.kind == "interrupted"
                event = Event(
                    "expired" if timed_out else _RENAMED.get(change.kind, change.kind),
                    change.queue,
                    change.partition,
                    change.start,
                    change.stop - change.start,
                    entry.index,
                    entry.log_time,
                    change.subscription or None,
                    change.reason or None,
                    change.delivery or None,
                    change.session or None,
                    change.delivery_count or None,
                    transaction=members.start if position in members else None,
                )
                yield from times.attach(event) if event.event in KINDS else (event,)


def _published(step: Step) -> list[Change]:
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


def _open_deliveries(replay: Replay[QueueMachine]) -> Iterator[Event]:
    for queue, partition, _ in replay.machine.partitions():
        standings = replay.machine.standings(queue, partition, Offset(0), Offset(1 << 62))
        for name, ranges in standings.items():
            for each in ranges:
                if each.state == IN_FLIGHT:
                    yield Event(
                        "delivered",
                        queue,
                        partition,
                        each.start,
                        each.stop - each.start,
                        replay.index,
                        each.since,
                        name,
                        None,
                        each.delivery,
                        each.session,
                        each.delivery_count,
                    )


class _PublishTimes:
    """For each partition, the first offset that was published at each log time."""

    def __init__(self) -> None:
        self._partitions: dict[tuple[int, int], tuple[array[int], array[int]]] = {}

    def attach(self, event: Event) -> Iterator[Event]:
        """The event with `published_at`, split where its messages differ in it."""
        key = event.queue, event.partition
        if key not in self._partitions:
            self._partitions[key] = array("q", [0]), array("q", [0])
        offsets, times = self._partitions[key]
        if event.event == "published" and event.log_time != times[-1]:
            offsets.append(event.offset)
            times.append(event.log_time)
        start, end = event.offset, event.stop
        at = bisect_right(offsets, start)
        while start < end:
            stop = min(offsets[at], end) if at < len(offsets) else end
            yield event._replace(
                offset=start, count=stop - start, published_at=times[at - 1] or None
            )
            start, at = stop, at + 1
