"""Applies conditions to the links, disks and processes of a simulated cluster."""

import itertools
import random

from raftq.ids import Micros
from raftq.sim.deployment.cluster import SimCluster
from raftq.sim.environment.line import Line
from raftq.sim.environment.loop import MICROS
from raftq.sim.environment.throttle import Throttle
from raftq.sim.progress.conditions import Conditions, bytes_per_second


class Slowness:
    """Begins and ends the conditions of one run."""

    def __init__(self, cluster: SimCluster, choose: random.Random) -> None:
        self.throttles = {
            node: Throttle(cluster.loop, cluster.machine(node)) for node in cluster.nodes
        }
        self._cluster = cluster
        self._choose = choose

    def begin(self, conditions: Conditions) -> None:
        cluster, nodes = self._cluster, self._cluster.nodes
        cluster.loop.trace.event(cluster.loop.now, "", f"slow: {conditions}")
        self._set_lines(conditions)
        if conditions.sync:
            for node in nodes[: conditions.slow_disks or None]:
                delay = Micros(round(conditions.sync * MICROS))
                cluster.machine(node).disk.slow_down(delay, self.throttles[node].block)
        if gap := round(conditions.gap * MICROS):
            period = round(conditions.cpu_period * MICROS)
            for node in nodes[: conditions.starved or None]:
                self.throttles[node].start_bursts(
                    burst_micros=period - gap,
                    gap_micros=gap,
                    after_micros=self._choose.randrange(period),
                )

    def end(self) -> None:
        cluster = self._cluster
        cluster.loop.trace.event(cluster.loop.now, "", "fast again")
        self._set_lines(Conditions())
        for node, throttle in self.throttles.items():
            cluster.machine(node).disk.slow_down(Micros(0), throttle.block)
            throttle.end_bursts()

    def _set_lines(self, conditions: Conditions) -> None:
        """Each pair of nodes has a link of its own. A client has one for all nodes."""
        nodes, lines = self._cluster.nodes, self._cluster.fabric.lines

        def line(mbit: float, round_trip: float) -> Line:
            return Line(
                delay_micros=round(round_trip * MICROS / 2),
                bytes_per_second=bytes_per_second(mbit),
                buffer_bytes=conditions.buffer_bytes(mbit, round_trip),
            )

        for source, target in itertools.permutations(nodes, 2):
            lines[source, target] = line(conditions.mbit, conditions.round_trip)
        for client in self._cluster.clients:
            up, down = (
                line(conditions.client_mbit, conditions.client_round_trip) for _ in range(2)
            )
            for node in nodes:
                lines[client, node], lines[node, client] = up, down
