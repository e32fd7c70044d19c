"""Handles READ: returns one partition's batches from an offset, without consuming them.

Only applied, hence committed, offsets are served. A reader at the end of the partition waits until
the next publish is applied, and follows the partition if it moves meanwhile.

A response without batches tells its reader where the log ends, so the leadership is confirmed first.
A wait that runs out is exempt: its reader polls again, and an idle group need not send heartbeats.
"""

from asyncio import TimerHandle
from collections.abc import Callable, Sequence
from functools import partial

from raftq.base.ids import GroupId, Index, Micros, Offset, PartitionNumber, QueueId
from raftq.base.limits import MAX_RECEIVE_BYTES, MAX_WAIT_US
from raftq.base.wire import reading
from raftq.base.wire.frames import FrameKind
from raftq.broker.queue.administration.withholding import skip_withheld
from raftq.broker.queue.state.partition import Partition
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.handlers.forwarded import forward_read
from raftq.broker.server.handlers.removed import before_removed, retained_batches, with_removed
from raftq.broker.server.handlers.withheld import readable_batches
from raftq.broker.server.routing.request import Request
from raftq.broker.server.routing.response_sizes import read_need
from raftq.broker.server.routing.router import Router
from raftq.broker.server.subscriptions.queue_use import QueueUse
from raftq.errors import QueueNotFound, RaftqError, ReplicaDamaged
from raftq.log.host import Group
from raftq.log.storage.reading import StoredBatch

PartitionKey = tuple[QueueId, PartitionNumber]
Readers = dict[Request, tuple[reading.ReadRequest, TimerHandle]]


