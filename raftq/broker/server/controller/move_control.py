"""Builds the parts of the controller that measure, plan, watch and repair partition moves."""

from raftq.base.ids import Micros
from raftq.broker.server.context import NodeContext
from raftq.broker.server.controller.cluster_controller import ClusterController
from raftq.broker.server.controller.partition_moves import MoveMonitor
from raftq.broker.server.controller.partition_rebalance import PartitionSpreader
from raftq.broker.server.controller.placement_repair import PlacementRepair
from raftq.broker.server.controller.replica_search import ReplicaSearch
from raftq.broker.server.routing.dispatcher import OperationDispatcher
from raftq.broker.server.routing.node_calls import NodeCalls
from raftq.broker.server.routing.router import Router
from raftq.broker.server.stats.group_health import GroupHealth
from raftq.broker.server.stats.node_stats import NodeStats
from raftq.broker.server.stats.partition_loads import PartitionLoads


class MoveControl:
    """Owns those parts, and ticks them in the order in which they use each other's results."""

    def __init__(
        self,
        context: NodeContext,
        router: Router,
        dispatcher: OperationDispatcher,
        calls: NodeCalls,
        controller: ClusterController,
        stats: NodeStats,
        health: GroupHealth,
        search: ReplicaSearch,
    ) -> None:
        self.loads = dispatcher.add(PartitionLoads(context, calls, stats.counts))
        self.watch = MoveMonitor(context, router, calls, health)
        # After a forced recovery, it makes exactly one group serve each partition.
        self._repair = dispatcher.add(PlacementRepair(context, router, calls, search))
        # Plans and starts the moves of a rebalance.
        self.spreader = PartitionSpreader(
            context, router, calls, self.loads, self.watch, controller.are_replicas_placed
        )
        context.events.tick.listen(self._tick)

    def _tick(self, now: Micros) -> None:
        self.loads.tick(now)
        self.watch.tick(now)
        self._repair.tick(now)
        self.spreader.tick(now)
