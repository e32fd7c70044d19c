"""A simulator workload with a consumer that has `auto_ack`, and outages that outlast its client's timeout.

The consumer never exits early, so it must yield every message that was sent, and none twice.
"""

import asyncio
import itertools
import random
from collections import Counter
from contextlib import suppress
from functools import partial
from typing import Final

from raftq.client.client import AsyncClient
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.deployment.sim_cluster import SimCluster
from raftq.sim.workloads.side_load import SideLoad, watched

QUEUE: Final = "auto-acked"
OUTAGES: Final = "outages of auto_ack"

_TIMEOUT_SECONDS: Final = 1.0
_BURST_MESSAGES: Final = 6
_BURST_PAUSE_SECONDS: Final = 2.0
_OUTAGE_ONE_IN: Final = 4
_OUTAGE_SECONDS_MAX: Final = 4 * _TIMEOUT_SECONDS
_HANDLING_SECONDS_MAX: Final = 0.05
_QUIET_SECONDS: Final = 20.0
"""At the end, the consumer stops once it has waited this long. An outage and a visibility timeout fit."""


class AutoAckLoad(SideLoad):
    """Runs a sender and a consumer. Before some acks, the consumer's host stops hearing the nodes."""

    name = "auto-acker"
    queues = (QUEUE,)

    def __init__(self, cluster: SimCluster, choose: random.Random) -> None:
        super().__init__(cluster, choose)
        self._numbers = itertools.count()
        self._sent: set[bytes] = set()
        self._yielded: Counter[bytes] = Counter()

    async def start(self) -> None:
        process, sender = self._connect()
        await process.spawn(sender.create_queue(QUEUE, partitions=2, visibility_timeout=10))
        self._spawn(process, self._repeat(partial(self._send, sender), _BURST_PAUSE_SECONDS))
        process, client = self._connect(timeout=_TIMEOUT_SECONDS)
        self._spawn(process, self._consume(client, self._hosts[-1]))

    async def _send(self, client: AsyncClient) -> None:
        bodies = [b"%d" % next(self._numbers) for _ in range(_BURST_MESSAGES)]
        await client.send_many(QUEUE, bodies, keys=bodies)
        self._sent.update(bodies)

    async def _consume(self, client: AsyncClient, host: str) -> None:
        async with client.consumer(QUEUE, auto_ack=True, reconnect=True, prefetch=20) as consumer:
            with suppress(TimeoutError):
                while True:
                    async with asyncio.timeout(_QUIET_SECONDS):
                        message = await anext(consumer)
                    self._yielded[message.body] += 1
                    await asyncio.sleep(self._choose.random() * _HANDLING_SECONDS_MAX)
                    if not self._is_ending and not self._choose.randrange(_OUTAGE_ONE_IN):
                        self._tasks.append(watched(asyncio.create_task(self._lose_responses(host))))

    async def _lose_responses(self, host: str) -> None:
        self.counters[OUTAGES] += 1
        for node in self._cluster.nodes:
            self._cluster.fabric.block(node, host)
        await asyncio.sleep(self._choose.random() * _OUTAGE_SECONDS_MAX)
        for node in self._cluster.nodes:
            self._cluster.fabric.unblock(node, host)

    async def _check_end(self) -> None:
        if missing := self._sent - set(self._yielded):
            raise ViolationError(f"auto_ack never yielded {sorted(missing)}")
        if repeated := [body for body, times in self._yielded.items() if times > 1]:
            raise ViolationError(f"auto_ack yielded {repeated} twice")
