"""Handles COMMIT: a transaction is one proposal, whose commands enter one entry or none.

This handler checks that every batch belongs to the requested group; the leader's admission of log entries
checks the rest. A conflict, which is a failed condition on a key's version (its last offset), enters no log,
so it is reported only once a quorum has confirmed that this node still leads.
"""

from functools import partial

from raftq.base.batch import Header, read_header
from raftq.base.batch.conditions import AppendCondition, encode_conditions
from raftq.base.ids import GroupId
from raftq.base.wire import transactions
from raftq.base.wire.frames import FrameKind
from raftq.broker.queue.commands import CommandSender
from raftq.broker.queue.commands.commit import encode_commit
from raftq.broker.queue.replies import Committed
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.handlers.overload.admission import WriteAdmission
from raftq.broker.server.handlers.publish import command_of, group_of
from raftq.broker.server.handlers.relay.commits import RelayedCommit, separated, was_aborted
from raftq.broker.server.handlers.relay.sending import RequestRelay, attached
from raftq.broker.server.handlers.standbys import check_in_service
from raftq.broker.server.handlers.transaction_use import TransactionUseReporter
from raftq.broker.server.routing.answering import EarlyResponse, answer_with
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.request import Request
from raftq.broker.server.routing.router import Router
from raftq.broker.server.stats.node_stats import NodeStats
from raftq.errors import Busy, Conflict, CrossGroupTransaction
from raftq.log.host import Group, LogPosition
from raftq.log.host.proposals.predicted import PreparingCallback
from raftq.log.machine import Buffer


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
        decoded = transactions.decode_commit(request.body)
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

    def _commit(self, group: Group, request: Request, decoded: transactions.Commit, headers: list[Header]) -> None:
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
        stores_messages = bool(publishes) and not transactions.is_probe(decoded)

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
    batches = tuple(map(transactions.PlacedBatch._make, reply.published))
    answer = transactions.Committed(position.term, position.index, position.chain, batches)
    return transactions.encode_committed(answer)


def _prepare(request: Request, reply: object, position: LogPosition) -> list[EarlyResponse]:
    if request.flush is None:
        return []
    return [EarlyResponse(request, FrameKind.COMMITTED, _response(reply, position))]
