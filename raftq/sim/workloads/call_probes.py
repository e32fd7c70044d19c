"""Checks in the simulator that ordinary client calls end in time during faults.

A client with default settings and queues of its own keeps sending, consuming and creating queues.
`MajorityBound` (`checks/call_bounds.py`) sets the time limit of each call. It decides from the true state of the
machines and links, which `HealthSampler` reads, whatever the nodes believe.
"""

import asyncio
import itertools
import math
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final, TypeVar

from raftq.client.client import AsyncClient
from raftq.errors import QueueNotFound, SessionExpired, StaleReceipt
from raftq.log.host.copy_guard import STRAGGLER_SECONDS
from raftq.sim.checks.call_bounds import RECOVERY_SECONDS, ClusterSituation, Hosts, MajorityBound
from raftq.sim.deployment.cluster_setup import EVERYTHING
from raftq.sim.deployment.sim_cluster import SimCluster
from raftq.sim.environment.hardware import RATE_ERROR_MAX, RATE_ONE
from raftq.sim.environment.virtual_loop import MICROS
from raftq.sim.workloads.main_workload import EXPECTED

MEMORY_SECONDS: Final = 30
"""A node counts as slow for this long after its disk or the network was. A freeze does not count."""
HOLD_SECONDS: Final = 0.1
"""A backup or mirror defers a group's acks while it captures all partitions at one instant. If that takes
longer than this, it has met a fault, and acks wait whatever majority exists.
"""

Result = TypeVar("Result")

QUEUE: Final = "probe"
DEAD: Final = "probe.dead"
PARTITIONS: Final = 3
KEYS: Final = [b"%d" % number for number in range(8)]
"""Enough to reach every partition."""

SAMPLE_SECONDS: Final = 0.05
RETRY_SECONDS: Final = 0.1


class HealthSampler:
    """Samples the cluster's state. Call it often, because it sees only the faults that are present."""

    def __init__(self, cluster: SimCluster, client: str) -> None:
        self._cluster = cluster
        self._client = client
        self._slow_until: dict[str, float] = {}
        self._stalled: dict[str, int] = {}
        self._starts: dict[str, int] = {}
        self._servers: dict[str, object] = {}
        self._undeferred_at = 0.0

    def sample(self) -> ClusterSituation:
        cluster, client = self._cluster, self._client
        nodes = [node for node in cluster.nodes if node not in cluster.removed]
        pairs = itertools.combinations((*nodes, client), 2)
        faults = {Hosts(pair) for pair in pairs if not cluster.fabric.is_intact(*pair)}
        faults |= {Hosts([node]) for node in nodes if not self._is_healthy(node)}
        if self._are_acks_deferred() or not self._runs(client):
            faults.add(Hosts([client]))
        return ClusterSituation(Hosts(nodes), client, self._voters(), frozenset(faults))

    def _are_acks_deferred(self) -> bool:
        cluster, now = self._cluster, self._cluster.loop.time()
        nodes = cluster.serving() if cluster.is_copied else ()
        replicas = (each for node in nodes for each in cluster.servers[node].host.groups.values())
        if not any(each.leading and each.proposals.deferred.owners for each in replicas):
            self._undeferred_at = now
        return now - self._undeferred_at > HOLD_SECONDS

    def _voters(self) -> frozenset[Hosts]:
        """Return each group's voters, by its most advanced replica. One whose data is lost has no node's name."""
        found = set()
        for group in self._cluster.monitor.highest_term:
            replicas = self._cluster.replicas(group)
            if not replicas:
                return frozenset([Hosts()])
            names = {each.replica: node for node, each in replicas.items()}
            members = max(replicas.values(), key=lambda each: each.applied_index).raft.membership
            for voters in (members.voters, members.outgoing or members.voters):
                found.add(Hosts(names.get(each, str(each)) for each in voters))
        return frozenset(found)

    def _runs(self, host: str) -> bool:
        process = self._cluster.machine(host).process
        return process is not None and not process.is_paused

    def _is_healthy(self, node: str) -> bool:
        cluster, now = self._cluster, self._cluster.loop.time()
        machine, server = cluster.machine(node), cluster.servers.get(node)
        stall = machine.disk.stalled_us - self._stalled.get(node, 0)
        self._stalled[node] = machine.disk.stalled_us
        if stall or cluster.fabric.is_slow:
            self._slow_until[node] = now + stall / MICROS + MEMORY_SECONDS
        # After a failed sync, a node starts again within its process.
        has_reopened = server is not None and server is not self._servers.get(node) and not server.host.links.is_open
        self._servers[node] = server
        if has_reopened or self._starts.get(node, machine.starts) != machine.starts:
            # It waits for absent members, which might know that its directory is an old copy.
            self._slow_until[node] = max(self._slow_until.get(node, 0), now + STRAGGLER_SECONDS)
        self._starts[node] = machine.starts
        return (
            self._runs(node)
            and server is not None
            and server.host.identity.state == "active"
            and now >= self._slow_until.get(node, 0)
            and abs(machine.clock.rate - RATE_ONE) <= RATE_ERROR_MAX
            and not cluster.has_failing_syncs(node)
            and not cluster.has_failing_reads(node)
            and not cluster.has_full_disk(node)
            and all(each.raft.may_vote and not each.maintenance.repair.health for each in server.host.groups.values())
        )


