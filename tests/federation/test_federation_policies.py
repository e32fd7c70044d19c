"""A subscription has its own options in every part of a federated queue, and keeps them in a move."""

from federation_world import numbered, simulate, take_all

POLICY = {"paused": True, "backoff": 2}


async def policies_on(world, cluster):
    async with world.direct(cluster) as member:
        return (await member.describe_queue("q")).policies


def test_a_change_reaches_every_part():
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"])
        await client.subscribe("q", "billing", backoff=2, delivery_limit=3)
        await client.pause_queue("q", subscription="billing")
        assert (await client.update_subscription("q", "billing", inherit=["delivery_limit"])).policy == POLICY
        assert await policies_on(world, "a") == await policies_on(world, "b") == {"billing": POLICY}
        assert (await client.describe_queue("q", subscription="billing")).policy == POLICY
        await client.send_many("q", numbered(9), keys=numbered(9))
        assert not await client.receive("q", subscription="billing", wait=1)
        await client.resume_queue("q", subscription="billing")
        assert len(await take_all(client, subscription="billing")) == 9

    simulate(scenario, members="ab")


def test_a_move_keeps_the_policies():
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a"])
        await client.subscribe("q", "billing", **POLICY)
        await client.update_subscription("q", "default", delivery_rate=50)
        await client.send_many("q", numbered(9))
        await client.move_queue("q", "b")
        assert await policies_on(world, "b") == {"billing": POLICY, "default": {"delivery_rate": 50}}

    simulate(scenario, members="ab")


def test_a_new_part_of_a_dead_letter_queue_gets_the_policies():
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a"])
        await client.subscribe("q", "billing", **POLICY)
        await client.update_subscription("q", "default", delivery_rate=50)
        await client.create_queue("source", clusters=["b"], dead_letter_queue="q")
        assert await policies_on(world, "b") == {"billing": POLICY, "default": {"delivery_rate": 50}}

    simulate(scenario, members="ab")
