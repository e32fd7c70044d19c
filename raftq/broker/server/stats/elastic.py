"""Decides how many partitions of an elastic queue take keyless messages.

An elastic queue is one with `min_partitions`. Clients get the number with the queue's routes.

All partitions exist from the start and keys are spread over all of them, so no key ever moves.
Keyless messages use few partitions at low load, which keeps more order and makes larger batches,
and more at high load. Each node reports its publish rate per queue to the others (`node_stats.py`), and
any node sums those on request; the result is not stored. A wrong or unstable count affects only
balance and never loses a message.
"""

from collections.abc import Callable
from typing import Final

from raftq.base.ids import PartitionNumber, QueueId
from raftq.broker.metadata import Queue
from raftq.broker.presence.facts import BACKLOG, DEMAND, key, rounded
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.server.context import NodeContext
from raftq.broker.server.stats.hosted import hosted, numbers_in
from raftq.broker.server.stats.rates import RateCounters

MESSAGE_BYTES: Final = 1_000
"""The overhead charged per message, in bytes. Batches are not charged: their number depends on the
number of open partitions, which would create a feedback loop.
"""

_UTILIZATION: Final = 0.8
"""The utilization of the open partitions at which another one opens."""


class ElasticPartitions:
    """Measures the load of elastic queues on this node and sums it over the cluster."""

    def __init__(self, context: NodeContext, total: Callable[[str], float]) -> None:
        self._context = context
        self._total = total
        self._accepted = RateCounters(context.now)

    def second_passed(self) -> None:
        self._accepted.second_passed()
        self._accepted.take_totals()  # Only the rates are used.

    def published(self, queue: QueueId, messages: int, size: int) -> None:
        """Count accepted messages of `size` bytes in total."""
        if self._context.metadata.is_elastic(queue):
            self._accepted.published(queue, PartitionNumber(0), size + messages * MESSAGE_BYTES)

    def facts(self) -> dict[str, float]:
        """The publish rates in bytes per second, and the backlogs of the partitions led here."""
        rates = self._accepted.by_partition()
        facts = {key(DEMAND, queue): rounded(each.published) for (queue, _), each in rates.items()}
        for queue in self._context.metadata.sized_queues:
            if backlog := self._backlog(queue):
                facts[key(BACKLOG, queue.queue)] = backlog
        return facts

    def _backlog(self, queue: Queue) -> int:
        return sum(
            partition.backlog.message_bytes
            for group in map(self._context.host.groups.get, dict.fromkeys(queue.groups))
            if group is not None and group.leading and isinstance(group.machine, QueueMachine)
            for partition in hosted(group.machine, queue.queue, numbers_in(queue, group.group))
        )

    def open_partitions(self, queue: Queue) -> int:
        """The number of partitions, counted from 0, that keyless messages should use now."""
        existing = len(queue.groups)
        least: int = queue.config.get("min_partitions", 0)
        if not least:
            return existing
        if size := queue.config.get("partition_size"):
            least = max(least, int(self._total(key(BACKLOG, queue.queue)) / (_UTILIZATION * size)) + 1)
        demand = self._total(key(DEMAND, queue.queue))
        capacity = _UTILIZATION * self._context.config.tuning.partition_bytes
        return min(max(int(demand / capacity) + 1, least), existing)