class ReadHandler:
    """Handles READ, and keeps the readers that wait at the end.

    `has_nothing_skipped` tells whether a partition is known to have no gap from a standby's promotion.
    """

    def __init__(
        self,
        context: NodeContext,
        router: Router,
        queue_use: QueueUse,
        has_nothing_skipped: Callable[[Group, QueueId, PartitionNumber], bool],
    ) -> None:
        self._has_nothing_skipped = has_nothing_skipped
        self._context = context
        self._router = router
        self._waiting: dict[GroupId, dict[PartitionKey, Readers]] = {}
        """By group and partition. All readers of a partition wait at the same offset, its end."""
        self._queue_use = queue_use
        queue_use.waiters.append(self._has_readers)
        router.serve(FrameKind.READ, self.handle)
        context.events.applied.listen(self._applied)
        context.events.deposed.listen(self._deposed)
        context.events.closed.listen(self._stop)

    def handle(self, request: Request) -> None:
        read = reading.decode_read(request.body)
        request.is_long_poll |= read.wait_us > 0  # A request may start over without its wait.
        group_id = self._context.metadata.group_of(read.queue, read.partition)
        if group_id is None:
            raise QueueNotFound(f"partition {read.partition} of queue {read.queue} was not found")
        key = (read.queue, read.partition)
        group = self._router.leading(group_id)
        request.group = group_id
        request.queue = read.queue
        if self._router.awaiting_move.intercept(request, group, key):
            return
        if group is None:
            forward_read(self._router, request, read, group_id)
            return
        if self._queue_use.note(group, read.queue):
            self._queue_use.record(group, read.queue, partial(self._resume, request))
            return
        end = machine_of(group).next_offset(read.queue, read.partition)
        if end is None or read.offset < end:
            self._serve(group, request, read)
        elif read.offset == end and read.wait_us and not request.is_cancelled:
            self._wait(group, request, read)
        else:
            self._serve_confirmed(group, request, read)

    def _resume(self, request: Request, error: RaftqError | None) -> None:
        if request.is_answered:
            return
        if error is None:
            self._router.handle(request)
        else:
            request.fail(error)

    def _has_readers(self, group: GroupId, queue: QueueId) -> bool:
        waiting, row = self._waiting.get(group), self._context.metadata.expiring.get(queue)
        return bool(waiting and row and any((queue, number) in waiting for number in range(len(row.groups))))

    def _serve_confirmed(self, group: Group, request: Request, read: reading.ReadRequest) -> None:
        def confirmed(error: object, _position: object) -> None:
            if isinstance(error, RaftqError):
                request.fail(error)
            elif machine_of(group).next_offset(read.queue, read.partition) is None:
                self._router.handle(request)  # It was moved or deleted meanwhile.
            else:
                self._serve_or_fail(group, request, read)

        group.read_with_early_acks(confirmed)

    def _wait(self, group: Group, request: Request, read: reading.ReadRequest) -> None:
        key = (read.queue, read.partition)
        request.free_memory()

        def stop_waiting() -> None:
            partitions = self._waiting.get(group.group, {})
            if request in (readers := partitions.get(key, {})):
                readers.pop(request)[1].cancel()
                if not readers:
                    del partitions[key]
            self._serve_or_fail(group, request, read)

        seconds = min(read.wait_us, MAX_WAIT_US) / 1_000_000
        timer = self._context.loop.call_later(seconds, stop_waiting)
        request.on_cancel = stop_waiting
        partitions = self._waiting.setdefault(group.group, {})
        partitions.setdefault(key, {})[request] = (read, timer)

    def _applied(self, group: Group) -> None:
        """Respond to the waiting readers whose partition has grown or was deleted."""
        if not (partitions := self._waiting.get(group.group)):
            return
        for key, readers in list(partitions.items()):
            read, _ = next(iter(readers.values()))
            if machine_of(group).next_offset(*key) == read.offset:
                continue
            del partitions[key]
            for request, (read, timer) in readers.items():
                timer.cancel()
                if machine_of(group).unavailable(*key):
                    self._route_again(request, read, timer.when() - self._context.loop.time())
                else:
                    self._serve_or_fail(group, request, read)

    def _route_again(self, request: Request, read: reading.ReadRequest, seconds_left: float) -> None:
        rest = read._replace(wait_us=max(int(seconds_left * 1_000_000), 0))
        request.body, request.on_cancel = memoryview(b"".join(reading.encode_read(rest))), None
        self._router.handle(request)

    def _deposed(self, group: Group) -> None:
        for readers in self._waiting.pop(group.group, {}).values():
            for request, (_, timer) in readers.items():
                timer.cancel()
                request.fail(group.redirect())

    def _stop(self) -> None:
        """Drop the waiting readers without a response; their connections are closing."""
        for partitions in self._waiting.values():
            for readers in partitions.values():
                for _, timer in readers.values():
                    timer.cancel()
        self._waiting.clear()

    def _serve_or_fail(self, group: Group, request: Request, read: reading.ReadRequest) -> None:
        try:
            self._serve(group, request, read)
        except RaftqError as error:
            request.fail(error)

    def _serve(self, group: Group, request: Request, read: reading.ReadRequest) -> None:
        machine = machine_of(group)
        partition = machine.partition_state(read.queue, read.partition)
        if partition is None:
            raise QueueNotFound(f"partition {read.partition} is not open in its group yet")
        end = Offset(partition.next_offset)
        first = first_readable(group, partition)
        jumps = partition.jumps
        if jumps and jumps.has_lost(read.offset):
            # A client that does not know of jumps then reports a gap, and so skips nothing silently.
            first = Offset(max(first, jumps.skip(read.offset)))
        removed = partition.bounds.removed  # By `keep_last` or `delete_key`.
        found: Sequence[StoredBatch] = ()
        ranges: list[tuple[int, int]] | None = [] if _has_removals(partition) else None
        if read.offset < end:
            start = max(read.offset, first)
            asked = min(max(read.max_bytes, 1), MAX_RECEIVE_BYTES)
            need = read_need(partition, start=start, max_bytes=asked)
            if not (granted := self._router.reserve(request, need)):
                return
            limit = min(asked, granted)
            read_stored = partial(readable_batches, group.log, partition)
            try:
                if removed and read.omits_removed:
                    found = retained_batches(read_stored, removed, range(start, end), limit)
                else:
                    found = read_stored(start, end, limit)
            except (RaftqError, OSError) as error:
                raise ReplicaDamaged(f"offset {start} cannot be read here: {error}") from error
            if removed:
                found, ranges = with_removed(found, removed, range(start, end), limit)
        as_sent = reading.merged_batches if read.merges else reading.batch_fields
        batches = as_sent(read.partition, found)
        request.has_nothing_skipped = self._has_nothing_skipped(group, read.queue, read.partition)
        request.answer(FrameKind.BATCHES, *reading.encode_batches((first, end, batches, ranges, jumps)))


