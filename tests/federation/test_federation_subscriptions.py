"""A subscription exists in every part of a queue, with the same settings."""

import asyncio

import pytest
from federation_world import bodies, numbered, simulate, simulated, take_all

import raftq
from raftq.base.limits import MAX_CURSORS
from raftq.federation.part_subscriptions import specs_of


@simulated
async def test_filters_are_refused_before_anything_is_copied(world, client):
    first, second = map(client._registry.member, "ab")
    await client.create_queue("q", clusters=["a", "b"])
    with pytest.raises(raftq.InvalidArgument, match="federated queue cannot"):
        await client.subscribe("q", "billing", filter={"n": 1})
    with pytest.raises(raftq.InvalidArgument, match="federated queue cannot"):
        client.consumer("q", subscription="billing", filter={"n": 1})
    await first.create_queue("own")
    for queue in "q", "own":
        await first.subscribe(queue, "billing", filter={"n": 1})
    for call in (
        client.create_queue("own", clusters=["a", "b"]),
        client.move_queue("q", "b"),
        client.receive("q", subscription="billing"),
    ):
        with pytest.raises(raftq.InvalidArgument, match="has a filter"):
            await call
    assert [queue.name for queue in await second.list_queues()] == ["q"]
    assert set(await specs_of(second, "q", 5)) == {"default"}


@simulated
async def test_a_receive_creates_the_subscription_in_no_part(world, client):
    await client.create_queue("q", clusters=["a", "b"], partitions=2)
    await client.send_many("q", numbered(40))
    for take in client.receive, client.lease:
        with pytest.raises(raftq.InvalidArgument, match="never existed;"):
            await take("q", subscription="billing")
    await client._registry.member("a").subscribe("q", "billing")
    for _ in range(8):  # Each begins with any part.
        with pytest.raises(raftq.InvalidArgument, match="never existed in cluster 'b'"):
            await client.receive("q", subscription="billing")
    async with client.consumer("q", subscription="billing") as consumer:
        with pytest.raises(raftq.InvalidArgument, match="never existed in cluster 'b'"):
            await anext(consumer)
    await client.subscribe("q", "billing")
    assert len(await take_all(client, subscription="billing")) == 40


@simulated
async def test_no_part_loses_a_subscription_that_has_messages_in_another(world, client):
    await client.create_queue("q", clusters=["a", "b"])
    await client.subscribe("q", "billing")
    await client._registry.member("b").send("q", b"waiting")
    with pytest.raises(raftq.QueueNotEmpty, match="1 unfinished message"):
        await client.unsubscribe("q", "billing")
    assert [set(await expiries(client, part, "q")) for part in "ab"] == [{"default", "billing"}] * 2
    await client.unsubscribe("q", "billing", force=True)
    assert [set(await expiries(client, part, "q")) for part in "ab"] == [{"default"}] * 2


@simulated
async def test_only_an_existing_subscription_works_while_a_part_is_down(world, client):
    await client.create_queue("q", clusters=["a", "b"])
    await client.subscribe("q", "old")
    await client.send_many("q", numbered(40))
    world.power_loss("b")
    assert await client.receive("q", subscription="old")
    async with world.client(timeout=5) as impatient:
        with pytest.raises(raftq.InvalidArgument, match="never existed"):
            await impatient.receive("q", subscription="new")
        async with impatient.consumer("q", subscription="new") as consumer:
            with pytest.raises(raftq.InvalidArgument, match="never existed"):
                await anext(consumer)
    assert set(await specs_of(client._registry.member("a"), "q", 5)) == {"default", "old"}


@simulated
async def test_a_receive_that_one_part_fills_is_use_in_all(world, client):
    await client.create_queue("q", clusters=["a", "b", "c"])
    await client.subscribe("q", "billing", expires_after=4)
    await client.send_many("q", numbered(60))
    await take_all(client)
    for _ in range(10):
        await client.ack(await client.receive("q", subscription="billing"))
        await asyncio.sleep(2.5)
    assert len(await client.receive("q", subscription="billing", max_messages=100)) == 50


@simulated
async def test_a_new_part_of_a_dead_letter_queue_gets_the_settings(world, client):
    await client.create_queue("dead", clusters=["a"])
    await client.subscribe("dead", "debugging", expires_after=600)
    await client.create_queue("q", clusters=["b"], dead_letter_queue="dead")
    specs = await specs_of(client._registry.member("b"), "dead", 5)
    assert specs["debugging"].expires_us == 600_000_000


