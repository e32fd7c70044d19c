"""Handles COMMIT: a transaction is one proposal, whose commands enter one entry or none.

This handler checks that every batch belongs to the requested group; the leader's admission of log entries
checks the rest. A conflict, which is a failed condition on a key's version (its last offset), enters no log,
so it is reported only once a quorum has confirmed that this node still leads.

A transaction cannot span Raft groups, so the planner of partition moves must keep the queues of a transaction together.
The handler therefore tells the metadata group which queues are used together, if it does not know that yet.

A COMMIT whose partitions have moved is relayed under guest sessions (`move_relay.py`), or aborted if they are now in
different groups.

Rules for relaying:

1. The guest in the transaction's lowest partition stores its reply, so that every attempt finds it.
   Once that guest exists, it is used even in the session's own group.
2. An abort is a nack under the transaction's number, by that guest first. It fails if an attempt was
   applied, and makes later attempts fail.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from raftq.base.batch import KEYS, Header, read_header
from raftq.base.batch.conditions import AppendCondition, encode_conditions
from raftq.base.ids import GroupId, QueueId, SessionId
from raftq.base.task_groups import finish_all
from raftq.base.wire import operations as ops
from raftq.base.wire import requests
from raftq.base.wire.frames import FrameKind
from raftq.base.wire.requests import Commit, SubscriptionAcks
from raftq.broker.metadata import encode, queue_lifecycle
from raftq.broker.metadata.commands import MAX_TRANSACTION_QUEUES, RecordTransaction
from raftq.broker.queue.commands import CommandSender, layout
from raftq.broker.queue.commands.core import encode_commit
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.moving.guests import guest_id
from raftq.broker.queue.replies import Committed
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.handlers.move_relay import Key, RelayCaller, RequestRelay, attached, deleted
from raftq.broker.server.handlers.publish import command_of, group_of
from raftq.broker.server.handlers.write_admission import WriteAdmission
from raftq.broker.server.routing.node_calls import NodeCalls
from raftq.broker.server.routing.request import EarlyResponse, Request, answer_with
from raftq.broker.server.routing.router import Router
from raftq.broker.server.stats.hosted_partitions import check_in_service
from raftq.broker.server.stats.node_stats import NodeStats
from raftq.errors import Busy, Conflict, CrossGroupTransaction, TransactionAborted
from raftq.log.host import Group, LogPosition
from raftq.log.host.proposals import PreparingCallback
from raftq.log.machine import Buffer

_REPORTS_MAX: Final = 64
"""In flight at a time. A report that is skipped or fails is made with the next such transaction."""


def reach_of(acks: Sequence[SubscriptionAcks], batches: Sequence[Header | AppendCondition]) -> int:
    """Classify the partition numbers that a transaction spans: one, the same ones in each queue, or any.

    Messages without a key can go to any partition of the group, so their number is ignored.
    """
    acked = [{item[0] for item in each.items} for each in acks]
    # An `AppendCondition` checks a key's last offset, so it counts as keyed.
    keyed = {each.partition for each in batches if isinstance(each, AppendCondition) or each.flags & KEYS}
    if len(keyed.union(*acked)) <= 1:
        return queue_lifecycle.ONE_NUMBER
    if acked and keyed <= acked[0] and all(each == acked[0] for each in acked):
        return queue_lifecycle.SAME_NUMBERS
    return queue_lifecycle.ANY_NUMBERS


class TransactionUseReporter:
    """Reports the transactions that a queue group's leader commits."""

    def __init__(self, context: NodeContext, calls: NodeCalls) -> None:
        self._context = context
        self._calls = calls
        self._in_flight: set[RecordTransaction] = set()

    def committed(self, acks: Sequence[SubscriptionAcks], batches: Sequence[Header | AppendCondition]) -> None:
        machine = self._context.metadata.machine
        if machine is None:
            return
        queues = sorted({each.queue for each in acks} | {each.queue for each in batches})
        reach = reach_of(acks, batches)
        if not queues or (len(queues) == 1 and reach == queue_lifecycle.ONE_NUMBER):
            return
        if not queue_lifecycle.is_transaction_recorded(machine.transaction_use, queues, reach):
            # Consecutive parts share a queue, so the metadata links them all.
            for first in range(0, max(len(queues) - 1, 1), MAX_TRANSACTION_QUEUES - 1):
                self._report(queues[first : first + MAX_TRANSACTION_QUEUES], reach)

    def _report(self, queues: list[QueueId], reach: int) -> None:
        command = RecordTransaction(tuple(queues), reach)
        if command in self._in_flight or len(self._in_flight) >= _REPORTS_MAX:
            return
        self._in_flight.add(command)
        fields = ops.PROPOSE_METADATA(command=encode(command))
        self._calls.send(fields, lambda _: self._in_flight.discard(command))


def separated(commit: Commit) -> TransactionAborted:
    return TransactionAborted(
        "a move has put the transaction's partitions into different groups. Nothing of it was "
        "applied; receive again and retry. Queues that were created with colocate_with move together",
        failed=tuple((acks.queue, *item) for acks in commit.acks for item in acks.items),
    )


