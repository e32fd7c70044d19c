"""Injects the simulator's network faults: partitions of various shapes, resets and slow networks.

Rules

1. Blocks are counted per link. Partitions may overlap, and a link opens when the last one ends.
2. Each public method is named after a fault kind. It begins the fault and returns the function that
   ends it.
"""

import collections
import random
from collections.abc import Callable, Iterable, Sequence

from raftq.sim.environment.loop import SimLoop
from raftq.sim.environment.network import Latency
from raftq.sim.faults.plan import Fault
from raftq.sim.faults.target import FaultTarget

FLAP_US_MIN = 50_000
FLAP_US_MAX = 500_000

SLOW_NETWORKS = {
    "far": Latency(micros_min=20_000, micros_max=60_000),
    "lossy": Latency(spike_one_in=8, spike_us=400_000),
    "narrow": Latency(bytes_per_micro=1),
}
"""Packet loss appears as retransmission delay, because TCP keeps the order."""


class LinkFaults:
    """Injects network faults into one cluster."""

    def __init__(self, loop: SimLoop, cluster: FaultTarget, choose: random.Random) -> None:
        self._loop = loop
        self._cluster = cluster
        self._choose = choose
        self._blocks: collections.Counter[tuple[str, str]] = collections.Counter()
        self._packet_limits: collections.Counter[tuple[str, str]] = collections.Counter()
        self._slow = 0

    @property
    def are_healed(self) -> bool:
        return not +self._blocks and not +self._packet_limits

    def _cut(self, pairs: Iterable[tuple[str, str]], text: str) -> Callable[[], None]:
        cut = tuple(pairs)
        self._loop.record(text)
        for pair in cut:
            self._blocks[pair] += 1
            if self._blocks[pair] == 1:
                self._cluster.fabric.block(*pair)

        def end() -> None:
            self._loop.record(f"healed: {text}")
            for pair in cut:
                self._blocks[pair] -= 1
                if self._blocks[pair] == 0:
                    self._cluster.fabric.unblock(*pair)

        return end

    def _sides(self, one: Sequence[str], other: Sequence[str], text: str) -> Callable[[], None]:
        """Partition the nodes into two sides. Each client joins one side or reaches both."""
        one, other = list(one), list(other)
        for client in self._cluster.clients:
            side = self._choose.randrange(3)
            if side < 2:
                (one, other)[side].append(client)
        forth = [(a, b) for a in one for b in other]
        back = [(b, a) for a, b in forth]
        return self._cut([*forth, *back], f"{text} {'+'.join(one)} | {'+'.join(other)}")

    def _shuffled(self) -> list[str]:
        nodes = list(self._cluster.nodes)
        self._choose.shuffle(nodes)
        return nodes

    def partition(self, _fault: Fault) -> Callable[[], None]:
        nodes = self._shuffled()
        size = self._choose.randint(1, max(1, (len(nodes) - 1) // 2))
        return self._sides(nodes[:size], nodes[size:], "partition")

    def isolate_leader(self, _fault: Fault) -> Callable[[], None]:
        nodes = self._shuffled()
        leader = self._cluster.leader() or nodes[0]
        others = [node for node in nodes if node != leader]
        return self._sides([leader], others, "isolate leader")

    def one_way(self, _fault: Fault) -> Callable[[], None]:
        """Block one node's inbound or outbound links to some or all other nodes."""
        nodes = self._shuffled()
        others = nodes[1 : 1 + self._choose.randint(1, len(nodes) - 1)]
        if self._choose.randrange(2):
            return self._cut([(nodes[0], other) for other in others], f"{nodes[0]} is not heard")
        return self._cut([(other, nodes[0]) for other in others], f"{nodes[0]} does not hear")

    def bridge(self, _fault: Fault) -> Callable[[], None]:
        """Split the nodes into two halves that only one node connects."""
        nodes = self._shuffled()
        bridge, rest = nodes[0], nodes[1:]
        half = len(rest) // 2
        pairs = [(a, b) for a in rest[:half] for b in rest[half:]]
        return self._cut([*pairs, *[(b, a) for a, b in pairs]], f"bridge {bridge}")

    def _leaders_link(self) -> list[str]:
        """The ends of one of the leader's links, in either order. A link between followers is idle."""
        leader = self._cluster.leader()
        return self._choose.sample(sorted(self._shuffled(), key=lambda node: node != leader)[:2], 2)

    def cut_link(self, _fault: Fault) -> Callable[[], None]:
        one, other = self._leaders_link()
        return self._cut([(one, other), (other, one)], f"cut {one} from {other}")

    def cut_one_way(self, _fault: Fault) -> Callable[[], None]:
        source, target = self._leaders_link()
        return self._cut([(source, target)], f"{target} does not hear {source}")

    def small_packets(self, _fault: Fault) -> Callable[[], None]:
        """One of the leader's links drops large packets, in one direction or both."""
        source, target = self._leaders_link()
        pairs = [(source, target)]
        text = f"only small packets from {source} to {target}"
        if self._choose.randrange(2):
            pairs.append((target, source))
            text += " and back"
        self._loop.record(text)
        for pair in pairs:
            self._packet_limits[pair] += 1
            self._cluster.fabric.limit_packets(*pair)

        def end() -> None:
            self._loop.record(f"healed: {text}")
            for pair in pairs:
                self._packet_limits[pair] -= 1
                if self._packet_limits[pair] == 0:
                    self._cluster.fabric.lift_packet_limit(*pair)

        return end

    def flap(self, fault: Fault) -> Callable[[], None]:
        """Block and unblock the link between two nodes at random intervals."""
        one, other = self._shuffled()[:2]
        until = self._loop.now + fault.duration
        ending: list[Callable[[], None]] = []

        def toggle() -> None:
            if ending:
                ending.pop()()
            elif self._loop.now < until:
                ending.append(self._cut([(one, other), (other, one)], f"flap {one} {other}"))
            if self._loop.now < until:
                pause = self._choose.randint(FLAP_US_MIN, FLAP_US_MAX)
                self._loop.call_after(pause, toggle)

        def end() -> None:
            nonlocal until
            until = self._loop.now
            if ending:
                ending.pop()()

        toggle()
        return end

    def cut_client(self, fault: Fault) -> Callable[[], None] | None:
        """Cut one client off from one node, the leader if there is one."""
        if not self._cluster.clients:
            self.reset(fault)
            return None
        client = self._choose.choice(self._cluster.clients)
        node = self._cluster.leader() or self._choose.choice(self._cluster.nodes)
        return self._cut([(client, node), (node, client)], f"cut {client} from {node}")

    def reset(self, _fault: Fault) -> None:
        one = self._choose.choice(self._cluster.nodes)
        others = [host for host in (*self._cluster.nodes, *self._cluster.clients) if host != one]
        other = self._choose.choice(others)
        self._loop.record(f"reset {one} {other}")
        self._cluster.fabric.reset_connections(one, other)

    def slow_network(self, _fault: Fault) -> Callable[[], None]:
        kind = self._choose.choice(tuple(SLOW_NETWORKS))
        self._loop.record(f"{kind} network")
        self._slow += 1
        self._cluster.fabric.set_latency(SLOW_NETWORKS[kind])

        def end() -> None:
            self._slow -= 1
            if not self._slow:
                self._loop.record("network as usual")
                self._cluster.fabric.set_latency(None)

        return end
