"""A simulated cluster of known capacity, and clients that offer it twice as much."""

import asyncio
from collections import Counter
from dataclasses import dataclass, field

from support.server_world import CLIENT_PORT, SECOND, ServerCluster

from raftq.base.limits import KIB, MIB
from raftq.client.client import AsyncClient
from raftq.errors import RaftqError
from raftq.sim.environment.slow_link import SimSlowLink

CAPACITY = 2 * MIB
"""The bytes per second of a slow link between two nodes."""


async def send(client, bodies):
    await client.send("q", bodies[0])


async def send_many(client, bodies):
    await client.send_many("q", bodies)


async def transact(client, bodies):
    async with client.transaction() as transaction:
        for body in bodies:
            await transaction.send("q", body)


async def append(client, bodies):
    await client.append("q", bodies, keys=b"stream")


@dataclass
class Tally:
    """The results of a run, by the number that each message's body starts with."""

    outcomes: dict[int, str] = field(default_factory=dict)
    errors: list[RaftqError] = field(default_factory=list)
    stored: list[int] = field(default_factory=list)
    uploaded_bytes: int = 0

    @property
    def counts(self):
        return Counter(self.outcomes.values())

    def check_outcomes(self):
        """Every outcome is true, and nothing is stored twice."""
        stored = set(self.stored)
        assert len(stored) == len(self.stored)
        for number, outcome in self.outcomes.items():
            assert outcome == "unknown" or (number in stored) == (outcome == "stored"), number


class OverloadWorld(ServerCluster):
    """Three nodes with the queue "q"."""

    def __init__(self, **config):
        super().__init__(groups=1, **config)
        self.tally = Tally()
        self.carry_out(lambda client: client.create_queue("q"))
        self.leading = self.leader(1)
        self.followers = [name for name in self.names if name != self.leading]
        self._numbers = 0
        self._count_uploads()

    def _count_uploads(self):
        delivered = self.fabric.delivered

        def counting(end, data):
            if end.remote[0] == "client":
                self.tally.uploaded_bytes += len(data)
            delivered(end, data)

        self.fabric.delivered = counting

    def slow_links(self, bytes_per_second=CAPACITY):
        for source in self.names:
            for target in set(self.names) - {source}:
                self.fabric.lines[source, target] = SimSlowLink(
                    delay_us=500, bytes_per_second=bytes_per_second, buffer_bytes=256 * KIB
                )

    def slow_disks(self, seconds):
        for name in self.names:
            self.machines[name].disk.sync_delay = int(seconds * SECOND)

    def hide_leader(self):
        """Clients then reach the leader only through a follower."""
        self.fabric.partition(["client"], [self.leading])

    def client(self, **options):
        return AsyncClient(f"raftq://{self.followers[0]}:{CLIENT_PORT}", outside=self.client_environment, **options)

    def bodies(self, count, size):
        self._numbers += count
        numbers = range(self._numbers - count, self._numbers)
        return [number.to_bytes(8).ljust(size, b".") for number in numbers]

    async def attempt(self, call, client, bodies):
        outcomes = ["stored"] * len(bodies)
        try:
            await call(client, bodies)
        except RaftqError as error:
            self.tally.errors.append(error)
            for position in error.failed if call is send_many else range(len(bodies)):
                outcomes[position] = error.outcome
        for body, outcome in zip(bodies, outcomes, strict=True):
            self.tally.outcomes[int.from_bytes(body[:8])] = outcome

    async def offer(self, call, *, size, count=1, clients=8, rate=2 * CAPACITY, seconds=8, patience=2):
        """The clients together start calls at `rate` bytes per second, whatever becomes of them."""
        pause = clients * count * size / rate

        async def run_client(number):
            async with self.client(timeout=patience) as client, asyncio.TaskGroup() as calls:
                await asyncio.sleep(pause * number / clients)
                for _ in range(round(seconds / pause)):
                    calls.create_task(self.attempt(call, client, self.bodies(count, size)))
                    await asyncio.sleep(pause)

        await asyncio.gather(*map(run_client, range(clients)))

    def finish(self, work):
        """Run `work`, then read what was stored."""
        task = self.client_process.spawn(work)
        self.until(task.done, 600)
        task.result()
        self.fabric.heal()
        group = self.group(self.leader(1), 1)
        self.until(lambda: group.applied_index == group.raft.last_index, 120)
        self.carry_out(self._read_stored)
        return self.tally

    async def _read_stored(self, client):
        while messages := await client.receive("q", max_messages=1_000, visibility_timeout=3_600):
            self.tally.stored += [int.from_bytes(message.body[:8]) for message in messages]
