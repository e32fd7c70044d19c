"""A send is refused if its message would expire before it is due."""

import asyncio
from contextlib import nullcontext, suppress

import pytest
from support.secured_world import SecuredWorld

from raftq.base.wire import operations as ops
from raftq.client.producing.outgoing import check_lifetime
from raftq.client.transport.router_cache import QueueInfo
from raftq.errors import InvalidArgument


def test_each_way_to_send_refuses_a_delay_beyond_a_lifetime():
    async def scenario(client):
        await client.create_queue("brief", message_ttl=60)
        await client.create_queue("late", message_ttl=60, delay=90)
        await client.create_queue("log", retain_seconds=60)
        await client.send("log", b"a", delay=90)
        await client.send_many("brief", [b"a", b"b"], delay=[1, 30], ttl=[2, None])
        with pytest.raises(InvalidArgument, match="its ttl"):
            await client.send("brief", b"a", delay=30, ttl=10)
        with pytest.raises(InvalidArgument, match="message_ttl"):
            await client.send_many("brief", [b"a", b"b"], delay=[1, 90])
        with pytest.raises(InvalidArgument, match="message_ttl"):
            await client.send("late", b"a")
        async with client.transaction() as tx:
            with pytest.raises(InvalidArgument, match="message_ttl"):
                await tx.send("brief", b"a", delay=90)
        assert (await client.describe_queue("brief")).delayed == 2

    with SecuredWorld(secured=False, groups=1) as world:
        world.carry_out(scenario)


def test_a_producer_that_was_refused_notices_a_longer_lifetime():
    async def scenario(client):
        await client.create_queue("q", message_ttl=60)
        async with client.producer("q") as producer:
            await client._call(ops.UPDATE_QUEUE(name="q", config={"message_ttl": 600}))  # As another client would.
            await asyncio.sleep(5)
            with suppress(InvalidArgument):
                await producer.send(b"a", delay=90)
            await asyncio.sleep(1)
            await producer.send(b"a", delay=90)

    with SecuredWorld(secured=False, groups=1) as world:
        world.carry_out(scenario)


@pytest.mark.parametrize(("ahead_us", "is_refused"), [(-1, False), (10, False), (11, True)])
def test_a_delivery_time_counts_from_now(ahead_us, is_refused):
    now = 2 * 10**15
    queue = QueueInfo("timed", 1, (1,), {"delay_us": 100}, 1)
    with pytest.raises(InvalidArgument) if is_refused else nullcontext():
        check_lifetime(queue, due=now + ahead_us, ttl_us=10, now=now)
