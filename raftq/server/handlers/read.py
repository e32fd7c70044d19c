"""READ: batches of one partition from an offset on, consuming nothing.

Only applied, hence committed, offsets are served. A reader at the end waits as a watch on the
partition; it is woken by the next publish that is applied.
"""

from asyncio import TimerHandle

from raftq.errors import QueueNotFound, RaftqError, ReplicaDamaged
from raftq.host import Group
from raftq.ids import GroupId, Index, Micros, Offset, Partition, QueueId
from raftq.limits import MAX_RECEIVE_BYTES, MAX_WAIT_MICROS
from raftq.queue.machine import QueueMachine
from raftq.server.context import NodeContext
from raftq.server.routing.request import Request
from raftq.server.routing.router import Router
from raftq.wire import reading
from raftq.wire.frames import FrameKind

LogPosition = tuple[QueueId, Partition]
Readers = dict[Request, tuple[reading.Read, TimerHandle]]


class ReadHandler:
    """Handles READ, and keeps the readers that wait at the end."""

    def __init__(self, context: NodeContext, router: Router) -> None:
        self._context = context
        self._router = router
        self._waiting: dict[GroupId, dict[LogPosition, Readers]] = {}
        """By group and partition. Invariant: who waits for a partition waits at its end."""
        router.serve(FrameKind.READ, self.handle)

    def handle(self, request: Request) -> None:
        wanted = reading.decode_read(request.body)
        group_id = self._context.metadata.group_of(wanted.queue, wanted.partition)
        if group_id is None:
            raise QueueNotFound(f"no partition {wanted.partition} of queue {wanted.queue} is known")
        group = self._router.leading(group_id)
        if group is None:
            self._router.forward(request, group_id)
            return
        at_end = wanted.wait_us <= 0 or request.is_cancelled
        if not self._serve(group, request, wanted, at_end=at_end):
            self._wait(group, request, wanted)

    def _wait(self, group: Group, request: Request, wanted: reading.Read) -> None:
        place = (wanted.queue, wanted.partition)

        def give_up() -> None:
            places = self._waiting.get(group.group, {})
            if request in (readers := places.get(place, {})):
                readers.pop(request)[1].cancel()
                if not readers:
                    del places[place]
            try:
                self._serve(group, request, wanted, at_end=True)
            except RaftqError as error:
                request.fail(error)

        seconds = min(wanted.wait_us, MAX_WAIT_MICROS) / 1_000_000
        timer = self._context.loop.call_later(seconds, give_up)
        request.on_cancel = give_up
        places = self._waiting.setdefault(group.group, {})
        places.setdefault(place, {})[request] = (wanted, timer)

    def applied(self, group: Group) -> None:
        """Something was applied: readers whose partition has another end now, or none, are answered."""
        assert isinstance(group.machine, QueueMachine)
        places = self._waiting.get(group.group, {})
        for place, readers in list(places.items()):
            wanted, _ = next(iter(readers.values()))
            if group.machine.next_offset(*place) == wanted.offset:
                continue
            del places[place]
            for request, (wanted, timer) in readers.items():
                timer.cancel()
                try:
                    self._serve(group, request, wanted, at_end=True)
                except RaftqError as error:
                    request.fail(error)

    def deposed(self, group: Group) -> None:
        for readers in self._waiting.pop(group.group, {}).values():
            for request, (_, timer) in readers.items():
                timer.cancel()
                request.fail(group.redirect())

    def stop(self) -> None:
        """Nobody waits any more; the connections end."""
        for places in self._waiting.values():
            for readers in places.values():
                for _, timer in readers.values():
                    timer.cancel()
        self._waiting.clear()

    def _serve(self, group: Group, request: Request, wanted: reading.Read, *, at_end: bool) -> bool:
        """Answer if there is something to give, or if `at_end` (then perhaps with nothing)."""
        machine = group.machine
        assert isinstance(machine, QueueMachine)
        next_offset = machine.next_offset(wanted.queue, wanted.partition)
        if next_offset is None:
            raise QueueNotFound(f"partition {wanted.partition} is not open in its group yet")
        end = Offset(next_offset)
        first = first_held(group, wanted.queue, wanted.partition, end)
        if wanted.offset >= end:
            if not at_end and wanted.offset == end:
                return False
            found = []
        else:
            limit = min(max(wanted.max_bytes, 1), MAX_RECEIVE_BYTES)
            start = max(wanted.offset, first)
            try:
                found = group.log.batches(wanted.queue, wanted.partition, start, end, limit)
            except (RaftqError, OSError) as error:
                raise ReplicaDamaged(f"offset {start} cannot be read here: {error}") from error
        batches = tuple(
            reading.StoredBatch(wanted.partition, each.base_offset, each.log_time, each.data)
            for each in found
        )
        reply = reading.Batches(first, end, batches)
        request.answer(FrameKind.BATCHES, *reading.encode_batches(reply))
        return True


def first_held(group: Group, queue: QueueId, partition: Partition, end: Offset) -> Offset:
    """Where reading may begin; `end` if nothing is held."""
    assert isinstance(group.machine, QueueMachine)
    held = group.log.offsets(queue, partition)
    first = min(held[0], end) if held is not None else end
    return max(first, Offset(group.machine.readable_from(queue, partition)))


def offset_at(
    group: Group, queue: QueueId, partition: Partition, time: Micros
) -> tuple[Offset, bool]:
    """The first message that came at `time` or later, or the end; and whether all that came
    since then is held.

    Raises: QueueNotFound, ReplicaDamaged.
    """
    assert isinstance(group.machine, QueueMachine)
    end = group.machine.next_offset(queue, partition)
    if end is None:
        raise QueueNotFound(f"partition {partition} is not open in its group yet")
    extent, lead = group.log.extent, group.machine.lead
    # The lead at an earlier time is not known. Without it the answer is too early, never too late.
    if lead is not None and time >= lead.wall:
        time = Micros(lead.log_time_of(time))
    index = extent.first_index_since(time)
    if index is None:
        raise ReplicaDamaged("the leader is repairing lost entries; retry shortly")
    first = first_held(group, queue, partition, Offset(end))
    found = extent.first_offset_behind(queue, partition, Index(index - 1))
    offset = Offset(min(max(first, end if found is None else found), end))
    return offset, not offset or offset > first or index > group.log.last_index