class CallTimer:
    """Applies `MajorityBound` to the calls of one host, from `start` until the host is down."""

    def __init__(self, cluster: SimCluster, host: str) -> None:
        self.calls = 0
        self.faulty_at = -math.inf
        """When a fault was last seen."""
        self._cluster = cluster
        self._host = host
        self._bound = MajorityBound()
        self._health = HealthSampler(cluster, host)

    def counters(self) -> dict[str, int]:
        return {"probes": self.calls, "probes during faults": self._bound.checked}

    def start(self) -> None:
        cluster = self._cluster
        if not cluster.machine(self._host).is_up:
            return
        situation, now = self._health.sample(), cluster.loop.time()
        if situation.faults:
            self.faulty_at = now
        if cluster.buffer_rules is not None:
            self._bound.excuse_memory(self.faulty_at + RECOVERY_SECONDS)
            if cluster.buffer_rules.is_memory_held():
                self._bound.excuse_memory(now)
        self._bound.observe(situation, now)
        cluster.loop.call_later(SAMPLE_SECONDS, self.start)

    async def timed(self, name: str, call: Callable[[], Awaitable[Result]], *, needs_memory: bool = False) -> Result:
        """Time a call. One that fails is repeated, and has ended only when it succeeds."""
        self.calls += 1
        needs_memory = needs_memory and self._cluster.buffer_rules is not None
        with self._bound.call(name, self._cluster.loop.time(), needs_memory=needs_memory):
            while True:
                with suppress(*EXPECTED):
                    return await call()
                await asyncio.sleep(RETRY_SECONDS)


class Probes:
    """Runs on the cluster's last client host. Each kind of call is made about every `pause` seconds."""

    def __init__(self, cluster: SimCluster, choose: random.Random, *, pause: float) -> None:
        self.host = cluster.clients[-1]
        self.grants = {self.host: {f"{QUEUE}*": EVERYTHING}}
        self._cluster = cluster
        self._choose = choose
        self._pause = pause
        self.timer = CallTimer(cluster, self.host)
        self._timed = self.timer.timed
        self._numbers = itertools.count()
        self._process, self._outside = cluster.machine(self.host).start()
        self._client = self._process.call(self._new_client)

    async def start(self) -> None:
        """Create the queues, and probe until `stop`. Call this outside any process."""
        await self._process.spawn(self._create_queues())
        for turn in (self._send, self._consume, self._administer):
            self._process.spawn(self._repeat(turn))
        self.timer.start()

    def stop(self) -> None:
        self._cluster.machine(self.host).kill()

    def _new_client(self) -> AsyncClient:
        return AsyncClient(self._cluster.url_for(self.host), outside=self._outside)

    async def _create_queues(self) -> None:
        create = partial(self._client.create_queue, audit_retention=0)
        await create(DEAD, partitions=1)
        await create(QUEUE, partitions=PARTITIONS, dead_letter_queue=DEAD, visibility_timeout=3)

    async def _repeat(self, turn: Callable[[], Awaitable[None]]) -> None:
        while True:
            await asyncio.sleep(self._choose.uniform(0, 2 * self._pause))
            with suppress(StaleReceipt, SessionExpired):
                await turn()

    async def _send(self) -> None:
        await self._timed("send", partial(self._client.send_many, QUEUE, KEYS, keys=KEYS))

    async def _consume(self) -> None:
        client = self._client
        queue = self._choose.choice((QUEUE, QUEUE, QUEUE, DEAD))
        receive = partial(client.receive, queue, max_messages=100)
        messages = await self._timed("receive", receive, needs_memory=True)
        if not messages:
            return
        if queue == DEAD or self._choose.randrange(3):
            await self._timed("ack", partial(client.ack, messages))
        else:
            await self._timed("nack", partial(client.nack, messages, reject=True))
            await self._timed("dead-letter forwarding", self._forwarded, needs_memory=True)

    async def _forwarded(self) -> None:
        while await self._client.dead_letters(QUEUE):  # noqa: ASYNC110 - no event announces that.
            await asyncio.sleep(RETRY_SECONDS)

    async def _administer(self) -> None:
        """Create and delete a queue through a new client, which has to find a node and log in."""
        name, client = f"{QUEUE}.{next(self._numbers)}", self._new_client()
        await self._timed("connect", client.connect)
        await self._timed("create_queue", partial(client.create_queue, name, partitions=1))
        await asyncio.sleep(self._choose.uniform(0, 4 * self._pause))
        with suppress(QueueNotFound):
            await self._timed("delete_queue", partial(client.delete_queue, name, force=True))
        await client.close()
