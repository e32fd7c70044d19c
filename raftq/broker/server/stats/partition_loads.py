"""Measures the bytes and traffic of partitions, and the free space of nodes, for planning partition moves.

Every node reports the traffic that it has served, also of partitions that have since moved or got
another leader. So a move does not change what the next plan sees.
"""

from collections import Counter
from typing import Final, NamedTuple

from raftq.base.ids import Micros, PartitionNumber, QueueId
from raftq.base.limits import SECOND
from raftq.base.placement.partitions import Part
from raftq.base.wire import operations as ops
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.partition import Partition
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.rates import WINDOW_SECONDS, RateCounters

_WINDOW_US: Final = WINDOW_SECONDS * SECOND
_WINDOWS: Final = 12
"""Traffic is a moving average over about this many windows."""
_TRAFFIC_MIN: Final = 0.05
_PAGE_PARTITIONS: Final = 2_000


class MeasuredLoads(NamedTuple):
    """The measurements of a cluster, without its nodes that are down.

    `traffic` is published plus delivered messages per second.
    """

    stored_bytes: Counter[Part]  # A `Part` is a queue and a partition number.
    traffic: Counter[Part]
    free_bytes: dict[str, int]


def stored_bytes(partition: Partition) -> int:
    """About what a move copies. Settled messages that are still retained count at the average size."""
    sizes, end = partition.sizes, partition.next_offset
    count = partition.published or 1
    settled = min(partition.bounds.truncatable, count)
    needed = sizes.between(partition.bounds.needed_from, end) if partition.bounds.needed_from < end else 0
    # `end_position` is the size of all messages so far.
    return needed + sizes.end_position * settled // count


class PartitionLoads:
    """Collects the measurements of all nodes, and reports this node's (the operation `partition_loads`)."""

    def __init__(self, context: NodeContext, calls: NodeCalls, rates: RateCounters) -> None:
        self._context = context
        self._calls = calls
        self._rates = rates
        self._averages: dict[Part, float] = {}
        self._averaged_at = context.now()

    def tick(self, now: Micros) -> None:
        """Called a few times a second."""
        if now - self._averaged_at >= _WINDOW_US:
            self._averages, self._averaged_at = self._traffic(), now

    def _traffic(self) -> dict[Part, float]:
        share = min((self._context.now() - self._averaged_at) / _WINDOW_US, 1) / _WINDOWS
        found = {key: rate * (1 - share) for key, rate in self._averages.items() if rate >= _TRAFFIC_MIN}
        for key, rates in self._rates.by_partition().items():
            found[key] = found.get(key, 0) + (rates.published + rates.delivered) * share
        return found

    async def measure(self, queues: range | None = None) -> MeasuredLoads:
        """Measure all queues, or those with these ids. Raises: RaftqError if a linked node is silent."""
        loads, own = MeasuredLoads(Counter(), Counter(), {}), self._context.config.name
        for node in (own, *self._context.host.links.up()):
            start: int | None = queues.start if queues else 0
            while start is not None:
                request = ops.PARTITION_LOADS(start=start, stop=queues.stop if queues else None)
                page = await (self._calls.call(request) if node == own else self._calls.peer(node, request))
                for queue, number, size, traffic in page["partitions"]:
                    key = (QueueId(queue), PartitionNumber(number))
                    loads.stored_bytes[key] = max(loads.stored_bytes[key], size)
                    loads.traffic[key] += traffic
                loads.free_bytes[node], start = page["free_bytes"], page["next"]
        return loads

    @serves(ops.PARTITION_LOADS)
    async def _partition_loads(self, _call: ServerCall, fields: ops.GetLoads) -> ops.LoadPage:
        metadata, groups = self._context.metadata.machine, self._context.host.groups
        traffic, seen = self._traffic(), 0
        is_full = any(group.log.is_full for group in groups.values())
        free = 0 if is_full else self._context.environment.disk.free_bytes()
        page: ops.LoadPage = {"partitions": [], "free_bytes": free, "next": None}
        for queue in metadata.queues_after(fields["start"] - 1) if metadata else ():
            if queue.queue >= (fields["stop"] or queue.queue + 1):
                break
            if seen >= _PAGE_PARTITIONS:
                page["next"] = queue.queue
                break
            seen += len(queue.groups)
            machines = [groups[g].machine for g in dict.fromkeys(queue.groups) if g in groups]
            sizes = {
                partition.number: stored_bytes(partition)
                for machine in machines
                if isinstance(machine, QueueMachine)
                for partition in machine.partitions_of(queue.queue)
            }
            for number in map(PartitionNumber, range(len(queue.groups))):
                row = (sizes.get(number, 0), round(traffic.get((queue.queue, number), 0)))
                if any(row):
                    page["partitions"].append((queue.queue, number, *row))
        return page
