"""Handles PUBLISH: one batch becomes one command, with its bytes unchanged.

Small batches without delivery options try `coalesce.py` first. This handler verifies the checksum, columns
and limits; the leader's admission of log entries checks the sequence, detects duplicates and assigns the
offset. `acks` decides only when the response is sent. Below a quorum, the response has no offset.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftq.base import batch
from raftq.base.batch.conditions import AppendCondition
from raftq.base.ids import NEVER, GroupId, Micros, Offset, QueueId
from raftq.base.limits import DELAY_US_MAX, SECOND
from raftq.base.security.permissions import SYSTEM_QUEUES
from raftq.base.wire import requests
from raftq.base.wire.frames import FrameKind
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.producing.gaps import with_gap
from raftq.broker.queue.replies import Published
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.handlers.coalesce import PublishCoalescer
from raftq.broker.server.handlers.neighbours import NeighbourWatch, PartitionUse
from raftq.broker.server.handlers.overload.admission import WriteAdmission
from raftq.broker.server.handlers.pacing import SPACED_BYTES_MIN, SPACING_US_MAX, PacedPublish, PublishPacer
from raftq.broker.server.handlers.standbys import check_in_service
from raftq.broker.server.routing.answering import answer_with
from raftq.broker.server.routing.request import Request
from raftq.broker.server.routing.router import Router
from raftq.broker.server.stats.node_stats import NodeStats
from raftq.errors import Busy, InvalidArgument, MessageTooLarge, QueueNotFound
from raftq.log.host import APPLIED, SYNCED, TAKEN, Group, LogPosition
from raftq.log.machine import Buffer
from raftq.log.raft import Command

_WAITS_FOR: Final = {requests.ACKS_NONE: TAKEN, requests.ACKS_LEADER: SYNCED, requests.ACKS_QUORUM: APPLIED}

_COPY_BELOW_BYTES = 16 * 1024
"""Smaller batches are copied: kept as slices they would pin the receive chunk."""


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
        group.propose(publish.stamp, publish.body, done, timeout=timeout, when=_WAITS_FOR[publish.acks])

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
