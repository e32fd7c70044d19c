"""A simulated operator who joins, drains and removes nodes, and crashes nodes during the changes."""

import asyncio
import random
from collections import Counter, deque
from collections.abc import Awaitable, Callable
from functools import partial

from raftq.base.ids import METADATA_GROUP
from raftq.broker.server import Node
from raftq.broker.server.routing.leaders import voter_nodes
from raftq.client.client import AsyncClient
from raftq.errors import InvalidArgument, MoveFailed, RaftqError, UnsupportedVersion
from raftq.sim.checks.replication import ViolationError
from raftq.sim.deployment.cluster import SimCluster

REPLICAS = 3
NODES_MAX = 6
CRASHES_PER_CHANGE = 4
CRASH_ONE_IN = 15
POLL_US = 2_000


class Scaler:
    """Executes changes in order. The next may begin while the previous one's moves still run."""

    def __init__(self, cluster: SimCluster, choose: random.Random, crash: Callable[[str], bool]) -> None:
        self.counters: Counter[str] = Counter()
        self._cluster = cluster
        self._choose = choose
        self._crash = crash
        self._pending: deque[str] = deque()
        self._is_busy = False
        self._crashes_left = 0
        self._stages: dict[str, dict[str, object]] = {}

    @property
    def is_done(self) -> bool:
        return not self._is_busy and self._cluster.removing <= self._cluster.removed

    def begin(self, kind: str) -> None:
        """Queue a "join", "drain" or "remove"."""
        self._pending.append(kind)
        if not self._is_busy:
            self._is_busy = True
            self.counters["operators"] += 1
            host = self._cluster.add_machine(f"operator{self.counters['operators']}")
            process, environment = host.start()
            process.spawn(self._work(partial(AsyncClient, self._cluster.url, outside=environment)))
            self._poll_steps()

    async def _work(self, connect: Callable[[], AsyncClient]) -> None:
        client = connect()
        while self._pending:
            kind = self._pending.popleft()
            self._crashes_left = CRASHES_PER_CHANGE
            await (self._join() if kind == "join" else self._vacate(client, kind))
            await retry_change(client.cluster.rebalance)
            while not self._pending:
                try:
                    await retry_change(client.cluster.wait)
                    break
                except MoveFailed:  # A fault has cancelled a move, or left a group out.
                    await retry_change(client.cluster.rebalance)
        self._is_busy = False
        await client.close()

    def _staying(self) -> list[str]:
        return [name for name in self._cluster.nodes if name not in self._cluster.removing]

    async def _join(self) -> None:
        if len(self._staying()) < NODES_MAX:
            self._cluster.add_node()
            self.counters["nodes joined"] += 1
        while self._cluster.joining:  # noqa: ASYNC110 - virtual time, across processes.
            await asyncio.sleep(0.05)

    async def _vacate(self, client: AsyncClient, kind: str) -> None:
        cluster = self._cluster
        while len(self._staying()) <= REPLICAS:
            await self._join()
        name = self._choose.choice([n for n in self._staying() if not cluster.operator.is_pending(n)])
        cluster.loop.record(kind, name)
        if kind == "remove":
            cluster.removing.add(name)
        act = client.cluster.remove if kind == "remove" else client.cluster.drain
        await retry_change(partial(act, name))
        if kind == "remove" or self._choose.randrange(2):
            await retry_change(partial(client.cluster.wait, name))
            self.counters["nodes removed" if kind == "remove" else "nodes drained"] += 1
        else:
            await asyncio.sleep(self._choose.random())
        if kind == "drain":
            await retry_change(partial(client.cluster.drain, name, cancel=True))

    def _poll_steps(self) -> None:
        """Occasionally crash a node right after it has completed a step of a change."""
        for name, server in list(self._cluster.servers.items()):
            before, self._stages[name] = self._stages.get(name, {}), _stages(server)
            steps = [step for step, value in self._stages[name].items() if before.get(step) != value]
            is_drawn = steps and self._crashes_left and not self._choose.randrange(CRASH_ONE_IN)
            if is_drawn and self._crash(name):
                self._crashes_left -= 1
                self.counters[f"crashes at {steps[0]}"] += 1
        if self._is_busy:
            self._cluster.loop.call_after(POLL_US, self._poll_steps)

    def check(self) -> None:
        """Check that each group has the right number of voters, all of them members. Raises: ViolationError."""
        members = self._staying()
        for server in self._cluster.servers.values() if self.counters else ():
            if [member.name for member in server.host.identity.members] != sorted(members):
                raise ViolationError(f"{server.config.name} has other members than {members}")
            for group in server.host.groups.values():
                most = 5 if group.group == METADATA_GROUP and len(members) >= 5 else REPLICAS
                voters = voter_nodes(group)
                if not set(voters) <= set(members) or len(voters) != most <= len(members):
                    raise ViolationError(f"group {group.group} ends with the voters {voters}")


def _stages(server: Node) -> dict[str, object]:
    host, machine = server.host, server.metadata.machine
    return {
        "adoption": host.identity.state,
        "roster change": host.identity.roster_version,
        "replica start or stop": list(host.groups),
        "configuration change": [group.raft.membership for group in host.groups.values()],
        "metadata change": machine and (machine.groups(), machine.nodes()),
    }


async def retry_change(call: Callable[[], Awaitable[object]]) -> None:
    """Retry until it succeeds: a change is refused as unsafe while faults last."""
    while True:
        try:
            await call()
        except RaftqError as error:
            if not (error.retriable or isinstance(error, (InvalidArgument, UnsupportedVersion))):
                raise
            await asyncio.sleep(0.2)
        else:
            return
