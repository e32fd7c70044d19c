"""The simulator's pipeline workload: jobs pass through three queues whose limits change.

`checks/committed_history.py` follows each job, so that a backup or standby can be checked for consistency across
the queues.
"""

import asyncio
import itertools
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from raftq.client.client import AsyncClient
from raftq.client.message import Message
from raftq.errors import QueueFull, QueueNotFound, TransactionAborted, UnsupportedVersion
from raftq.sim.checks.committed_history import DEAD, DONE, FATES, JOBS, QUEUES, PipelineModel
from raftq.sim.checks.feature_coverage import PIPELINE
from raftq.sim.deployment.cluster_setup import EVERYTHING, Grants
from raftq.sim.deployment.sim_cluster import SimCluster
from raftq.sim.workloads.side_load import SideLoad

LIMITS: Final[dict[str, tuple[Any, ...]]] = {
    "fair": (False, True),
    "paused": (False, False, False, True),
    "max_in_flight": (None, 4, 20),
    "max_in_flight_per_key": (None, 1, 3),
    "delivery_rate": (None, 8, 50),
}
PACE: Final = 6.0

_KEYS: Final = (None, b"a", b"b", b"c")


class PipelineLoad(SideLoad):
    """Runs the pipeline. `pace` stretches its pauses, and `churners` tasks each use short-lived queues."""

    name = PIPELINE
    queues = QUEUES

    def __init__(self, cluster: SimCluster, choose: random.Random, *, pace: float = PACE, churners: int = 0) -> None:
        super().__init__(cluster, choose)
        self.pipeline_model = PipelineModel(lambda: cluster.loop.now)
        self._pace = pace
        self._churners = churners
        self._names = itertools.count()

    @property
    def grants(self) -> Grants:
        produced = dict.fromkeys((DEAD, DONE), "send manage")
        return {self.name: dict.fromkeys((JOBS, "reply-*"), EVERYTHING) | produced}

    async def start(self) -> None:
        process, client = self._connect()
        await process.spawn(self._create(client))
        turns = [(self._send, 0.25), (self._consume, 0.2), (self._limit, 3.0)]
        turns += [(self._use_reply_queue, 0.2)] * self._churners
        for turn, pause in turns:
            self._spawn(process, self._repeat(partial(self._take, turn, client), pause * self._pace))

    async def _create(self, client: AsyncClient) -> None:
        choose, partitions = self._choose, self._choose.randint(1, 3)
        shared: dict[str, Any] = {"audit_retention": choose.choice((0.0, 86_400.0)), "delivery_limit": None}
        await client.create_queue(DEAD, **shared)
        await client.create_queue(
            JOBS,
            partitions=partitions,
            dead_letter_queue=DEAD,
            visibility_timeout=2 * self._pace,
            max_messages=choose.choice((None, 30 * partitions)),
            **shared,
        )
        await client.create_queue(DONE, partitions=partitions, colocate_with=JOBS, **shared)

    async def _take(self, turn: Callable[[AsyncClient], Awaitable[str]], client: AsyncClient) -> None:
        with suppress(QueueFull, TransactionAborted, UnsupportedVersion):
            self.counters[await turn(client)] += 1

    async def _send(self, client: AsyncClient) -> str:
        body = self.pipeline_model.new(self._choose.choice(list(FATES)))
        with self.pipeline_model.attempt(self.pipeline_model.jobs[body].sent):
            await client.send(JOBS, body, key=self._choose.choice(_KEYS))
        return "sends"

    async def _consume(self, client: AsyncClient) -> str:
        for message in await client.receive(JOBS, max_messages=3, wait=0.3):
            await asyncio.sleep(self._choose.random() * 0.05)
            await self._settle(client, message)
        return "receives"

    async def _settle(self, client: AsyncClient, message: Message) -> None:
        job, attempt = self.pipeline_model.jobs[message.body], self.pipeline_model.attempt
        if job.fate == "retry" and message.delivery_count == 1:
            await client.nack([message], delay=0.5)
            return
        if job.fate == "forward":
            with attempt(job.forwarded):
                await client.send(DONE, message.body)
        with attempt(job.left):
            if job.fate == "reject":
                await client.nack([message], reject=True)
            elif job.fate == "transact":
                async with client.transaction() as transaction:
                    await transaction.ack(message)
                    await transaction.send(DONE, message.body, key=message.key)
            else:
                await client.ack([message])

    async def _limit(self, client: AsyncClient) -> str:
        options: dict[str, Any] = {name: self._choose.choice(LIMITS[name]) for name in LIMITS}
        await client.update_queue(JOBS, **options)
        return "changes of limits"

    async def _use_reply_queue(self, client: AsyncClient) -> str:
        """Create, use and delete a queue. Some names are used again, also by two tasks at once."""
        number = next(self._names)
        name = f"reply-{self._choose.choice((number, number, 0))}"
        with suppress(QueueNotFound):
            await client.create_queue(name, partitions=1 + int(name[-1]) % 2)
            await client.send(name, b"reply")
            await asyncio.sleep(self._choose.random() * 0.3)
            await client.delete_queue(name, force=True)
        return "short-lived queues"
