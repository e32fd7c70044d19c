"""The simulator's workload of queues that expire.

Rules:

1. A queue lasts for its `expires_after` from each use that has succeeded, even one that has raced with its expiry.
2. Once nobody uses it, it is deleted.
"""

import asyncio
import random
from contextlib import suppress
from functools import partial
from typing import Final

from raftq.base import levels
from raftq.client.client import AsyncClient
from raftq.errors import QueueNotFound
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.deployment.cluster_setup import EVERYTHING, Grants
from raftq.sim.deployment.sim_cluster import SimCluster
from raftq.sim.environment.sim_process import Process
from raftq.sim.environment.virtual_loop import MICROS
from raftq.sim.workloads.side_load import SideLoad

NAMES: Final = ("expiring.1", "expiring.2")
EXPIRES_SECONDS: Final = 4
_SAFE_SECONDS: Final = EXPIRES_SECONDS / 2
"""It may expire after this long, because a node's clock can run twice as fast."""
_TIMEOUT_SECONDS: Final = 3.0
_END_SECONDS: Final = 60


class ExpiryLoad(SideLoad):
    """Declares queues, and uses them again at once, about when they expire, or afterwards."""

    name = "expiring"
    queues = ()
    _process: Process
    _client: AsyncClient

    def __init__(self, cluster: SimCluster, choose: random.Random) -> None:
        super().__init__(cluster, choose)
        self._ids: dict[str, int] = {}

    @property
    def grants(self) -> Grants:
        return {self.name: dict.fromkeys(NAMES, EVERYTHING)}

    @staticmethod
    def can_run(cluster: SimCluster) -> bool:
        return levels.QUEUE_EXPIRY.at(cluster.setup.level)

    async def start(self) -> None:
        self._process, self._client = self._connect(timeout=_TIMEOUT_SECONDS)
        for partitions, name in enumerate(NAMES, 2):
            self._spawn(self._process, self._repeat(partial(self._turn, name, partitions), 0))

    async def _turn(self, name: str, partitions: int) -> None:
        choose, loop = self._choose, self._cluster.loop
        await asyncio.sleep(choose.choice((0.1, choose.uniform(1.9, 2.6), choose.uniform(1.9, 2.6), 7)))
        began = loop.now
        if not await self._use(name, partitions):
            self.counters["expired queues"] += 1
            return
        await asyncio.sleep(_SAFE_SECONDS - 0.2)
        if await self._exists(name):
            self.counters["uses of expiring queues"] += 1
        elif loop.now - began < _SAFE_SECONDS * MICROS:  # Rule 1.
            raise ViolationError(f"queue {name} has expired although it was in use")

    async def _use(self, name: str, partitions: int) -> bool:
        """Declare the queue or receive from it. Returns whether that came in time."""
        client = self._client
        if name not in self._ids or self._choose.randrange(2):
            self._ids.pop(name, None)  # A declaration that fails may have created another queue.
            queue = await client.create_queue(name, partitions=partitions, expires_after=EXPIRES_SECONDS)
            self._ids[name] = queue.id
            with suppress(QueueNotFound):  # Faults may have delayed it.
                await client.send(name, b"unwanted")
            return True
        try:
            if messages := await client.receive(name):
                await client.ack(messages)
        except QueueNotFound:
            del self._ids[name]
            return False
        return True

    async def _exists(self, name: str) -> bool:
        try:
            queue = await self._client.get_queue(name)
        except QueueNotFound:
            return False
        # A node that lags may still show the deletion of an earlier queue.
        return queue.state != "deleting" or queue.id < self._ids.get(name, 0)

    async def _check_end(self) -> None:
        await self._process.spawn(self._wait_for_expiry())

    async def _wait_for_expiry(self) -> None:
        for _ in range(_END_SECONDS):
            if not any([await self._exists(name) for name in NAMES]):
                return
            await asyncio.sleep(1)
        raise ViolationError(f"an unused queue is still there after {_END_SECONDS} s")  # Rule 2.
