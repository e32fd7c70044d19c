"""Implements `history` (`raftq queue history`): what happened to one message, from its publish to its settlement.

This module chooses which Raft logs to replay, and from where. A `MessageTracker` watches each replay and
collects the events. A partition may have moved between Raft groups. A `Stay` is its time in one group, and its
route lists those (see `moves`). They are replayed in order.

- A replay begins at the newest snapshot that is older than everything that happened to the message in
  that group, because that is the shortest replay that misses nothing. If there is none, it begins at the
  oldest possible point, and the tracker reconstructs what it can of the earlier events.
- A replay ends as soon as no subscription and no retention needs the message, or the partition leaves.
- On a running cluster, a log lease covers all groups of the route from the outset. Otherwise their nodes
  could compact the entries that a slow replay has not reached yet.
"""

from collections.abc import AsyncGenerator
from contextlib import aclosing

from raftq.base.ids import Offset, PartitionNumber
from raftq.base.text.plurals import counted
from raftq.broker.queue.machine import QueueMachine
from raftq.client.transport.queue_info import QueueInfo
from raftq.errors import InvalidArgument
from raftq.log.log_replay import Replay
from raftq.log.raft.entry import Entry
from raftq.past.difference import Event
from raftq.past.lease import holding
from raftq.past.moves import Stay, state_of, stays
from raftq.past.record import RecordedLog, ReplayableRange, Source, Start, Told, begin, read_entries, replay_to
from raftq.past.tracker import MessageTracker


async def history(
    source: Source, queue: str, offset: int, *, partition: int | None = None, told: Told | None = None
) -> list[Event]:
    """Return the events of one message, in log order.

    The history continues across moves of the partition within the cluster.
    If the log has been truncated since the publish, earlier events come from the state machine's
    delivery history, and `found` events give the message's state where the replay begins.

    Args:
        source: A `raftq.past.cluster.Cluster` or `raftq.past.files.Files`.
        queue: The name of the queue.
        offset: The message's offset.
        partition: The message's partition; needed if the queue has several.
        told: A progress callback, called with the entries replayed and their maximum total.

    Raises:
        OffsetOutOfRange: The message is no longer retained, or does not exist yet.
        QueueNotFound: The queue does not exist.
    """
    info = await source.queue(queue, None)
    number = partition_of(info, partition)
    route = stays(info.groups[number], await source.moves(info.id), number)
    # This takes the log lease.
    async with holding(source, "queue history", [stay.group for stay in route]):
        log = source.record(route[-1].group)
        batch_entry = await log.find(info.id, number, Offset(offset))
        tracker = MessageTracker(info, number, Offset(offset), batch_entry)
        # The first stay has `arrived` if the partition was imported from another cluster.
        has_ever_moved = route[0].arrived is not None or route[0].left is not None
        if has_ever_moved:
            return await _across_moves(source, route, tracker, told)

        if batch_entry is None:
            # Either the batch was compacted, or the offset is not assigned yet. The partition's end
            # tells which, and the replay from the newest snapshot is a short one.
            latest = await replay_to(log, QueueMachine())
            state = state_of(latest.machine, info.id, number)
            tracker.check_exists(0 if state is None else state.next_offset)
        extent = await log.extent()
        start = _start_before(batch_entry, extent)
        replay = await begin(log, QueueMachine(), start)
        tracker.enter(route[0], replay.machine, start)
        await _follow(tracker, replay, read_entries(log, start, extent.last, told))
        return tracker.events(extent)


def _start_before(batch_entry: Entry | None, extent: ReplayableRange) -> Start:
    """The newest start before the publish; the oldest start if the publish cannot be replayed."""
    if batch_entry is not None:
        for start in reversed(extent.starts):
            if start.index < batch_entry.index:
                return start
    return extent.starts[0]


async def _across_moves(
    source: Source, route: list[Stay], tracker: MessageTracker, on_progress: Told | None
) -> list[Event]:
    """Follow the message through each stay of the route, until it is no longer needed."""
    # `history` has opened the last stay's log, so at least that stay is replayed and sets `extent`.
    for stay in route:
        try:
            log = source.record(stay.group)
        except InvalidArgument:
            # This group's directory was not given. The next stay reconstructs what it can.
            continue
        extent = await log.extent()
        start, replay = await _begin_stay(log, extent, stay, tracker)
        tracker.enter(stay, replay.machine, start)
        await _follow(tracker, replay, read_entries(log, start, extent.last, on_progress))
        if tracker.is_finished:
            break
        tracker.leave()
    # Only the replays show where the partition ends. If the loop has stopped early, that end may be too
    # low, but the message was then seen to exist, and the check does not use it.
    tracker.check_exists(tracker.partition_end)
    return tracker.events(extent)


async def _begin_stay(
    log: RecordedLog, extent: ReplayableRange, stay: Stay, tracker: MessageTracker
) -> tuple[Start, Replay[QueueMachine]]:
    """Begin a replay at the newest start that misses nothing of the message, or else at the oldest."""
    # The index of the publish is known only in the last group, so the snapshots are tried one by one.
    oldest, *later = extent.starts
    for start in reversed(later):
        replay = await begin(log, QueueMachine(), start)
        if tracker.misses_nothing_from(stay, replay.machine):
            return start, replay
    return oldest, await begin(log, QueueMachine(), oldest)


async def _follow(tracker: MessageTracker, replay: Replay[QueueMachine], entries: AsyncGenerator[Entry]) -> None:
    async with aclosing(entries):
        async for entry in entries:
            if tracker.is_finished or tracker.has_left:
                break
            for step in replay.steps(entry):
                tracker.follow(step)


def partition_of(info: QueueInfo, partition: int | None) -> PartitionNumber:
    """The partition that was named, or the only one.

    Raises: InvalidArgument.
    """
    count = len(info.groups)
    if partition is None and count > 1:
        raise InvalidArgument(f"{info.name!r} has {counted(count, 'partition')}; choose one: 0 to {count - 1}")
    number = 0 if partition is None else partition
    if not 0 <= number < count:
        raise InvalidArgument(f"{info.name!r} has {counted(count, 'partition')}; there is no partition {partition}")
    return PartitionNumber(number)