async def expiries(client, cluster, queue="dead"):
    """The `expires_after` of each subscription of one part, in seconds."""
    specs = await specs_of(client._registry.member(cluster), queue, 5)
    return {name: spec.expires_us // 1_000_000 for name, spec in specs.items()}


@pytest.mark.parametrize("cause", ["creation", "update", "move", "split"])
def test_a_new_part_has_no_default_subscription_unless_the_first_has(cause):
    async def scenario(world, client):
        async with world.direct("a") as a:
            await a.create_queue("dead")
            await a.subscribe("dead", "ops")
            await a.subscribe("dead", "raftq-mirror-1-0")
            await a.unsubscribe("dead", "default")
        await client.create_queue("dead", clusters=["a", "b"] if cause == "split" else ["a"])
        if cause == "creation":
            await client.create_queue("q", clusters=["b"], dead_letter_queue="dead")
        elif cause == "update":
            await client.create_queue("q", clusters=["b"])
            await client.update_queue("q", dead_letter_queue="dead")
        elif cause == "move":
            await client.create_queue("q", clusters=["a"], dead_letter_queue="dead")
            await client.move_queue("q", to="b")
        assert await expiries(client, "b") == {"ops": 0}

    simulate(scenario, members="ab")


@simulated
async def test_a_default_subscription_that_expires_does_so_in_a_new_part(world, client):
    await client.create_queue("dead", clusters=["a"])
    await client.subscribe("dead", "ops")
    await client.unsubscribe("dead", "default")
    await client.subscribe("dead", "default", expires_after=600)
    await client.create_queue("q", clusters=["b"], dead_letter_queue="dead")
    assert await expiries(client, "b") == {"ops": 0, "default": 600}


@simulated
async def test_a_queue_that_becomes_a_part_keeps_the_messages_of_its_default(world, client):
    await client.create_queue("dead", clusters=["a"])
    await client.subscribe("dead", "ops")
    await client.unsubscribe("dead", "default")
    async with world.direct("b") as b:
        await b.create_queue("dead")
        await b.send("dead", b"earlier")
        await client.create_queue("q", clusters=["b"], dead_letter_queue="dead")
        assert bodies(await take_all(b, "dead")) == [b"earlier"]


@pytest.mark.parametrize("down", ["a", "b"])
def test_an_existing_subscription_can_be_declared_while_a_part_is_down(down):
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"])
        await client.subscribe("q", "billing")
        world.power_loss(down)
        async with world.client("restarted", timeout=5) as restarted:
            await restarted.subscribe("q", "billing")
            with pytest.raises(raftq.ConnectionFailed):
                await restarted.subscribe("q", "new")

    simulate(scenario, members="ab")


async def interrupt(world, client, call, name, *, failing, down):
    """The call reaches every part but the `failing` one, and then a cluster loses power."""

    async def fail(*_arguments, **_options):
        await asyncio.sleep(1)
        world.power_loss(down)
        raise raftq.ConnectionFailed("the cluster is gone")

    setattr(client._registry.member(failing), call, fail)
    with pytest.raises(raftq.ConnectionFailed):
        await getattr(client, call)("q", name)


@pytest.mark.parametrize("history", ["new", "deleted", "deleted part by part"])
def test_a_subscribe_that_stopped_halfway_is_not_taken_for_done(history):
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"])
        await client.subscribe("q", "whole")
        if history != "new":
            await client.subscribe("q", "billing")
        if history == "deleted":
            await client.unsubscribe("q", "billing")
        for part in "ab" if history == "deleted part by part" else "":
            await client._registry.member(part).unsubscribe("q", "billing")
        await interrupt(world, client, "subscribe", "billing", failing="b", down="b")
        async with world.client("restarted", timeout=5) as restarted:
            with pytest.raises(raftq.ConnectionFailed):
                await restarted.subscribe("q", "billing")
            await restarted.subscribe("q", "whole")

    simulate(scenario, members="ab")


@simulated
async def test_a_subscription_that_only_an_unavailable_part_has_lost_is_refused(world, client):
    await client.create_queue("q", clusters=["a", "b"])
    await client.subscribe("q", "billing")
    await client.subscribe("q", "brief", expires_after=600)
    await interrupt(world, client, "unsubscribe", "billing", failing="a", down="b")
    async with world.client("restarted", timeout=5) as restarted:
        for name in "billing", "brief":
            with pytest.raises(raftq.ConnectionFailed, match="'b'"):
                await restarted.subscribe("q", name)


@simulated
async def test_notes_give_way_to_the_cursors_of_readers(world, client):
    await client.create_queue("q", clusters=["a", "b"], retain="log")
    async with world.direct("a") as a:
        room = MAX_CURSORS - len(await a.cursors("q"))
        for name in "billing", "shipping":
            await client.subscribe("q", name)
        readers = [a.reader("q", cursor=f"c{number}") for number in range(room)]
        await asyncio.gather(*(each.commit() for each in readers[:130]))
        before = await a.cursors("q")
        await client.subscribe("q", "late")
        assert await a.cursors("q") == before
        await asyncio.gather(*(each.commit() for each in readers[130:]))
        assert len(await a.cursors("q")) == MAX_CURSORS


@simulated
async def test_an_expiring_subscription_can_be_declared_while_a_group_is_down(world, client):
    async def needs_every_group(request, *arguments, **options):
        if request["do"] in {"describe_queue", "cursors", "drop_cursor"}:
            raise raftq.NoQuorum("a group has no leader")
        return await call(request, *arguments, **options)

    await client.create_queue("q", clusters=["a", "b"])
    await client.subscribe("q", "brief", expires_after=600)
    router = client._registry.member("b")._router
    call, router.call = router.call, needs_every_group
    await client.subscribe("q", "brief", expires_after=600)
