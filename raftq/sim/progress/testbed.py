"""A simulated cluster whose links, disks and processes can be made slow, for the progress and fleet modes."""

import asyncio
import collections
import itertools
from collections.abc import Coroutine, Iterable
from typing import Any

from raftq.base.ids import Micros
from raftq.client.client import AsyncClient
from raftq.sim.deployment.cluster import SimCluster
from raftq.sim.deployment.setup import OPEN, ClusterSetup
from raftq.sim.environment.entropy import generator
from raftq.sim.environment.loop import MICROS, SimLoop
from raftq.sim.environment.network import Fabric
from raftq.sim.environment.slow_link import SimSlowLink
from raftq.sim.environment.throttle import CpuThrottle
from raftq.sim.progress.conditions import Conditions, bytes_per_second
from raftq.sim.progress.phases import FAILURE_SECONDS, Outcome, TermCounts

STALLED_SYNCS = 1_000


class SimTestbed:
    """The `Testbed` of the simulator."""

    def __init__(
        self,
        loop: SimLoop,
        seed: int,
        conditions: Conditions,
        setup: ClusterSetup = OPEN,
        *,
        buffer_bytes: int | None = None,
    ) -> None:
        self.cluster = cluster = SimCluster(
            loop,
            seed,
            nodes=conditions.nodes,
            clients=2,
            groups=conditions.groups,
            setup=setup,
            buffer_bytes=buffer_bytes,
        )
        self._conditions = conditions
        self._choose = generator(seed, "slowness")
        self._throttles = {node: CpuThrottle(loop, cluster.machine(node)) for node in cluster.nodes}
        self._hosts = {host: cluster.machine(host).start() for host in cluster.clients}

    def start(self) -> None:
        self.cluster.start()

    def new_client(self, host: str, timeout: float) -> AsyncClient:
        process, environment = self._hosts[host]
        return process.call(AsyncClient, self.cluster.url_for(host), outside=environment, timeout=timeout)

    def spawn(self, host: str, work: Coroutine[Any, Any, Outcome]) -> "asyncio.Future[Outcome]":
        return self._hosts[host][0].spawn(work)

    async def leaders(self) -> dict[int, str]:
        groups = self.cluster.monitor.highest_term
        return {group: node for group in groups if (node := self.cluster.leader(group))}

    async def terms(self) -> dict[int, TermCounts]:
        highest, handed_over = self.cluster.monitor.highest_term, self.cluster.monitor.handed_over
        transfers = collections.Counter(group for group, term in handed_over if term < highest[group])
        return {group: TermCounts(term - transfers[group], transfers[group]) for group, term in highest.items()}

    def fail(self, node: str, failure: str) -> None:
        cluster, micros = self.cluster, Micros(FAILURE_SECONDS * MICROS)
        cluster.loop.record(failure, node)
        if failure == "kill":
            cluster.kill(node)
        elif failure == "freeze":
            self._throttles[node].block(micros)
        elif failure == "cut":
            cluster.fabric.partition([node], [other for other in cluster.nodes if other != node])
        else:
            cluster.machine(node).disk.stall(micros, times=STALLED_SYNCS)

    def heal(self) -> None:
        self.cluster.fabric.heal()
        self.cluster.end_stalls()
        for node in self.cluster.nodes:
            if not self.cluster.machine(node).is_up:
                self.cluster.restart(node)

    def slow_down(self) -> None:
        cluster, nodes, conditions = self.cluster, self.cluster.nodes, self._conditions
        cluster.loop.record(f"slow: {conditions}")
        self._set_links(conditions)
        if conditions.sync:  # The seconds that a sync takes.
            for node in nodes[: conditions.slow_disks or None]:
                delay = Micros(round(conditions.sync * MICROS))
                cluster.machine(node).disk.slow_down(delay, self._throttles[node].block)
        if gap := round(conditions.gap * MICROS):  # A starved node's pause between bursts of CPU.
            period = round(conditions.cpu_period * MICROS)
            for node in nodes[: conditions.starved or None]:
                self._throttles[node].start_bursts(
                    burst_us=period - gap, gap_us=gap, after_us=self._choose.randrange(period)
                )

    def speed_up(self) -> None:
        cluster = self.cluster
        cluster.loop.record("fast again")
        self._set_links(Conditions())
        for node, throttle in self._throttles.items():
            cluster.machine(node).disk.slow_down(Micros(0), throttle.block)
            throttle.end_bursts()

    def _set_links(self, conditions: Conditions) -> None:
        """Each pair of nodes has a link of its own. A client has one for all nodes."""
        nodes, fabric = self.cluster.nodes, self.cluster.fabric
        for source, target in itertools.permutations(nodes, 2):
            fabric.lines[source, target] = _slow_link(conditions, conditions.mbit, conditions.round_trip)
        for client in self.cluster.clients:
            set_client_link(fabric, conditions, client, nodes)


def set_client_link(fabric: Fabric, conditions: Conditions, host: str, nodes: Iterable[str]) -> None:
    """Give a client host one link in each direction, which it uses for all these nodes."""
    mbit, round_trip = conditions.client_mbit, conditions.client_round_trip
    up, down = _slow_link(conditions, mbit, round_trip), _slow_link(conditions, mbit, round_trip)
    for node in nodes:
        fabric.lines[host, node], fabric.lines[node, host] = up, down


def _slow_link(conditions: Conditions, mbit: float, round_trip: float) -> SimSlowLink:
    return SimSlowLink(
        delay_us=round(round_trip * MICROS / 2),
        bytes_per_second=bytes_per_second(mbit),
        buffer_bytes=conditions.buffer_bytes(mbit, round_trip),
    )