def was_aborted(machine: QueueMachine, commit: Commit) -> bool:
    """Whether the reply that is stored under the commit's number is a guest session's abort."""
    session = machine.session(commit.session)
    return bool(session and session.guest and session.replies[commit.number][0] == layout.NACK)


class RelayedCommit:
    """One COMMIT request of a client, in a group that a move concerns."""

    def __init__(
        self, relay: RequestRelay, group: Group, request: Request, commit: Commit, published: list[Key]
    ) -> None:
        self._relay = relay
        self._group = group
        self._request = request
        self._commit = commit
        acked = [(acks.queue, item.partition) for acks in commit.acks for item in acks.items]
        self._keys = sorted({*published, *acked})

    def is_local(self) -> bool:
        """Whether it is for the session that it names, and not for a guest of that session."""
        relay, group, machine = self._relay, self._group, machine_of(self._group)
        session = machine.session(self._commit.session)
        if session is None or session.guest or self._commit.number in session.replies:
            return True
        for key in self._keys:
            # The partition is not served here, but the client expects it here because of a move.
            if machine.next_offset(*key) is None and relay.is_from(group, *key):
                return False
        origin = relay.origin(group)  # Identifies this cluster and group in its guests' ids.
        return not any(machine.session_exists(guest_id(origin, session.id, *key)) for key in self._keys[:1])

    async def run(self, commit_here: Callable[[], bool]) -> None:
        """Relay the commit, with retries. Each attempt first tries `commit_here`, which says if it served it."""

        async def attempt() -> None:
            if not commit_here():
                await self._attempt()

        await self._relay.retry(attempt)

    async def _attempt(self) -> None:
        relay, commit, lowest = self._relay, self._commit, self._keys[0]
        # The attachment numbers the session's connection, and fences older ones.
        caller = relay.caller(self._group, commit.session, commit.attachment)
        targets = {key: self._locate(key) for key in self._keys}
        if len(set(targets.values())) > 1 and await self._abort(caller, targets[lowest], lowest):
            acked = {(acks.queue, item.partition) for acks in commit.acks for item in acks.items}
            others = [key for key in self._keys[1:] if key in acked]
            await finish_all(self._abort(caller, targets[key], key) for key in others)
            raise separated(commit)

        async def send(guest: SessionId) -> memoryview:
            relayed = commit._replace(group=targets[lowest], session=guest)
            parts = requests.encode_commit(relayed)
            return await relay.send(self._request, FrameKind.COMMIT, *parts)

        body = await relay.as_guest(caller, targets[lowest], lowest, send)
        reply = requests.decode_committed(body)
        if targets[lowest] != commit.group:
            reply = reply._replace(group=targets[lowest])
        self._request.answer(FrameKind.COMMITTED, *requests.encode_committed(reply))

    def _locate(self, key: Key) -> GroupId:
        if (found := self._relay.locate(self._group, *key)) is None:
            raise deleted(key[0])
        return found

    async def _abort(self, caller: RelayCaller, target: GroupId, key: Key) -> bool:
        """Requeue the transaction's messages in one partition. False if it was committed there."""
        return await self._relay.as_guest(caller, target, key, partial(self._nack, target, key))

    async def _nack(self, target: GroupId, key: Key, guest: SessionId) -> bool:
        commit = self._commit
        items: list[tuple[str, int, int, int]] = [
            (acks.subscription, item.delivery, item.start, item.stop)
            for acks in commit.acks
            for item in acks.items
            if (acks.queue, item.partition) == key
        ]
        fields = ops.ABORT_AS_GUEST(
            group=target, queue=key[0], partition=key[1], session=guest,
            attachment=commit.attachment, number=commit.number, wanted=commit.wanted, items=items,
        )  # fmt: skip
        return (await self._relay.call(fields))["aborted"]


