"""Goal: subscriptions that expire cost little while their consumers wait, and their records of use stay true.

Method: a whole node on a simulated machine, with the real client.
"""

import asyncio

from support.server_world import SECOND, ServerCluster

from raftq.broker.server.subscriptions import subscription_upkeep

NAMES = [f"s{number}" for number in range(10)]
EXPIRES_SECONDS = 16
INTERVAL_SECONDS = EXPIRES_SECONDS // 4


def test_waiting_subscriptions_are_renewed_together_and_expire_once_they_stop(monkeypatch):
    searches, with_copy = [], subscription_upkeep._with_copy
    monkeypatch.setattr(
        subscription_upkeep, "_with_copy", lambda *arguments: searches.append(1) or with_copy(*arguments)
    )

    async def scenario(client):
        async def consume(name):
            async with client.consumer("q", subscription=name) as consumer:
                await anext(consumer)

        queue = await client.create_queue("q", partitions=2)
        consumers = []
        for name in NAMES:
            await client.subscribe("q", name, expires_after=EXPIRES_SECONDS)
            consumers.append(asyncio.ensure_future(consume(name)))
            await asyncio.sleep(0.37)
        await asyncio.sleep(2 * INTERVAL_SECONDS)
        group = world.nodes["n1"].host.groups[1]
        searches.clear()
        records = set()
        for _ in range(10 * INTERVAL_SECONDS):
            await asyncio.sleep(1)
            used = [group.machine.partition_state(queue.id, 0).subscriptions[name].used for name in NAMES]
            assert group.raft.log_time() - min(used) <= (INTERVAL_SECONDS + 0.5) * SECOND
            records.update(each // (SECOND // 20) for each in used)
        assert len(records) <= 2 * 11, "one by one, they would be 100"
        assert len(searches) < 10 * 10 * len(NAMES), "the looks between renewals visit no partition"
        for consumer in consumers:
            consumer.cancel()
        await asyncio.sleep(EXPIRES_SECONDS - 1)
        assert set((await client.describe_queue("q")).subscriptions) == {"default", *NAMES}
        await asyncio.sleep(3)
        assert set((await client.describe_queue("q")).subscriptions) == {"default"}

    with ServerCluster("n1", groups=1) as world:
        world.carry_out(scenario)
        assert world.failures == []
