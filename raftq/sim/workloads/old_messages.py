"""A simulator workload of messages that stay for a whole run, while the Raft log is truncated past them.

Replicas must then keep them in separate files. A rarely written log has a partition for each group. A second
queue has a long-delayed message and dead letters between settled jobs.
"""

import asyncio
import itertools
import random
from contextlib import suppress
from typing import Any, Final

from raftq.client.client import AsyncClient
from raftq.errors import OffsetOutOfRange
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.deployment.sim_cluster import SimCluster
from raftq.sim.workloads.main_workload import EXPECTED_OF_CONSUMERS

HOST: Final = "archivist"
LOG: Final = "archive"
JOBS: Final = "chores"
PAUSE_SECONDS_MAX: Final = 3.0
REMINDER_SECONDS: Final = 300 * 86_400


class OldMessages:
    """Adds such messages now and then, and checks that every read returns all of them."""

    def __init__(self, cluster: SimCluster, choose: random.Random, *, groups: int) -> None:
        self._cluster = cluster
        self._choose = choose
        self._groups = groups
        self._process, outside = cluster.add_machine(HOST).start()
        self._client = self._process.call(AsyncClient, cluster.url, outside=outside)
        self._bodies = (b"old %d" % number for number in itertools.count())
        self._events: set[bytes] = set()
        self._dead: set[bytes] = set()

    async def start(self) -> None:
        await self._process.spawn(self._create())
        self._process.spawn(self._work())

    def stop(self) -> None:
        self._cluster.machine(HOST).kill()

    async def _create(self) -> None:
        client = self._client
        options: dict[str, Any] = self._choose.choice(({}, {"ordering": "key"}))
        await client.create_queue(LOG, partitions=self._groups, retain="log", audit_retention=0)
        await client.create_queue(JOBS, partitions=1, audit_retention=0, **options)
        await client.send(JOBS, next(self._bodies), key=b"reminder", delay=REMINDER_SECONDS)

    async def _work(self) -> None:
        while True:
            with suppress(*EXPECTED_OF_CONSUMERS):
                await self._add()
                await self._read()
            await asyncio.sleep(self._choose.random() * PAUSE_SECONDS_MAX)

    async def _add(self) -> None:
        client = self._client
        for body in itertools.islice(self._bodies, self._groups):
            await client.send(LOG, body, key=body)
            self._events.add(body)
        await client.send(JOBS, body := next(self._bodies), key=body)
        for message in await client.receive(JOBS, wait=0):
            if self._dead and self._choose.randrange(3):
                await client.ack(message)
            else:
                await client.nack(message, reject=True)
                self._dead.add(message.body)

    async def _read(self) -> None:
        try:
            async with self._client.reader(LOG, follow=False) as reader:
                found = {each.body async for each in reader}
        except OffsetOutOfRange as error:  # This log has no retention limit.
            with self._cluster.monitor.recording():
                raise ViolationError(f"a read skipped the old messages: {error}") from None
        found |= {each.body for each in await self._client.dead_letters(JOBS)}
        if missing := (self._events | self._dead) - found:
            with self._cluster.monitor.recording():
                raise ViolationError(f"a read skipped the old messages {sorted(missing)}")
