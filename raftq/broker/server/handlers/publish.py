"""Handles PUBLISH: one batch becomes one command, with its bytes unchanged.

The handler verifies the checksum, columns and limits; the leader's admission of log entries checks the sequence,
detects duplicates and assigns the offset. `acks` decides only when the response is sent. Below a quorum, the response
has no offset.

For a small batch, the request, proposal and callbacks cost the leader several times more than the
data. So small, uncompressed quorum publishes without per-message options (such as a delay) are *coalesced*: they are
collected per group, from many producers. All that arrive before the group builds its next entry enter it together
(`log/host/proposals.py`), and their responses are encoded in one loop.

Invariants:

1. Coalescing produces no validation error, only a timeout. A batch that cannot simply be appended
   (a duplicate, a sequence gap, a queue being changed) starts over as an ordinary request, so each error has one
   source.
2. One producer's batches for one partition keep their order on both paths. An ordinary request
   first turns the producer's coalesced batches into requests. A coalesced batch that follows an
   ordinary request becomes one when the entry is built. Other requests in progress may be overtaken.
3. The entry that first stores a batch of a user's unnamed producer also records its owner. The id can be read from the
   batch, so another user could otherwise take the producer over under the next leader.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple, Protocol, cast

from raftq.base import batch
from raftq.base.batch.conditions import AppendCondition
from raftq.base.ids import NEVER, GroupId, Index, Micros, Offset, PartitionNumber, ProducerId, QueueId
from raftq.base.limits import DELAY_US_MAX, SECOND, TARGET_ENTRY_BYTES
from raftq.base.security.permissions import NODE_USER, SYSTEM_QUEUES
from raftq.base.wire import requests
from raftq.base.wire.frames import FrameKind
from raftq.broker.queue.commands.core import encode_claim
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.producing.admit import QueueAdmission, as_copy, with_gap
from raftq.broker.queue.replies import Published
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.handlers.publish_pacing import (
    SPACED_BYTES_MIN,
    SPACING_US_MAX,
    NeighbourWatch,
    PacedPublish,
    PartitionUse,
    PublishPacer,
)
from raftq.broker.server.handlers.write_admission import WriteAdmission
from raftq.broker.server.routing.request import Request, answer_with
from raftq.broker.server.routing.router import Router
from raftq.broker.server.stats.hosted_partitions import check_in_service
from raftq.broker.server.stats.node_stats import NodeStats
from raftq.errors import Busy, InvalidArgument, MessageTooLarge, QueueNotFound, RaftqError
from raftq.log.host import APPLIED, SYNCED, TAKEN, Group, LogPosition, too_late
from raftq.log.machine import Admission, Buffer
from raftq.log.raft import Command

_SMALL_BYTES: Final = 4 * 1024
"""Larger batches are worth a request of their own."""
_COALESCED_BYTES_MAX: Final = TARGET_ENTRY_BYTES // 2
"""Half of an entry; the rest is left for ordinary proposals."""

_Route = tuple[QueueId, PartitionNumber, int]
"""Queue, partition and requested acks."""

_WAITS_FOR: Final = {requests.ACKS_NONE: TAKEN, requests.ACKS_LEADER: SYNCED, requests.ACKS_QUORUM: APPLIED}

_COPY_BELOW_BYTES = 16 * 1024
"""Smaller batches are copied: kept as slices they would pin the receive chunk."""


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

    def try_coalesce(self, connection: ReplySink, stream: int, body: memoryview, user: int) -> bool:
        """Coalesce the publish if possible. On False the caller must route it as a request."""
        if len(body) > _SMALL_BYTES:
            return False
        try:
            acks, timeout_ms, publish, gap, is_copy = requests.decode_publish(body)
            data = bytes(publish)
            header = batch.read_header(data)
            # The flags from DUE up are per-message options. A `gap` leaves out sequence numbers.
            if not header.producer or header.codec or header.flags >= batch.DUE or gap or is_copy:
                return False
            route = (header.queue, header.partition, acks)
            found = self._open.get(route) or self._open_route(route)
            if found is None:
                return False
            batch.verify(data, header)
        except RaftqError:
            return False
        coalesced, producers = found
        if coalesced.size > _COALESCED_BYTES_MAX or (user and _needs_claim(coalesced.group, header, user)):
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
        deferred = self.group.proposals.deferred
        if deferred.owners and deferred.defers(batch.PUBLISH):  # Only ordinary requests can wait for a backup.
            self._resubmit(members)
            return commands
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


@dataclass(slots=True)
class _AcceptedPublish:
    """A verified batch on its way to the log of a group that this node leads."""

    request: Request
    group: Group
    header: batch.Header
    stamp: bytes
    body: Buffer
    acks: int
    deadline: Micros


class PublishHandler:
    """Takes a publish through its steps: it is verified, paced, admitted, proposed and responded to."""

    def __init__(
        self,
        context: NodeContext,
        router: Router,
        stats: NodeStats,
        coalescer: PublishCoalescer,
        admission: WriteAdmission,
    ) -> None:
        self._admission = admission
        self._context = context
        self._router = router
        self._stats = stats
        self._coalescer = coalescer
        # The recent use of this node's queues, by which the pacer keeps one from slowing the others.
        self.neighbours = NeighbourWatch(partial(_usage, context))
        self._pacer = PublishPacer(context.loop, context.now, self.neighbours.of)
        self.arriving_bytes = self._pacer.arriving_bytes
        router.serve(FrameKind.PUBLISH, self.handle)
        context.events.closed.listen(self._pacer.stop)
        context.events.metadata_changed.listen(self._forget_deleted)

    def _forget_deleted(self) -> None:
        view = self._context.metadata
        for queue in self.neighbours.queues() if view.changed is None else view.changed:
            if view.machine is not None and view.machine.was_deleted(QueueId(queue)):
                self.neighbours.forget(queue)

    def handle(self, request: Request) -> None:
        publish = requests.decode_publish(request.body)
        header = batch.read_header(publish.batch)
        group_id = group_of(self._context, header)
        if self._router.leading(group_id) is None and self._admission.must_wait(
            request, group_id, sender=header.producer, timeout_ms=publish.timeout_ms
        ):
            return
        group = self._router.lead_partition(request, group_id, header.queue, header.partition)
        if group is None:
            return
        check_in_service(self._context.metadata, group, header.queue)  # Refuses a standby queue.
        if header.producer:
            self._coalescer.flush_producer(header)
        # The stamp is the command's header, with the queue, partition and offsets.
        stamp, body = command_of(self._context, publish.batch, header, group)
        if publish.gap:
            stamp = with_gap(stamp, header, publish.gap)
        if publish.is_copy:
            stamp = as_copy(stamp)
        acks = publish.acks
        if acks == requests.ACKS_QUEUE:
            acks = requests.ACKS_NAMES.index(self._context.metadata.acks(header.queue))
        arrived, timeout = self._context.now(), publish.timeout_ms * 1_000
        deadline = Micros(arrived + timeout) if timeout else NEVER
        accepted = _AcceptedPublish(request, group, header, stamp, body, acks, deadline)
        spacing = self._spacing(header, request.user_id) if request.user_id else 0
        start = partial(self._await_admission, accepted)
        self._pacer.submit(PacedPublish(header.queue, header.partition, len(body), arrived, timeout, spacing, start))

    def _await_admission(self, publish: _AcceptedPublish) -> None:
        propose, sender = partial(self._propose, publish), publish.header.producer
        self._admission.submit(publish.group, propose, sender=sender, size=len(publish.body), deadline=publish.deadline)

    def _propose(self, publish: _AcceptedPublish, refusal: Busy | None) -> None:
        group, done = publish.group, partial(self._finish, publish)
        if refusal is not None:
            done(refusal, None)
            return
        timeout = None
        if publish.deadline != NEVER:
            # An entry that is appended just before the deadline would get its response too late.
            left = publish.deadline - self._context.now()
            timeout = Micros(left - min(group.window.commit_us, left // 2))
        header, user = publish.header, publish.request.user_id
        rest: list[Command] = []
        if user and _needs_claim(group, header, user):
            rest.append(Command(encode_claim(user, header.producer, header.queue, header.partition), b""))
        group.propose(publish.stamp, publish.body, done, timeout=timeout, rest=rest, when=_WAITS_FOR[publish.acks])

    def _finish(self, publish: _AcceptedPublish, reply: object, position: LogPosition | None) -> None:
        self._pacer.finished(publish.header.queue, publish.header.partition, len(publish.body))
        answer_with(publish.request, partial(self._respond, publish))(reply, position)

    def _respond(self, publish: _AcceptedPublish, reply: object, position: LogPosition) -> None:
        header = publish.header
        known = Published(requests.NO_OFFSET, header.count, duplicate=False)
        if publish.acks == requests.ACKS_QUORUM:
            assert isinstance(reply, Published)
            known = reply
        if not known.duplicate:
            self._stats.published(header.queue, header.partition, header.count, header.payload_bytes)
        answer = requests.Published(
            publish.group.group, header.partition, known.base_offset, header.count, publish.acks, known.duplicate,
            position.term, position.index, position.chain,
            tuple((at, Offset(first)) for at, first in known.repeated),
        )  # fmt: skip
        publish.request.answer(FrameKind.PUBLISHED, *requests.encode_published(answer))

    def _spacing(self, header: batch.Header, user_id: int) -> int:
        """The pause after this batch that spends this node's share of a rate quota evenly; 0 without one."""
        micros = _quota_us(self._context, header, user_id)
        if not micros:
            return 0
        nodes = len(self._context.host.identity.members)
        micros = int(micros / max(self.neighbours.led_share(header.queue), 1 / nodes))
        micros = min(micros, SPACING_US_MAX)
        # Jitter, because a client's batches reach all leaders at the same time.
        return micros * 3 // 4 + self._context.environment.entropy.below(micros // 2 + 1)


