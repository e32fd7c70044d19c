"""Current clients follow a partition that moves, whatever their caches hold."""

import asyncio
from contextlib import nullcontext, suppress

import pytest
from support.damaged_world import FIVE, Damaged
from support.server_moves import finished, groups_of, held_at_fence, move, start_move
from support.server_world import ServerCluster

from raftq import AsyncClient
from raftq.base.placement.partitioner import partition_for
from raftq.base.wire import operations as ops
from raftq.errors import CrossGroupTransaction, NoQuorum, TransactionAborted

KEYS = [next(b"%d" % n for n in range(99) if partition_for(b"%d" % n, 2) == p) for p in range(2)]
"""A key for each of two partitions."""


def connect(world):
    """Another client, whose cache does not learn from the moves that the scenario's client makes."""
    return AsyncClient("n1:70,n2:70,n3:70", outside=world.client_environment)


async def ready(client, name):
    return [each.subscriptions["default"].ready for each in (await client.describe_queue(name)).partitions]


def test_a_lagging_node_does_not_take_the_placement_back(world):
    async def scenario(client):
        await client.create_queue("lagging")
        old = await client._router.call(ops.METADATA(queue="lagging"), 5)
        await move(client, "lagging")
        await client._router.locate("lagging", 5)
        client._router.forget("lagging")
        client._router._learn(old)
        assert list(client._router.known("lagging").groups) == await groups_of(client, "lagging")

    world.carry_out(scenario)


@pytest.mark.parametrize("how", ["consumer", "receive", "lease"])
def test_a_waiting_receiver_is_served_at_once_and_ends_in_the_new_group(world, how):
    name = f"waiting-{how}"

    async def scenario(client):
        async def take():
            if how == "lease":
                (lease,) = await other.lease(name, wait=20)
                assert await other.ack_leases(name, [lease.handle]) == ["ok"]
                return lease.message
            (message,) = [await anext(consumer)] if consumer else await other.receive(name, wait=20)
            await message.ack()
            return message

        await client.create_queue(name)
        async with connect(world) as other:
            consumer = await other.consumer(name).open() if how == "consumer" else None
            for number in range(4):
                waiting = asyncio.create_task(take())
                await asyncio.sleep(0.1)
                await move(client, name)
                await client.send(name, b"%d" % number)
                async with asyncio.timeout(0.2):
                    message = await waiting
                assert (message.body, message.delivery_count) == (b"%d" % number, 1)
                await asyncio.sleep(2.5)
            assert [message.source.target.group] == await groups_of(client, name)
        assert (await client.describe_queue(name)).settled == 4

    world.carry_out(scenario)


@pytest.mark.parametrize("moves", [1, 2])
def test_a_consumer_is_not_kept_waiting_after_a_long_fence(world, moves):
    name = f"paused-{moves}"

    async def scenario(client):
        await client.create_queue(name)
        for _ in range(moves - 1):
            await move(client, name)
        await client.send(name, b"x")
        async with connect(world) as other, other.consumer(name, prefetch=0) as consumer:
            with held_at_fence() as hold:
                number = await start_move(client, name)
                await hold.fenced()
                consumer.prefetch = 1
                waiting = asyncio.create_task(anext(consumer))
                await asyncio.sleep(0.7)
            async with asyncio.timeout(0.1):
                await (await waiting).ack()
            await finished(client, number)

    world.carry_out(scenario)


async def colocated(client, name):
    await client.create_queue(f"{name}-in", partitions=2)
    await client.create_queue(f"{name}-out", partitions=2, colocate_with=f"{name}-in")
    return f"{name}-in", f"{name}-out"


@pytest.mark.soak_cases("before-in", "during-neither", "during-out")
@pytest.mark.parametrize("refreshed", ["neither", "in", "out"])
@pytest.mark.parametrize("when", ["before", "during"])
def test_a_transaction_commits_with_mixed_caches(world, when, refreshed):
    async def scenario(client):
        source, sink = await colocated(client, f"mixed-{when}-{refreshed}")

        async def move_if(moment):
            if moment == when:
                await move(client, source)
                if refreshed != "neither":
                    await other._router.locate(source if refreshed == "in" else sink, 5)

        async with connect(world) as other:
            for _ in range(3):  # One of the moves is into the other partition's group.
                await client.send(source, b"x", key=KEYS[0])
                for name in source, sink:
                    await other._router.locate(name, 5)
                await move_if("before")
                async with other.transaction() as transaction:
                    (message,) = await transaction.receive(source)
                    await transaction.send(sink, b"keyed", key=KEYS[0])
                    await move_if("during")
                    await transaction.send(sink, b"keyless")
                    await message.ack()
                groups = await groups_of(client, sink)
                assert {(each.partition, each.group) for each in transaction.receipts} == {(0, groups[0])}
        assert await ready(client, sink) == [6, 0]
        assert (await client.describe_queue(source)).settled == 3

    world.carry_out(scenario)


