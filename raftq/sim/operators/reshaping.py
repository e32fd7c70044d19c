"""The simulated operators who reshape a cluster during a run, and crash nodes during the changes.

`Scaler` joins, drains and removes nodes. `PartitionShuffler` moves partitions between Raft groups, cancels some moves,
and crashes nodes just after a move's steps.
"""

import asyncio
import random
from collections import Counter, deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

from raftq.base.ids import METADATA_GROUP
from raftq.base.wire import operations as ops
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.server import Node
from raftq.broker.server.routing.router import voter_nodes
from raftq.client.client import AsyncClient
from raftq.errors import InvalidArgument, MoveFailed, QueueNotFound, RaftqError, UnsupportedVersion
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.deployment.sim_cluster import SimCluster
from raftq.sim.environment.virtual_loop import MICROS

REPLICAS = 3
NODES_MAX = 6
CRASHES_PER_CHANGE = 4
SCALING_CRASH_ONE_IN = 15
SCALING_POLL_US = 2_000

CRASHES_MAX: Final = 4
MOVE_CRASH_ONE_IN: Final = 40
CANCEL_ONE_IN: Final = 4
MOVE_POLL_US: Final = 2_000
PAUSE_SECONDS: Final = (0.01, 0.1, 0.5, 1.5)
CANCEL_SECONDS: Final = (0.001, 0.02, 0.1, 1.0)
"""The longest time between a move's start and its cancellation."""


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
            before, self._stages[name] = self._stages.get(name, {}), _scaling_stages(server)
            steps = [step for step, value in self._stages[name].items() if before.get(step) != value]
            is_drawn = steps and self._crashes_left and not self._choose.randrange(SCALING_CRASH_ONE_IN)
            if is_drawn and self._crash(name):
                self._crashes_left -= 1
                self.counters[f"crashes at {steps[0]}"] += 1
        if self._is_busy:
            self._cluster.loop.call_after(SCALING_POLL_US, self._poll_steps)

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


def _scaling_stages(server: Node) -> dict[str, object]:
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


class PartitionShuffler:
    """Starts moves without waiting for earlier ones, of any queue, even one that is being deleted."""

    def __init__(self, cluster: SimCluster, choose: random.Random, crash: Callable[[str], bool]) -> None:
        self.counters: Counter[str] = Counter()
        self._cluster = cluster
        self._choose = choose
        self._crash = crash
        self._until = 0
        self._is_busy = False
        self._stages: dict[str, object] = {}
        self._applied = 0
        """The entries that all replicas had applied at the last poll. Only an entry changes a stage."""

    @property
    def is_done(self) -> bool:
        return not self._is_busy

    @property
    def crashes(self) -> int:
        return self.counters["crashes in moves"]

    def begin(self, seconds: float) -> None:
        """Start moves for this long."""
        self._until, self._is_busy = self._cluster.loop.now + int(seconds * MICROS), True
        process, environment = self._cluster.add_machine("shuffler").start()
        process.spawn(self._work(lambda: AsyncClient(self._cluster.url, outside=environment)))
        self._poll_steps()

    async def _work(self, connect: Callable[[], AsyncClient]) -> None:
        client = connect()
        while self._cluster.loop.now < self._until:
            await asyncio.sleep(self._choose.random() * self._choose.choice(PAUSE_SECONDS))
            try:
                with suppress(InvalidArgument, QueueNotFound, UnsupportedVersion):
                    await self._move(client)
            except RaftqError as error:
                if not error.retriable:
                    raise
        self._is_busy = False
        await client.close()

    async def _move(self, client: AsyncClient) -> None:
        choose, call = self._choose, client._call  # noqa: SLF001
        known = [each.metadata.machine for each in self._cluster.servers.values()]
        metadata = choose.choice(known) if known else None
        if metadata is None or not metadata.queues():
            return
        queue = choose.choice(metadata.queues())
        partition = choose.randrange(len(queue.groups))
        others = [each.group for each in metadata.groups() if each.group != queue.groups[partition]]
        target = choose.choice([each for each in others if each != METADATA_GROUP])
        fields = ops.MOVE_PARTITION(name=queue.name, partition=partition, group=target)
        if (started := (await call(fields))["move"]) is None:
            return
        self.counters["moves"] += 1
        if not choose.randrange(CANCEL_ONE_IN):
            await asyncio.sleep(choose.random() * choose.choice(CANCEL_SECONDS))
            ended = await call(ops.END_MOVE(move=started["move"], switch=False))
            self.counters["moves cancelled"] += ended["move"]["phase"] == "cancelled"

    def _poll_steps(self) -> None:
        """Occasionally crash a node right after it has applied a step of a move."""
        applied = self._cluster.monitor.entries_applied
        servers = self._cluster.servers if applied != self._applied else {}
        self._applied = applied
        for name, server in list(servers.items()):
            before, self._stages[name] = self._stages.get(name), _move_stages(server)
            is_step = before is not None and before != self._stages[name]
            is_drawn = is_step and self.crashes < CRASHES_MAX and not self._choose.randrange(MOVE_CRASH_ONE_IN)
            if is_drawn and self._crash(name):
                self.counters["crashes in moves"] += 1
        if self._is_busy:
            self._cluster.loop.call_after(MOVE_POLL_US, self._poll_steps)


def _move_stages(server: Node) -> object:
    """The progress of moves in the groups that the node leads."""
    leading = [group for group in server.host.groups.values() if group.leading]
    transits = [
        (each.move, each.phase, each.copied, each.size)
        for group in leading
        if isinstance(group.machine, QueueMachine)
        for each in group.machine.transits.values()
    ]
    decides = any(group.group == METADATA_GROUP for group in leading)
    metadata = server.metadata.machine if decides else None
    return transits, metadata and metadata.partition_moves()[-3:]
