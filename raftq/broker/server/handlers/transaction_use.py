"""Tells the metadata group which queues are used together in transactions.

A transaction cannot span Raft groups, so the planner of partition moves must keep such queues together. Only
what the metadata does not know yet is reported.
"""

from collections.abc import Sequence
from typing import Final

from raftq.base.batch import KEYS, Header
from raftq.base.batch.conditions import AppendCondition
from raftq.base.ids import QueueId
from raftq.base.wire import operations as ops
from raftq.base.wire.transactions import SubscriptionAcks
from raftq.broker.metadata import encode, transactions
from raftq.broker.metadata.commands import MAX_TRANSACTION_QUEUES, RecordTransaction
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.calls import NodeCalls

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
        return transactions.ONE_NUMBER
    if acked and keyed <= acked[0] and all(each == acked[0] for each in acked):
        return transactions.SAME_NUMBERS
    return transactions.ANY_NUMBERS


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
        if not queues or (len(queues) == 1 and reach == transactions.ONE_NUMBER):
            return
        if not transactions.is_recorded(machine.transaction_use, queues, reach):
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