def _needs_claim(group: Group, header: batch.Header, user: int) -> bool:
    """Whether the batch is of a producer that was never opened, and that the group does not know as this user's."""
    if header.epoch or not header.producer or user == NODE_USER:
        return False
    return machine_of(group).owners.producer(header.queue, header.partition, header.producer) != user


def _usage(context: NodeContext) -> Iterator[PartitionUse]:
    """The counters of this node's partitions of the users' queues that may have changed."""
    metadata = context.metadata.machine
    found = map(metadata.queue_by_name, SYSTEM_QUEUES) if metadata else ()
    system = {each.queue for each in found if each is not None}
    machines = [
        (group.machine, group.leading)
        for group in context.host.groups.values()
        if isinstance(group.machine, QueueMachine)
    ]
    queues: dict[QueueId, None] = {}
    for machine, _ in machines:
        changed = machine.take_changed("neighbours")
        queues |= dict.fromkeys(machine.active_queues() if changed is None else changed)
    for queue in queues:
        # A replica that lags may still have a deleted queue, and nothing would forget it again.
        if queue in system or (metadata and metadata.was_deleted(queue)):
            continue
        for machine, is_led in machines:
            for partition in machine.partitions_of(queue):
                consumed = sum(2 * each.settled + each.in_flight_messages for each in partition.subscriptions.values())
                # A byte counts when it is published, and again when it is consumed.
                moved_bytes = 2 * partition.sizes.end_position - partition.backlog.message_bytes
                if operations := partition.published + consumed:
                    yield PartitionUse(queue, moved_bytes, operations, is_led)


