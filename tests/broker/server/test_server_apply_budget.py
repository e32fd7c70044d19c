"""Many workers fail and retry their jobs at once, and no log entry takes on all of that work."""

import asyncio
from contextlib import AsyncExitStack

import pytest
from support.server_world import CLIENT_PORT, ServerCluster

from raftq.base.batch import PUBLISH
from raftq.broker.queue.commands import Nack, layout
from raftq.broker.queue.commands.decoding import decode
from raftq.broker.queue.replies import Delivered
from raftq.client.client import AsyncClient
from raftq.log.raft.entry import COMMANDS, commands

WORKERS = 6
JOBS = 2_400


@pytest.fixture
def world():
    with ServerCluster() as world:
        yield world
        assert world.failures == []


class Ranges:
    """The ranges that each entry nacks and delivers, as a group hook."""

    def __init__(self, world):
        self.nacked, self.delivered, self.kinds = [], [], []
        for node in world.nodes.values():
            for number, group in node.host.groups.items():
                group._hooks = self if number else None

    def ready(self, group, ready):
        pass

    def answering(self, group, entry, predicted):
        pass

    def applied(self, group, entry, replies):
        if group.leading and entry.kind == COMMANDS:
            self.kinds.append([header[0] for header, _ in commands(entry)])
            nacks = [decode(header) for header, _ in commands(entry) if header[0] == layout.NACK]
            self.nacked.append(sum(len(each.items) for each in nacks if isinstance(each, Nack)))
            takers = [t for reply in replies if isinstance(reply, Delivered) for t in reply.results]
            self.delivered.append(sum(len(d.ranges) for each in takers for d in each.deliveries))


async def connected(world, stack):
    url = f"raftq://{','.join(f'{name}:{CLIENT_PORT}' for name in world.names)}"
    return await stack.enter_async_context(AsyncClient(url, outside=world.client_environment))


def test_simultaneous_nacks_and_retries_are_spread_over_entries(world):
    async def scenario(client):
        async with AsyncExitStack() as stack:
            workers = [await connected(world, stack) for _ in range(WORKERS)]
            await client.create_queue("q", backoff=None)
            await client.send_many("q", [b"x"] * (WORKERS * JOBS))
            held = [await worker.receive("q", max_messages=JOBS) for worker in workers]
            ranges = Ranges(world)
            await asyncio.gather(*(worker.nack(jobs[::2]) for worker, jobs in zip(workers, held, strict=True)))
            again = await asyncio.gather(*(worker.receive("q", max_messages=JOBS // 2) for worker in workers))
            offsets = sorted(message.offset for jobs in again for message in jobs)
            assert offsets == list(range(0, WORKERS * JOBS, 2))
            assert sum(ranges.nacked) == sum(ranges.delivered) == WORKERS * JOBS // 2
            assert max(ranges.nacked) <= 1_100
            assert max(ranges.delivered) <= 1.5 * JOBS, "one receive within the budget, and two more"

    world.carry_out(scenario)


def test_simultaneous_delayed_sends_and_disconnects_are_spread_over_entries(world):
    async def scenario(client):
        async with AsyncExitStack() as stack:
            workers = [await connected(world, stack) for _ in range(WORKERS)]
            await client.create_queue("q")
            for worker in workers:
                await worker.send_many("q", [b"x"] * JOBS)
                assert len(await worker.receive("q", max_messages=JOBS)) == JOBS
            ranges, delays = Ranges(world), list(range(1_000, 1_000 + JOBS))
            await asyncio.gather(*(worker.send_many("q", [b"x"] * JOBS, delay=delays) for worker in workers))
            await asyncio.gather(*(worker.close() for worker in workers))
            await asyncio.sleep(5)
            for kind, most in ((PUBLISH, 2), (layout.RELEASE, 1)):
                counts = [kinds.count(kind) for kinds in ranges.kinds]
                assert sum(counts) >= WORKERS
                assert max(counts) <= most

    world.carry_out(scenario)


def test_a_large_nack_of_one_key_is_not_split_into_stale_parts(world):
    async def scenario(client):
        await client.create_queue("q", ordering="key", backoff=None)
        await client.send_many("q", [b"x"] * JOBS, keys=[b"k"] * JOBS)
        jobs = await client.receive("q", max_messages=JOBS)
        assert len(jobs) == JOBS
        await client.nack(jobs[::2])
        again = await client.receive("q", max_messages=JOBS)
        assert [message.offset for message in again] == list(range(JOBS))

    world.carry_out(scenario)
