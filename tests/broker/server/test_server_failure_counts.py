"""A delivery tells the clients that ask how often its messages have failed."""

import pytest
from relay_world import Caller

from raftq.base.wire import requests


@pytest.mark.parametrize("is_moved", [False, True])
@pytest.mark.parametrize("asks", [False, True])
def test_only_a_receive_that_asks_gets_failures(client, is_moved, asks):
    caller = Caller(client, "q", visibility_timeout=600)
    caller.publish(b"job")
    for counts in (True, False):
        caller.settle(caller.receive(), requests.NACK, count=counts)
    if is_moved:
        caller.move(caller.other)
    for reply in (caller.receive(failures=asks), caller.again().receive(failures=asks)):
        [delivery] = reply.deliveries
        assert (delivery.ranges[0].delivery_count, delivery.failures) == (3, (1,) if asks else ())
    client.control(do="delete_queue", name="q", force=True)


def test_requeues_are_not_failures_and_a_redrive_resets_them(world):
    seen = []

    async def scenario(client):
        await client.create_queue("jobs")
        await client.send("jobs", b"job")
        for how in ({"count": False}, {}, {"count": False}, {"reject": True}, {}):
            [message] = await client.receive("jobs", wait=5)
            seen.append(message.failures)
            await message.nack(**how)
            await client.redrive("jobs")
        await client.delete_queue("jobs", force=True)

    world.carry_out(scenario)
    assert seen == [0, 0, 1, 1, 0]


def test_a_lease_has_the_failures_too(world):
    async def scenario(client):
        await client.create_queue("leased")
        await client.send("leased", b"job")
        for counts in (True, False):
            [message] = await client.receive("leased", wait=5)
            await message.nack(count=counts)
        [lease] = await client.lease("leased", wait=5)
        assert (lease.message.delivery_count, lease.message.failures) == (3, 1)
        await client.delete_queue("leased", force=True)

    world.carry_out(scenario)