def delay_metadata_leader(client, seconds):
    """The client's lookups from the metadata leader fail, unless they can wait this long."""
    loop, fetch = asyncio.get_running_loop(), client._router._fetch_current_queue
    until = loop.time() + seconds

    async def delayed(name, timeout):  # noqa: ASYNC109
        await asyncio.sleep(min(timeout, until - loop.time()))
        if loop.time() < until:
            raise NoQuorum("the metadata group has no leader", outcome="not_applied")
        return await fetch(name, timeout)

    client._router._fetch_current_queue = delayed


@pytest.mark.parametrize("step", ["send", "receive", "ack"])
@pytest.mark.parametrize("outage", [10, 1_000])
def test_mixed_caches_are_no_reason_to_refuse_a_transaction(world, step, outage):
    async def scenario(client):
        async def transact():
            async with other.transaction() as transaction:
                await transaction.ack(await transaction.receive(source))
                if step == "send":
                    await transaction.send(sink, b"output", key=KEYS[0])
                else:
                    await transaction.ack(held or await transaction.receive(sink))

        source, sink = f"unconfirmed-{step}-{outage}", f"unconfirmed-{step}-{outage}-out"
        await client.create_queue(source, partitions=1)
        await client.create_queue(sink, partitions=1, colocate_with=source)
        async with connect(world) as other:
            for name in source, sink:
                await other.send(name, b"x")
            held = await other.receive(sink, visibility_timeout=600) if step == "ack" else []
            await move(client, source)
            await other._router.locate(source, 5)
            other._router.refresh_soon = lambda _: None
            delay_metadata_leader(other, outage)
            if outage > other.timeout:
                with pytest.raises(NoQuorum):
                    await transact()
            elif held:  # Its messages come from both sides of the move.
                with pytest.raises(TransactionAborted):
                    await transact()
            else:
                await transact()

    world.carry_out(scenario)


def test_a_transaction_that_only_sends_follows_its_partition(world):
    async def scenario(client):
        names = await colocated(client, "sending")
        async with connect(world) as other:
            for key in KEYS[0], None, KEYS[0]:
                async with other.transaction() as transaction:
                    await transaction.send(names[0], b"x", key=key)
                    await move(client, names[0])
                    await transaction.send(names[1], b"x", key=key)
        assert [sum(await ready(client, name)) for name in names] == [3, 3]

    world.carry_out(scenario)


@pytest.mark.parametrize(
    ("key", "outage", "error"),
    [(None, 0, None), (KEYS[0], 0, CrossGroupTransaction), (None, 1_000, TransactionAborted)],
    ids=["follows", "keyed", "uninformed"],
)
def test_a_move_separates_the_partitions_of_a_transaction_that_only_sends(world, key, outage, error):
    async def transact(client, other, group):
        async with other.transaction() as transaction:
            await transaction.send(wide, b"x", key=key)
            await transaction.send(narrow, b"x")
            # The commit is to be the first that hears of the move.
            await transaction._commit.locations.align()
            other._router.refresh_soon = lambda _: None
            await move(client, narrow, group=group)
            if outage:
                delay_metadata_leader(other, outage)

    async def scenario(client):
        await client.create_queue(wide, partitions=2)
        await client.create_queue(narrow, partitions=1)
        for name, partition, group in (wide, 0, 1), (wide, 1, 2), (narrow, 0, 1):
            if (await groups_of(client, name))[partition] != group:
                await move(client, name, partition, group)
        async with connect(world) as other:
            with pytest.raises(error) if error else nullcontext() as raised:
                await transact(client, other, group=2)
        assert not error or raised.value.outcome == "not_applied"
        stored = await ready(client, wide), await ready(client, narrow)
        assert stored == (([0, 0], [0]) if error else ([0, 1], [1]))

    wide, narrow = (f"{name}-{bool(key)}-{outage}" for name in ("wide", "narrow"))
    world.carry_out(scenario)


@pytest.mark.parametrize("is_told", [False, True])
def test_a_transaction_receives_on_both_sides_of_a_move(world, is_told):
    async def scenario(client):
        names = await colocated(client, f"joining-{is_told}")
        async with connect(world) as other:
            for _ in range(3):
                for name in names:
                    await client.send(name, b"x", key=KEYS[0])
                async with other.transaction() as transaction:
                    found = await transaction.receive(names[0])
                    await move(client, names[0])
                    if is_told:
                        await other._router.locate(names[1], 5)
                    found += await transaction.receive(names[1], wait=1)
                    await transaction.ack(found)
        assert [(await client.describe_queue(name)).settled for name in names] == [3, 3]

    world.carry_out(scenario)


