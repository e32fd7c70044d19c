"""A simulated operator who replaces a node that has lost its data directory.

The operator is not a simulated process. It sends the request to all running nodes, and retries
until one accepts. It does not track the replacement's progress; `is_done` reads the nodes'
metadata.
"""

from collections.abc import Sequence
from typing import Any, Protocol

from raftq.base.ids import Micros
from raftq.base.wire.frames import FrameKind
from raftq.broker.server import Node
from raftq.sim.environment.loop import SimLoop

RETRY_US = Micros(500_000)


class OperatedCluster(Protocol):
    """What an operator can see of a cluster, and request from it."""

    loop: SimLoop
    nodes: Sequence[str]
    removed: set[str]
    servers: dict[str, Node]

    def serving(self) -> list[str]: ...

    def control(self, node: str, **fields: Any) -> list[int]: ...


class ReplacementOperator:
    """The operator of one simulated cluster."""

    def __init__(self, cluster: OperatedCluster) -> None:
        self._cluster = cluster
        self._pending: dict[str, bool] = {}

    def replace(self, node: str) -> None:
        """Keep requesting the node's replacement until the cluster accepts it."""
        self._cluster.loop.record("shall be replaced", node)
        if node not in self._pending:
            self._pending[node] = True
            self._request(node, [])

    def _request(self, node: str, responses: list[list[int]]) -> None:
        cluster = self._cluster
        server = cluster.servers.get(node)
        # The response may be lost, and retries are then refused because the node is up.
        is_member = server is not None and server.host.identity.state == "active"
        if [FrameKind.CONTROLLED] in responses or is_member:
            del self._pending[node]
            cluster.loop.record("is being replaced", node)
            return
        peers = [name for name in cluster.serving() if name != node]
        responses = [cluster.control(name, do="replace_node", name=node) for name in peers]
        cluster.loop.call_after(RETRY_US, self._request, node, responses)

    def is_pending(self, node: str) -> bool:
        """Whether the node's replacement is requested but not yet accepted."""
        return node in self._pending

    @property
    def is_done(self) -> bool:
        """Whether every node knows that all membership changes have finished."""
        if self._pending:
            return False
        machines = [server.metadata.machine for server in self._cluster.servers.values()]
        known = [machine.groups() for machine in machines if machine is not None]
        leaving = [group for groups in known for group in groups if group.leaving or group.target]
        return len(known) == len(self._cluster.nodes) - len(self._cluster.removed) and not leaving
