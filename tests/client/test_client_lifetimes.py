"""A send is refused if its own options expire it before it is due, and warns if those of its queue may."""

import pytest
from support.secured_world import SecuredWorld

from raftq.client.producing.outgoing import warn_if_never_due
from raftq.client.transport.router_cache import QueueInfo
from raftq.errors import InvalidArgument


def test_each_way_to_send_refuses_a_delay_beyond_the_ttl():
    async def scenario(client):
        await client.create_queue("q")
        async with client.producer("q") as producer, client.transaction() as tx:
            for send in (
                lambda: client.send("q", b"a", ttl=10, delay=30),
                lambda: client.send_many("q", [b"a", b"b"], ttl=10, delay=30),
                lambda: client.send_many("q", [b"a", b"b"], ttl=10, delay=[None, 30]),
                lambda: client.send_many("q", [b"a", b"b"], ttl=[None, 10], delay=30),
                lambda: producer.submit(b"a", ttl=10, delay=30),
                lambda: tx.send("q", b"a", ttl=10, delay=30),
            ):
                with pytest.raises(InvalidArgument, match=r"expire before it is due.*add the delay to the ttl"):
                    await send()
        assert (await client.describe_queue("q")).delayed == 0
        await client.send_many("q", [b"a", b"b", b"c"], ttl=[31, None, 10], delay=[30, 30, None])
        assert (await client.describe_queue("q")).delayed == 2

    with SecuredWorld(secured=False, groups=1) as world:
        world.carry_out(scenario)


def test_each_way_to_send_warns_once_of_a_delay_beyond_a_lifetime(caplog):
    async def scenario(client):
        await client.create_queue("brief", message_ttl=60)
        await client.create_queue("also-brief", message_ttl=60)
        await client.create_queue("late", delay=30)
        await client.create_queue("log", retain_seconds=60)
        await client.send("log", b"a", delay=90)
        await client.send_many("brief", [b"a", b"b"], delay=[1, 30], ttl=[2, None])
        assert "before it is due" not in caplog.text
        for _ in range(2):
            await client.send("late", b"a", ttl=10)
        await client.send_many("brief", [b"a", b"b"], delay=[1, 90])
        async with client.transaction() as tx:
            await tx.send("also-brief", b"a", delay=90)

    with SecuredWorld(secured=False, groups=1) as world:
        world.carry_out(scenario)
    for limit, queues in ("its ttl", 1), ("message_ttl", 2):
        assert caplog.text.count(f"{limit}, so it can be removed") == queues


@pytest.mark.parametrize(("ahead_us", "warns"), [(-1, False), (10, False), (11, True)])
def test_a_delivery_time_counts_from_now(caplog, ahead_us, warns):
    now = 2 * 10**15
    queue = QueueInfo("timed", 1, (1,), {"delay_us": 100}, 1)
    warn_if_never_due(queue, due=now + ahead_us, ttl_us=10, now=now)
    assert ("before it is due" in caplog.text) == warns