def first_readable(group: Group, partition: Partition) -> Offset:
    """The first offset at which a reader meets no gap; the end if the log holds no message.

    It does not rise when removed messages are compacted, or a reader among them would report a gap.
    """
    end = partition.next_offset
    stored_from = group.log.first_offset(partition.queue, partition.number)
    # Withheld messages may be stored, but are kept from readers because they may have a deleted key.
    first = end if stored_from is None else min(skip_withheld(partition, stored_from), end)
    first = before_removed(partition.bounds.removed, first)
    return _surviving(partition, max(first, machine_of(group).readable_from(partition.queue, partition.number)))


def _has_removals(partition: Partition) -> bool:
    """Whether it has removed offsets besides those of jumps. Clients then keep nothing that they have fetched."""
    removed = partition.bounds.removed
    if not (removed and partition.jumps):
        return bool(removed)
    start, _ = next(iter(removed))
    return removed.count() > partition.jumps.skipped_between(start, partition.next_offset)


def _surviving(partition: Partition, position: int) -> Offset:
    """Move a position that is inside a jump after it. A reader that began there would report lost history."""
    jumps = partition.jumps
    return Offset(jumps.skip(position) if jumps and jumps.has_lost(position) else position)


def offset_at(group: Group, queue: QueueId, partition: PartitionNumber, time: Micros) -> tuple[Offset, bool]:
    """The first offset published at or after `time` (or the end), and whether the log still holds
    every message since then.

    Raises: QueueNotFound, ReplicaDamaged.
    """
    state = machine_of(group).partition_state(queue, partition)
    if state is None:
        raise QueueNotFound(f"partition {partition} is not open in its group yet")
    end = state.next_offset
    extent, lead = group.log.extent, machine_of(group).lead
    # `lead` is how far the group's clock is ahead of the wall clock. That is unknown for earlier
    # times. Without that correction the offset is too early, never too late.
    if lead is not None and time >= lead.wall:
        time = Micros(lead.log_time_of(time))
    since = extent.first_offset_since(queue, partition, time)
    if since is None:
        raise ReplicaDamaged("the leader is repairing lost entries; retry shortly")
    first = first_readable(group, state)
    found = since.offset
    if found is None:
        unwritten = group.log.unwritten_batches(queue, partition)
        found = next((each.base_offset for each in unwritten if each.log_time >= time), None)
    offset = _surviving(state, min(max(first, end if found is None else found), end))
    if not offset or since.entry > group.log.last_index:
        return offset, True
    if found is not None and found < first and state.jumps.skip(found) < first:
        return offset, False
    # Removed messages may be newer than the time, but no reader misses them.
    preceding_end = Offset(state.jumps.skip_back(before_removed(state.bounds.removed, offset)))
    if not preceding_end:
        return offset, True
    return offset, _follows_older(group, queue, partition, preceding_end, since.entry)


def _follows_older(group: Group, queue: QueueId, partition: PartitionNumber, offset: Offset, entry: Index) -> bool:
    """Whether no message is missing between a time, which begins at `entry`, and `offset`."""
    log, kept = group.log, machine_of(group).kept_of(queue, partition)
    # The entries up to `gone_through` were compacted. `arrival` is 0 unless the partition moved here.
    is_whole = entry > max(log.extent.gone_through, log.compaction.base.index + 1)
    if is_whole and kept is not None and not kept.arrival:
        return True
    try:
        found = log.batches(queue, partition, Offset(offset - 1), offset, 1)
    except (RaftqError, OSError) as error:
        raise ReplicaDamaged(f"offset {offset - 1} cannot be read here: {error}") from error
    return any(each.base_offset < offset for each in found)