def _quota_us(context: NodeContext, header: batch.Header, user_id: int) -> int:
    """The microseconds in which the tightest rate quota of the queue or the user allows this batch."""
    metadata = context.metadata.machine
    if header.payload_bytes < SPACED_BYTES_MIN or metadata is None or not metadata.directory.quotas:
        return 0
    directory, queue = metadata.directory, metadata.queue_by_id(header.queue)
    subjects = [f"queue:{queue.name}"] if queue else []
    subjects += [f"user:{name}" for name, each in directory.accounts.items() if each.id == user_id]
    rates = [
        pair
        for row in filter(None, map(directory.quotas.get, subjects))
        for pair in ((header.count, row.messages_per_second), (header.payload_bytes, row.bytes_per_second))
    ]
    return max((amount * SECOND // rate for amount, rate in rates if rate), default=0)


def group_of(context: NodeContext, header: batch.Header | AppendCondition) -> GroupId:
    """The group that hosts the batch's partition. Raises: QueueNotFound."""
    group = context.metadata.group_of(header.queue, header.partition)
    if header.queue in context.metadata.closed:  # It has left for another cluster, or is arriving.
        raise context.metadata.closed_error(header.queue)
    if group is None:
        raise QueueNotFound(
            f"partition {header.partition} of queue {header.queue} was not found: the queue was "
            "deleted, or never created"
        )
    return group


def command_of(context: NodeContext, data: Buffer, header: batch.Header, group: Group | None = None) -> Command:
    """Verify a batch and build its command. One that `group` has stored may exceed a limit that was lowered since.

    Raises: ProtocolError, InvalidArgument, MessageTooLarge.
    """
    batch.verify(data, header)
    if header.max_due > context.environment.clock.wall() + DELAY_US_MAX:
        raise InvalidArgument(f"deliver_at must be at most {DELAY_US_MAX // SECOND} seconds from now")
    limit = context.metadata.max_message_bytes(header.queue)
    if header.body_bytes > limit and not (group and machine_of(group).has_passed(header)):
        largest = max(batch.column(data, header, "body_length") or (0,))
        if largest > limit:
            raise MessageTooLarge(
                f"a message of {largest} bytes is too large: queue {header.queue} allows "
                f"{limit} (max_message_bytes); store it elsewhere and send a reference"
            )
    body = bytes(data) if len(data) < _COPY_BELOW_BYTES else data
    return Command(batch.encode_stamp(header.queue, header.partition, Offset(0), header.count), body)
