"""Handles COMMIT: a transaction is one proposal, whose commands enter one entry or none.

This handler checks that every batch belongs to the requested group; admission checks the rest.
"""

from raftq.batch import read_header
from raftq.errors import CrossGroupTransaction
from raftq.host import LogPosition
from raftq.ids import GroupId
from raftq.queue.commands.commit import encode_commit
from raftq.queue.machine import QueueMachine
from raftq.queue.replies import Committed
from raftq.server.context import NodeContext
from raftq.server.handlers.publish import command_of, group_of
from raftq.server.handlers.transaction_use import TransactionUseReporter
from raftq.server.routing.answering import answer_with
from raftq.server.routing.request import Request
from raftq.server.routing.router import Router
from raftq.server.stats.presence import NodeStats
from raftq.wire import transactions
from raftq.wire.frames import FrameKind


class TransactionHandler:
    """Handles COMMIT. A transaction without publishes frees space, so it may use the disk's reserve."""

    def __init__(self, context: NodeContext, router: Router, stats: NodeStats) -> None:
        self._context = context
        self._router = router
        self._stats = stats
        self._use = TransactionUseReporter(context, router)
        router.serve(FrameKind.COMMIT, self.handle)

    def handle(self, request: Request) -> None:
        decoded = transactions.decode_commit(request.body)
        group_id = self._router.queue_group(decoded.group)
        headers = [read_header(data) for data in decoded.batches]
        # Check before forwarding: only the leader of group 0 can confirm that a queue is missing.
        for header in headers:
            _check_group(group_id, group_of(self._context, header), header.queue)
        group = self._router.leading(group_id)
        if group is None:
            self._router.forward(request, group_id)
            return
        publishes = [
            command_of(self._context, *each) for each in zip(decoded.batches, headers, strict=True)
        ]
        items = [
            (acks.queue, partition, acks.subscription, delivery, start, stop)
            for acks in decoded.acks
            for partition, delivery, start, stop in acks.items
        ]
        by = (decoded.session, decoded.attachment, decoded.number, decoded.wanted)
        commit = encode_commit(*by, items, [stamp for stamp, _ in publishes])
        assert isinstance(group.machine, QueueMachine)
        is_retry = group.machine.knows_number(decoded.session, decoded.number)

        def committed(reply: object, position: LogPosition) -> None:
            assert isinstance(reply, Committed)
            batches = tuple(map(transactions.Placed._make, reply.published))
            if not is_retry:
                self._use.committed(decoded.acks, headers)
                for header in headers:
                    self._stats.published(
                        header.queue, header.partition, header.count, header.payload_bytes
                    )
                for queue, partition, subscription, _, start, stop in items:
                    self._stats.counts.settled(queue, partition, subscription, stop - start)
            answer = transactions.Committed(position.term, position.index, position.chain, batches)
            request.answer(FrameKind.COMMITTED, *transactions.encode_committed(answer))

        group.propose(
            commit, b"", answer_with(request, committed), rest=publishes, reserve=not publishes
        )


def _check_group(expected: GroupId, group: GroupId, queue: int) -> None:
    if group != expected:
        raise CrossGroupTransaction(
            f"queue {queue} is in group {group}, but the transaction is in group {expected}: "
            "create the queues with colocate_with"
        )
