"""Real processes under the conditions of the simulator's progress mode.

Syncs are slowed by the fault layer and links by the relay. A starved node is stopped and continued
by signals. Each client host is a thread of this process, in a network namespace of its own.
"""

import asyncio
import collections
import contextlib
import itertools
import random
import re
import threading
import time
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

from chaos_capabilities import enter_network
from chaos_network import CLIENTS, Network
from chaos_nodes import Nodes
from chaos_relay import Link, Relay
from chaos_stage import NANO

from raftq.client.client import AsyncClient
from raftq.sim.progress.conditions import Conditions, bytes_per_second
from raftq.sim.progress.run_phases import BYSTANDER, FAILURE_SECONDS, MAIN, Outcome, TermCounts

MACHINES = {MAIN: CLIENTS, BYSTANDER: "bystander"}
STOP_SECONDS = 5
_TRANSFER = re.compile(r"transferring leadership.*?group\W+(\d+)")


def build_network(nodes: int) -> Network:
    network = Network([*(f"n{number}" for number in range(1, nodes + 1)), MACHINES[BYSTANDER]])
    network.can_filter = False
    network.build()
    return network


def links_of(conditions: Conditions, nodes: tuple[str, ...], *, cut: str = "") -> list[Link]:
    """Each pair of nodes has a link of its own, unless one is `cut`. A client has one for all."""
    peers = (conditions.round_trip / 2, bytes_per_second(conditions.mbit))
    links = [Link([pair], *peers) for pair in itertools.permutations(nodes, 2) if cut not in pair]
    clients = (conditions.client_round_trip / 2, bytes_per_second(conditions.client_mbit))
    for machine in MACHINES.values():
        links.append(Link([(machine, node) for node in nodes], *clients))
        links.append(Link([(node, machine) for node in nodes], *clients))
    return links


class RealTestbed:
    """The `Testbed` of `raftq.sim.progress.run_phases`, with its data in a new directory."""

    def __init__(self, conditions: Conditions, network: Network, data: Path, layer: Path) -> None:
        data.mkdir()
        self.nodes = Nodes(conditions.nodes, data=data, network=network, layer=layer, groups=conditions.groups)
        self._conditions = conditions
        self._relay = Relay(network, links_of(conditions, self.nodes.names))
        self._bursts: list[asyncio.Task[None]] = []
        self._clients: list[tuple[str, AsyncClient]] = []
        self._highest: dict[int, int] = {}
        self._loops = {host: asyncio.new_event_loop() for host in MACHINES}
        self._threads = [
            threading.Thread(target=_serve, args=(loop, network.namespace(MACHINES[host])), daemon=True)
            for host, loop in self._loops.items()
        ]
        for thread in self._threads:
            thread.start()
        self.speed_up()

    def start(self) -> None:
        for name in self.nodes.names:
            if not self.nodes.is_running(name):
                self.nodes.start_node(name)

    def new_client(self, host: str, timeout: float) -> AsyncClient:
        client = AsyncClient(self.nodes.url, timeout=timeout)
        self._clients.append((host, client))
        return client

    async def close_clients(self) -> None:
        closing = [self.spawn(host, client.close()) for host, client in self._clients]
        self._clients.clear()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(asyncio.gather(*closing, return_exceptions=True), STOP_SECONDS)

    def spawn(self, host: str, work: Coroutine[Any, Any, Outcome]) -> "asyncio.Future[Outcome]":
        return asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self._loops[host]))

    def slow_down(self) -> None:
        conditions, names = self._conditions, self.nodes.names
        self._relay.set_links(links_of(conditions, names))
        for name in names[: conditions.slow_disks or None]:
            self.nodes.layers[name].set(sync_delay=round(conditions.sync * NANO))
        if conditions.gap:
            starved = names[: conditions.starved or None]
            self._bursts = [asyncio.create_task(self._run_in_bursts(name)) for name in starved]

    async def _run_in_bursts(self, name: str) -> None:
        period, gap = self._conditions.cpu_period, self._conditions.gap
        await asyncio.sleep(random.Random(name).uniform(0, period))
        while True:
            self.nodes.pause(name)
            await asyncio.sleep(gap)
            self.nodes.resume(name)
            await asyncio.sleep(period - gap)

    def speed_up(self) -> None:
        for task in self._bursts:
            task.cancel()
        for layer in self.nodes.layers.values():
            layer.set(sync_delay=0)
        self.nodes.heal()
        self._relay.set_links(links_of(Conditions(), self.nodes.names))

    def fail(self, node: str, failure: str) -> None:
        if failure == "kill":
            self.nodes.kill(node)
        elif failure == "freeze":
            self.nodes.pause(node)
        elif failure == "cut":
            self._relay.set_links(links_of(Conditions(), self.nodes.names, cut=node))
        else:
            until = time.monotonic_ns() + FAILURE_SECONDS * NANO
            self.nodes.layers[node].set(sync_stall_until=until)

    def heal(self) -> None:
        self.speed_up()
        self.start()

    async def leaders(self) -> dict[int, str]:
        return await self.nodes.leaders()

    async def terms(self) -> dict[int, TermCounts]:
        """Terms come from the nodes that answer in time, and transfers from their logs."""
        for status in (await self.nodes.statuses()).values():
            for each in status["groups"]:
                self._highest[each["group"]] = max(self._highest.get(each["group"], 0), each["term"])
        logs = "".join(self.nodes.log_path(name).read_text() for name in self.nodes.names)
        transfers = collections.Counter(map(int, _TRANSFER.findall(logs)))
        return {group: TermCounts(term - transfers[group], transfers[group]) for group, term in self._highest.items()}

    async def close(self) -> None:
        self.speed_up()
        await self.close_clients()
        for loop in self._loops.values():
            loop.call_soon_threadsafe(loop.stop)
        await self.nodes.close()
        self.nodes.kill_all()
        self._relay.close()
        for thread in self._threads:
            thread.join(STOP_SECONDS)


def _serve(loop: asyncio.AbstractEventLoop, namespace: str) -> None:
    """Run a client host until its loop is stopped, then cancel its tasks."""
    enter_network(namespace)
    with asyncio.Runner(loop_factory=lambda: loop):
        loop.run_forever()