def test_messages_of_two_sessions_abort_a_transaction_and_return(world):
    async def scenario(client):
        await client.create_queue("split")
        await client.send_many("split", [b"before", b"after"])
        found = await client.receive("split")
        await move(client, "split")
        await client._router.locate("split", 5)
        found += await client.receive("split")
        with pytest.raises(TransactionAborted) as aborted:
            async with client.transaction() as transaction:
                await transaction.ack(found)
        assert aborted.value.failed == (found[0].receipt,)
        assert [each.body for each in await client.receive("split")] == [b"before"]

    world.carry_out(scenario)


@pytest.mark.parametrize("is_told", [False, True])
def test_a_move_that_separates_received_messages_aborts_their_transaction_once(world, is_told):
    async def forward(other, between):
        async with other.transaction() as transaction:
            found = await transaction.receive(source, max_messages=2)
            await between()
            for message in found:
                await transaction.send(sink, message.body, key=message.key)
                await message.ack()

    async def scenario(client):
        async def separate():
            await move(client, source, 0)
            for name in (source, sink) if is_told else ():
                await other._router.locate(name, 5)

        await client.create_queue(source, partitions=2, delivery_limit=1)
        await client.create_queue(sink, partitions=2, colocate_with=source)
        first, second = await groups_of(client, source)
        if first != second:
            await move(client, source, 1, first)
        await client.send_many(source, KEYS, keys=KEYS)
        async with connect(world) as other:
            with pytest.raises(TransactionAborted, match="a move has put the partitions"):
                await forward(other, separate)
            for _ in KEYS:
                await forward(other, lambda: asyncio.sleep(0))
        assert (await ready(client, source), await ready(client, sink)) == ([0, 0], [1, 1])

    source, sink = f"parted-{is_told}", f"parted-{is_told}-out"
    world.carry_out(scenario)


def test_partitions_in_different_groups_are_still_refused_after_a_move(world):
    async def scenario(client):
        source, sink = await colocated(client, "apart")
        free = {1, 2, 3} - set(await groups_of(client, source))
        await move(client, source, group=min(free))
        with pytest.raises(CrossGroupTransaction):  # noqa: PT012 - the commit raises it.
            async with client.transaction() as transaction:
                await transaction.send(source, b"x", key=KEYS[0])
                await transaction.send(sink, b"x", key=KEYS[1])

    world.carry_out(scenario)


def test_leases_are_purged_in_the_new_group(world):
    async def scenario(client):
        await client.create_queue("leased", partitions=2)
        await client.send_many("leased", [b"x"] * 2, keys=KEYS)
        assert len(await client.lease("leased", max_messages=2)) == 2
        with held_at_fence() as hold:
            number = await start_move(client, "leased")
            await hold.fenced()
            purging = asyncio.create_task(client.purge_leases("leased"))
            await asyncio.sleep(0.3)
        await finished(client, number)
        assert await purging == 2

    world.carry_out(scenario)


def test_clients_that_missed_a_move_do_not_wait_for_the_old_group_once_it_is_dead():
    async def prepare(client):
        await client.create_queue("left")
        if await groups_of(client, "left") != [world.dead]:
            await move(client, "left", group=world.dead)
        for each in stale:
            await each.receive("left")
        await move(client, "left", group=world.dead % len(FIVE) + 1)

    async def use():
        await stale[0].send("left", b"x")
        async with stale[1].transaction() as transaction:
            await transaction.send("left", b"x")
        assert len(await stale[2].receive("left")) == 1
        (lease,) = await stale[3].lease("left")
        assert await stale[4].ack_leases("left", [lease.handle]) == ["ok"]

    with Damaged(*FIVE) as world:
        world.prepare()
        stale = [connect(world) for _ in range(5)]
        world.call(prepare(world.client))
        world.kill_group(12)
        _, seconds = world.timed(use())
        assert seconds < 10


@pytest.mark.parametrize("commits", [True, False])
def test_a_transaction_from_before_a_move_uses_a_queue_that_was_colocated_afterwards(commits):
    async def scenario(client):
        await client.create_queue("a", partitions=1, visibility_timeout=600)
        await client.send("a", b"held")
        held = await client.receive("a")
        await move(client, "a", 0, 2 if held[0].source.target.group == 1 else 1)
        await client.create_queue("b", partitions=1, colocate_with="a", visibility_timeout=600)
        await client.send("b", b"received")
        await client._router.locate("a", 10)
        with suppress(KeyError):
            async with client.transaction() as transaction:
                await transaction.ack(held)
                [received] = await transaction.receive("b", wait=1)
                await received.extend(700)
                await transaction.ack([received])
                await transaction.send("b", b"sent")
                if not commits:
                    raise KeyError
        return [message.body for message in await client.receive("b", wait=5)]

    with ServerCluster() as world:
        assert world.carry_out(scenario) == [b"sent" if commits else b"received"]
