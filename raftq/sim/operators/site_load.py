"""The workload of the simulator's runs of operator mistakes.

It sends messages throughout, and checks in the end that every acknowledged one can be delivered.
"""

import asyncio
import itertools
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from raftq.base.env import Environment
from raftq.base.ids import METADATA_GROUP
from raftq.client.client import AsyncClient
from raftq.errors import RaftqError
from raftq.log.host.identity import group_directory
from raftq.sim.checks.replication import ViolationError
from raftq.sim.deployment.users import create_users
from raftq.sim.operators.site import SimSite

PRODUCER: Final = "producer"
QUEUE: Final = "orders"
EXPIRING: Final = "expiring"
TIMERS: Final = "timers"
WAITING: Final = b"waits to expire"
TTL_SECONDS: Final = 3_600
PAUSE_SECONDS: Final = 0.05
SENDS_PER_CLIENT: Final = 40
TIMER_SECONDS_MAX: Final = 10


class SiteLoad:
    """Sends to a cluster, and consumes nothing before the end of the run, so that every loss is detected."""

    def __init__(self, site: SimSite) -> None:
        self.acknowledged: list[bytes] = []
        self.excused: set[bytes] = set()
        """Messages that a restore or a recovery was allowed to lose."""
        self.may_have_expired = False
        self._site = site
        self._partitions: dict[bytes, int] = {}
        self._numbers = itertools.count()

    async def create(self, partitions: int) -> None:
        async def create(client: AsyncClient) -> None:
            if self._site.setup.has_users:
                await create_users(client, {PRODUCER: {QUEUE: "send"}})
            await client.create_queue(QUEUE, partitions=partitions)
            await client.create_queue(TIMERS)
            await client.create_queue(EXPIRING, message_ttl=TTL_SECONDS)
            self._partitions[WAITING] = (await client.send(EXPIRING, WAITING)).partition

        await self._site.call("the queues", create)

    def start(self) -> None:
        process, environment = self._site.machine(PRODUCER).start()
        process.spawn(self._produce(environment))

    def stop(self) -> None:
        self._site.machine(PRODUCER).kill()

    async def _produce(self, environment: Environment) -> None:
        """Send through short-lived clients, as during deploys. Each discovers the cluster afresh."""
        while True:
            url = self._site.url_of((), PRODUCER)
            with suppress(RaftqError):
                async with AsyncClient(url, timeout=2, outside=environment) as client:
                    for number in itertools.islice(self._numbers, SENDS_PER_CLIENT):
                        body = b"order %06d" % number
                        receipt = await client.send(QUEUE, body, key=body)
                        self._partitions[body] = receipt.partition
                        self.acknowledged.append(body)
                        await asyncio.sleep(PAUSE_SECONDS)
            await asyncio.sleep(PAUSE_SECONDS)

    async def progress(self, count: int = 10) -> None:
        """Wait until `count` more messages are acknowledged."""
        wanted = len(self.acknowledged) + count
        await self._site.until("acknowledged sends", lambda: len(self.acknowledged) >= wanted)

    def excuse_all_except_on(self, survivors: Sequence[str]) -> None:
        """Allow the loss of every message that is on none of the survivors' disks.

        What a moved partition has left behind in its old group does not count as a copy.
        """
        servers = self._site.servers.values()
        view = max(servers, key=lambda each: each.host.groups[METADATA_GROUP].applied_index).metadata
        files = [each for host in survivors for each in self._site.copy(host).items()]
        for body, partition in self._partitions.items():
            group = view.queue(EXPIRING if body == WAITING else QUEUE).groups[partition]
            directory = f"{group_directory(group)}/"
            if not any(path.startswith(directory) and body in data for path, data in files):
                self.excused.add(body)

    async def check_timers(self) -> None:
        """Check that a short delay ends in time. Raises: ViolationError."""

        async def fire(client: AsyncClient) -> bool:
            await client.send(TIMERS, b"soon", delay=1)
            messages = await client.receive(TIMERS, max_messages=100, wait=TIMER_SECONDS_MAX)
            await client.ack(messages)
            return bool(messages)

        if not await self._site.call("a delayed message", fire):
            raise ViolationError(f"a delay of 1 s did not end in {TIMER_SECONDS_MAX} s")

    async def check(self, expected: list[bytes], hosts: tuple[str, ...] = ()) -> None:
        """Drain a cluster. Raises: ViolationError if an expected message is not delivered."""
        received: set[bytes] = set()

        async def drain(client: AsyncClient) -> None:
            for queue in (QUEUE, EXPIRING):
                while messages := await client.receive(queue, max_messages=1_000, wait=3):
                    received.update(bytes(message.body) for message in messages)
                    await client.ack(messages)

        await self._site.call("the backlog", drain, hosts)
        expected = expected if self.may_have_expired else [*expected, WAITING]
        if lost := [body for body in expected if body not in received and body not in self.excused]:
            raise ViolationError(f"{len(lost)} acknowledged messages are lost, first {lost[0]!r}")