class TransactionHandler:
    """Handles COMMIT. A transaction that stores no messages may use the disk's reserve."""

    def __init__(
        self,
        context: NodeContext,
        router: Router,
        calls: NodeCalls,
        stats: NodeStats,
        relay: RequestRelay,
        admission: WriteAdmission,
    ) -> None:
        self._admission = admission
        self._relay = relay
        self._proposed: dict[tuple[GroupId, int, int], int] = {}
        """The number of attempts in flight, by group, session and command number."""
        self._context = context
        self._router = router
        self._stats = stats
        # Tells the metadata which queues must stay in one group.
        self._use = TransactionUseReporter(context, calls)
        router.serve(FrameKind.COMMIT, self.handle)

    def handle(self, request: Request) -> None:
        decoded = requests.decode_commit(request.body)
        group_id = self._router.queue_group(decoded.group)
        headers = [read_header(data) for data in decoded.batches]
        parts: list[Header | AppendCondition] = [*headers, *decoded.conditions]
        # Check before forwarding: only the metadata leader can confirm that a queue is missing.
        for part in parts:
            group_of(self._context, part)
        group = self._router.leading(group_id)
        if group is None:
            if not (headers and self._admission.must_wait(request, group_id, sender=decoded.session)):
                self._router.forward(request, group_id)
            return
        moved, machine = self._context.metadata.placements, machine_of(group)
        has_moved = bool(moved) and (
            any(each.queue in moved for each in parts) or any(each.queue in moved for each in decoded.acks)
        )
        if not (has_moved or machine.has_moves):
            self._commit(group, request, decoded, headers)
            return
        published = [(each.queue, each.partition) for each in parts]
        relayed = RelayedCommit(self._relay, group, request, decoded, published)

        def commit_here() -> bool:
            # A guest session in another group knows nothing of an attempt that the session itself has in the log.
            is_proposed = (group_id, decoded.session, decoded.number) in self._proposed
            is_here = is_proposed or relayed.is_local()
            if is_here and request.user_id:
                self._router.check_owner(request)  # A partition may have returned meanwhile.
            if is_here:
                self._commit(group, request, decoded, headers)
            return is_here

        if not commit_here():
            attached(group, decoded.session, decoded.attachment)
            self._relay.serve_command(group, request, decoded, partial(relayed.run, commit_here))

    def _commit(self, group: Group, request: Request, decoded: requests.Commit, headers: list[Header]) -> None:
        machine = machine_of(group)
        # The session already has a reply to this command number.
        is_retry = machine.knows_number(decoded.session, decoded.number)
        if is_retry and was_aborted(machine, decoded):
            raise separated(decoded)
        parts: list[Header | AppendCondition] = [*headers, *decoded.conditions]
        partitions: set[tuple[int, int]] = set()
        for part in () if is_retry else parts:
            if (part.queue, part.partition) not in partitions:
                partitions.add((part.queue, part.partition))
                self._check_group(group, part)
        publishes = [command_of(self._context, *each) for each in zip(decoded.batches, headers, strict=True)]
        items = [
            (acks.queue, partition, acks.subscription, delivery, start, stop)
            for acks in decoded.acks
            for partition, delivery, start, stop in acks.items
        ]
        by = CommandSender(decoded.session, decoded.attachment, decoded.number, decoded.wanted)
        commit = encode_commit(by, items, [stamp for stamp, _ in publishes])

        def committed(reply: object, position: LogPosition) -> None:
            if not is_retry:
                if decoded.acks or len(partitions) > 1:
                    self._use.committed(decoded.acks, parts)
                for header in headers:
                    self._stats.published(header.queue, header.partition, header.count, header.payload_bytes)
                for queue, partition, subscription, _, start, stop in items:
                    self._stats.counts.settled(queue, partition, subscription, stop - start)
            if not request.is_answered:  # Otherwise it had an early response.
                request.answer(FrameKind.COMMITTED, *_response(reply, position))

        key, respond = ((group.group, decoded.session, decoded.number), answer_with(request, committed))

        def done(reply: object, position: LogPosition | None) -> None:
            self._proposed[key] -= 1
            if not self._proposed[key]:
                del self._proposed[key]
            if isinstance(reply, Conflict):
                group.read(lambda error, _: respond(error or reply, None))
            else:
                respond(reply, position)

        self._proposed[key] = self._proposed.get(key, 0) + 1
        conditions = encode_conditions(decoded.conditions)
        # `_prepare` encodes an early response, which can go out before the entry is applied.
        waiter = PreparingCallback(done, partial(_prepare, request), is_urgent=not items)
        stores_messages = bool(publishes) and not requests.is_probe(decoded)

        def propose(refusal: Busy | None) -> None:
            if refusal is None:
                group.propose(commit, conditions, waiter, rest=publishes, reserve=not stores_messages)
            else:
                done(refusal, None)

        if stores_messages:
            size = len(request.body)
            self._admission.submit(group, propose, sender=decoded.session, size=size, is_transaction=True)
        else:
            propose(None)

    def _check_group(self, group: Group, header: Header | AppendCondition) -> None:
        """Refuse with CrossGroupTransaction a partition of another group. Admission refuses a moving one."""
        found, machine = group_of(self._context, header), machine_of(group)
        key = (header.queue, header.partition)
        if found == group.group:
            check_in_service(self._context.metadata, group, header.queue)
        # A transit is the group's record of a partition that is moving or has left.
        if found == group.group or machine.transit(*key) or machine.next_offset(*key) is not None:
            return
        if not self._relay.is_from(group, *key):
            raise CrossGroupTransaction(
                f"queue {header.queue} is in group {found}, but the transaction is in group "
                f"{group.group}: create the queues with colocate_with"
            )


def _response(reply: object, position: LogPosition) -> list[Buffer]:
    assert isinstance(reply, Committed)
    batches = tuple(map(requests.PlacedBatch._make, reply.published))
    answer = requests.Committed(position.term, position.index, position.chain, batches)
    return requests.encode_committed(answer)


def _prepare(request: Request, reply: object, position: LogPosition) -> list[EarlyResponse]:
    if request.flush is None:
        return []
    return [EarlyResponse(request, FrameKind.COMMITTED, _response(reply, position))]
