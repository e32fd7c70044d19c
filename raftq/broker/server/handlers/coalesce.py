"""Coalesces small publishes from many producers into the next log entry.

For a small batch, the request, proposal and callbacks cost the leader several times more than the
data. So small, uncompressed quorum publishes without per-message options (such as a delay) are collected per
group. All that arrive before the group builds its next entry enter it together
(`log/host/proposals/coalesced.py`), and their responses are encoded in one loop.

Invariants:

1. Validation errors are not produced here; only a timeout is. A batch that cannot simply be appended
   (a duplicate, a sequence gap, a queue being changed) starts over as an ordinary request in
   `publish.py`, so each error has one source.
2. One producer's batches for one partition keep their order on both paths. An ordinary request
   first turns the producer's coalesced batches into requests. A coalesced batch that follows an
   ordinary request becomes one when the entry is built. Other requests in progress may be overtaken.
"""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, Protocol, cast

from raftq.base import batch
from raftq.base.ids import NEVER, GroupId, Index, Micros, PartitionNumber, ProducerId, QueueId
from raftq.base.limits import TARGET_ENTRY_BYTES
from raftq.base.wire import requests
from raftq.base.wire.frames import FrameKind
from raftq.broker.queue.producing.admit import QueueAdmission
from raftq.broker.queue.replies import Published
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.router import Router
from raftq.broker.server.stats.node_stats import NodeStats
from raftq.errors import RaftqError
from raftq.log.host import Group, LogPosition, too_late
from raftq.log.machine import Admission, Buffer
from raftq.log.raft import Command

_SMALL_BYTES: Final = 4 * 1024
"""Larger batches are worth a request of their own."""
_COALESCED_BYTES_MAX: Final = TARGET_ENTRY_BYTES // 2
"""Half of an entry; the rest is left for ordinary proposals."""

_Route = tuple[QueueId, PartitionNumber, int]
"""Queue, partition and requested acks."""


class ReplySink(Protocol):
    """The client connection that a coalesced publish came from."""

    def request(self, stream: int, kind: int, *parts: Buffer) -> None:
        """Handle the publish as an ordinary request after all."""

    def fail(self, stream: int, kind: int, error: RaftqError) -> None:
        """Respond with an error."""

    def answer(self, frames: dict[int, Buffer], *, at_once: bool) -> None:
        """Send encoded responses, keyed by stream, at once or after this loop iteration."""


class _CoalescedPublish(NamedTuple):
    """One coalesced publish and the stream that waits for its response."""

    connection: ReplySink
    stream: int
    acks: int
    deadline: Micros
    """The publish times out unless it is in the log by then (monotonic microseconds)."""
    header: batch.Header
    body: bytes


_Responses = dict[ReplySink, dict[int, Buffer]]
"""Encoded responses, by connection and stream."""


class PublishCoalescer:
    """Collects small publishes for each group that this node leads."""

    def __init__(self, context: NodeContext, router: Router, stats: NodeStats) -> None:
        self._context = context
        self._router = router
        self._stats = stats
        self._by_group: dict[GroupId, CoalescedPublishes] = {}
        self._open: dict[_Route, tuple[CoalescedPublishes, set[ProducerId]]] = {}
        """The routes already found eligible, each with its set and the producers that used it."""

    def try_coalesce(self, connection: ReplySink, stream: int, body: memoryview) -> bool:
        """Coalesce the publish if possible. On False the caller must route it as a request."""
        if len(body) > _SMALL_BYTES:
            return False
        try:
            acks, timeout_ms, publish, gap = requests.decode_publish(body)
            data = bytes(publish)
            header = batch.read_header(data)
            # The flags from DUE up are per-message options. A `gap` leaves out sequence numbers.
            if not header.producer or header.codec or header.flags >= batch.DUE or gap:
                return False
            route = (header.queue, header.partition, acks)
            found = self._open.get(route) or self._open_route(route)
            if found is None:
                return False
            batch.verify(data, header)
        except RaftqError:
            return False
        coalesced, producers = found
        if coalesced.size > _COALESCED_BYTES_MAX:
            return False
        producers.add(header.producer)
        deadline = Micros(self._context.now() + timeout_ms * 1_000) if timeout_ms else NEVER
        # Avoids the Python-level call in the NamedTuple's constructor.
        member = (connection, stream, acks, deadline, header, data)
        coalesced.join(tuple.__new__(_CoalescedPublish, member))
        return True

    def _open_route(self, route: _Route) -> "tuple[CoalescedPublishes, set[ProducerId]] | None":
        """Open a route if this node leads the partition, acks is quorum and the queue has no limit."""
        queue, partition, acks = route
        metadata = self._context.metadata
        if acks == requests.ACKS_QUEUE:  # Use the queue's setting.
            acks = requests.ACKS_NAMES.index(metadata.acks(queue))
        # Such queues are copies of another cluster's, have left for one, or are still arriving.
        is_closed = queue in metadata.closed or queue in metadata.standbys
        number = None if is_closed else metadata.group_of(queue, partition)
        group = self._router.leading(number) if number is not None else None
        if group is None or acks != requests.ACKS_QUORUM or metadata.is_limited(queue):
            return None
        if self._router.awaiting_move.has(queue, partition):
            return None
        coalesced = self._by_group.get(group.group)
        if coalesced is None:
            coalesced = CoalescedPublishes(self._context, self._stats, self.closed, group, self._context.now())
            if not group.add_coalesced(coalesced):
                return None
            self._by_group[group.group] = coalesced
        coalesced.routes.append(route)
        found = self._open[route] = (coalesced, set())
        return found

    def flush_producer(self, header: batch.Header) -> None:
        """Before an ordinary publish, propose its producer's coalesced batches, to keep their order."""
        for acks in (requests.ACKS_QUEUE, requests.ACKS_QUORUM):
            found = self._open.get((header.queue, header.partition, acks))
            if found is not None and header.producer in found[1]:
                found[0].uncoalesce(header)

    def closed(self, coalesced: "CoalescedPublishes") -> None:
        """Stop adding publishes to the set. Safe to call twice."""
        if self._by_group.get(coalesced.group.group) is coalesced:
            del self._by_group[coalesced.group.group]
            for route in coalesced.routes:
                del self._open[route]


class CoalescedPublishes:
    """One group's set of coalesced publishes. Implements the host's `CoalescedProposals` and `Response`."""

    def __init__(
        self,
        context: NodeContext,
        stats: NodeStats,
        on_closed: Callable[["CoalescedPublishes"], None],
        group: Group,
        since: Micros,
    ) -> None:
        self.group = group
        self.since = since
        self.wake_at_count = 0  # Set by the group: wake it at this many publishes.
        # Set by the group: the entry ends with a delivery, whose responses go first.
        self.has_trailer = False
        self.size = 0
        self.routes: list[_Route] = []
        self._context = context
        self._stats = stats
        self._on_closed = on_closed
        self._members: list[_CoalescedPublish] = []
        self._earliest_deadline = NEVER
        """No publish times out before this."""
        self._prepared: _Responses = {}
        self._is_answered = False

    def __len__(self) -> int:
        return len(self._members)

    def join(self, member: _CoalescedPublish) -> None:
        self._members.append(member)
        self.size += len(member.body)
        self._earliest_deadline = min(self._earliest_deadline, member.deadline)
        if len(self._members) == self.wake_at_count:
            self.group.wake()

    def uncoalesce(self, header: batch.Header) -> None:
        """Turn the batches of this producer and partition into ordinary requests."""
        producer_key = (header.producer, header.queue, header.partition)

        def matches(member: _CoalescedPublish) -> bool:
            other = member.header
            return producer_key == (other.producer, other.queue, other.partition)

        self._resubmit(self._remove(matches))

    def refuse_late(self, now: Micros) -> None:
        if now >= self._earliest_deadline:
            _refuse(self._remove(lambda member: member.deadline <= now), too_late())
            self._earliest_deadline = min((member.deadline for member in self._members), default=NEVER)

    def _remove(self, matches: Callable[[_CoalescedPublish], bool]) -> list[_CoalescedPublish]:
        """Remove and return the matching publishes."""
        removed = [member for member in self._members if matches(member)]
        self._members = [member for member in self._members if not matches(member)]
        self.size -= sum([len(member.body) for member in removed])
        return removed

    def enter(self, admission: Admission, index: Index) -> list[Command]:
        assert isinstance(admission, QueueAdmission), "only queue groups take publishes"
        self._on_closed(self)
        members, self._members = self._members, []
        commands: list[Command] = []
        ordinary: list[_CoalescedPublish] = []
        for member in members:
            # The stamp is the command's header, with the offsets that the batch gets.
            stamp = admission.stamp_plain(member.header, index, member.body)
            if stamp is None:
                ordinary.append(member)
            else:
                self._members.append(member)
                commands.append(tuple.__new__(Command, (stamp, member.body)))
        if ordinary:
            self._resubmit(ordinary)
        return commands

    def _resubmit(self, members: list[_CoalescedPublish]) -> None:
        """Resubmit the publishes as ordinary requests."""
        now = self._context.now()
        for connection, stream, acks, deadline, _, body in members:
            timeout_ms = 0 if deadline == NEVER else max(1, (deadline - now) // 1_000)
            publish = requests.Publish(acks, timeout_ms, memoryview(body))
            connection.request(stream, FrameKind.PUBLISH, *requests.encode_publish(publish))

    def prepare(self, replies: Sequence[object], position: LogPosition) -> "list[CoalescedPublishes]":
        self._prepared = self._encode(replies, position)
        return [self]

    def send(self) -> None:
        self._is_answered = True
        for connection, frames in self._prepared.items():
            connection.answer(frames, at_once=True)

    def flush(self) -> None:
        """Do nothing, because `send` has written everything."""

    def complete(self, replies: object, position: LogPosition | None) -> None:
        if isinstance(replies, RaftqError):
            self._on_closed(self)
            _refuse([] if self._is_answered else self._members, replies)
            return
        assert isinstance(replies, list)
        assert position is not None, "an applied entry has a log position"
        if not self._is_answered:
            for connection, frames in self._encode(replies, position).items():
                connection.answer(frames, at_once=not self.has_trailer)
        accepted: dict[tuple[QueueId, PartitionNumber], list[int]] = {}
        for member in self._members:
            header = member.header
            counts = accepted.setdefault((header.queue, header.partition), [0, 0])
            counts[0] += header.count
            counts[1] += header.payload_bytes
        for (queue, partition), (messages, size) in accepted.items():
            self._stats.published(queue, partition, messages, size)

    def _encode(self, replies: Sequence[object], position: LogPosition) -> _Responses:
        group, where = self.group.group, (position.index, position.term, position.chain)
        answers: _Responses = {}
        for member, reply in zip(self._members, cast("list[Published]", replies), strict=True):
            header, stream = member.header, member.stream
            answers.setdefault(member.connection, {})[stream] = requests.encode_published_frame(
                stream, group, header.partition, reply.base_offset, header.count, where
            )
        return answers


def _refuse(members: list[_CoalescedPublish], error: RaftqError) -> None:
    for member in members:
        member.connection.fail(member.stream, FrameKind.PUBLISH, error)
