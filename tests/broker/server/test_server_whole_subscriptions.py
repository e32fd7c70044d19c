"""A subscription is created, deleted and expired in all partitions of its queue, or in none."""

import asyncio
from contextlib import nullcontext

import pytest
from support.server_world import ServerCluster

from raftq.base.limits import MAX_CURSORS
from raftq.base.wire import operations as ops
from raftq.broker.queue.administration import operations
from raftq.broker.queue.state import operation_progress
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.server.admin import group_operations
from raftq.broker.server.routing.router import Router
from raftq.broker.server.subscriptions import subscription_copies
from raftq.broker.server.subscriptions.subscription_copies import marker
from raftq.errors import Busy, InvalidArgument, NoQuorum, RaftqError, Timeout

KEYS = [b"%d" % number for number in range(60)]


@pytest.fixture
def world():
    with ServerCluster() as world:
        yield world
        assert world.failures == []


def leaders(world):
    groups = (group for node in world.nodes.values() for group in node.host.groups.values())
    return [group for group in groups if group.leading and group.group]


def partitions(world):
    machines = [group.machine for group in leaders(world)]
    return [p for each in machines for queue in each.queues() for p in each.partitions_of(queue)]


def holders(world, name="billing"):
    return sum(name in each.subscriptions for each in partitions(world))


async def drain(client, subscription):
    count = 0
    while messages := await client.receive("q", subscription=subscription, max_messages=500):
        await client.ack(messages)
        count += len(messages)
    return count


@pytest.fixture
def down(monkeypatch):
    """The groups in this set have no leader that a request can reach."""
    groups = set()
    for name in ("leading", "leader_node"):
        find = getattr(Router, name)
        monkeypatch.setattr(Router, name, lambda it, n, f=find: None if n in groups else f(it, n))
    return groups


def test_subscribe_reaches_every_partition(world):
    async def scenario(client):
        await client.create_queue("q", partitions=6)
        await client.send_many("q", KEYS, keys=KEYS)
        await client.subscribe("q", "billing")
        await client.send_many("q", KEYS, keys=KEYS)
        assert (await drain(client, "default"), await drain(client, "billing")) == (120, 120)
        assert not any(each.cursors for each in partitions(world))

    world.carry_out(scenario)


def test_a_new_cursor_is_committed_while_the_metadata_group_is_down(world, down):
    async def scenario(client):
        await client.create_queue("events", retain="log", partitions=2)
        await client.send_many("events", KEYS, keys=KEYS)
        options = {"partition": "all", "cursor": "report", "follow": False}
        async with client.reader("events", **options) as reader:
            assert len([each async for each in reader]) == len(KEYS)
            down.add(0)
            await reader.commit()
        down.clear()
        async with client.reader("events", **options) as reader:
            assert [each async for each in reader] == []

    world.carry_out(scenario, timeout=2)


@pytest.mark.parametrize("has_grown", [False, True])
def test_only_the_trim_of_a_grown_log_needs_the_group_of_partition_0(world, down, has_grown):
    async def scenario(client):
        await client.create_queue("events", retain="log", partitions=1 if has_grown else 6)
        await client.update_queue("events", partitions=6)
        await client.send_many("events", KEYS, keys=KEYS)
        rows = (await client.describe_queue("events")).partitions
        other = next(each.partition for each in rows if each.group != rows[0].group)
        down.add(rows[0].group)
        with pytest.raises((NoQuorum, Timeout)) if has_grown else nullcontext():
            await client.trim("events", before=1, partition=other)
        await client.trim("events", before=1, partition=other, force=True)

    world.carry_out(scenario, timeout=2)


def test_while_a_group_is_down_nothing_changes_and_existing_subscriptions_work(world, down):
    async def scenario(client):
        await client.create_queue("q", partitions=6)
        await client.subscribe("q", "old", expires_after=2)
        await client.send_many("q", KEYS, keys=KEYS)
        rows = (await client.describe_queue("q")).partitions
        down.add(next(each.group for each in rows if each.group != rows[0].group))
        # Timeout, if the deadline comes while the node holds the last attempt for a leader.
        with pytest.raises((Busy, NoQuorum, Timeout)):
            await client.receive("q", subscription="billing")
        with pytest.raises(NoQuorum, match="needs every group of queue 'q'"):
            await client.subscribe("q", "billing")
        with pytest.raises(NoQuorum):
            await client.unsubscribe("q", "old")
        assert (holders(world), holders(world, "old")) == (0, 6)
        assert await client.receive("q", subscription="old")

    world.carry_out(scenario, timeout=5)


@pytest.mark.parametrize("partition", [0, 1])
def test_an_existing_subscription_can_be_declared_while_a_group_is_down(world, down, partition):
    async def scenario(client):
        await client.create_queue("q", partitions=6)
        await client.subscribe("q", "billing")
        await client.subscribe("q", "brief", expires_after=20)
        await client.send_many("q", KEYS, keys=KEYS)
        groups = dict.fromkeys(each.group for each in (await client.describe_queue("q")).partitions)
        down.add(list(groups)[partition])
        for start in ("earliest", "latest", 1.0):
            await client.subscribe("q", "billing", start=start)
        await client.subscribe("q", "default")
        await asyncio.sleep(15)
        await client.subscribe("q", "brief", expires_after=20)
        down.clear()
        await asyncio.sleep(15)
        assert holders(world, "brief") == 6
        assert await drain(client, "billing") == len(KEYS)

    world.carry_out(scenario, timeout=2)


@pytest.mark.parametrize("state", ["partial", "pending"])
def test_an_incomplete_subscription_is_refused_while_a_group_is_down(world, down, monkeypatch, state):
    async def scenario(client):
        await client.create_queue("q", partitions=6)
        rows = (await client.describe_queue("q")).partitions
        if state == "partial":
            fields = {"name": "q", "partition": 0, "subscription": "billing"}
            await client._call(ops.SUBSCRIBE_PARTITION(**fields, expires_after=0))
        else:
            await client.subscribe("q", "billing")
            monkeypatch.setattr(subscription_copies, "token_of", lambda _partition, _name: 1)
        down.add(next(each.group for each in rows if each.group != rows[0].group))
        with pytest.raises(NoQuorum, match="needs every group"):
            await client.subscribe("q", "billing")

    world.carry_out(scenario, timeout=2)


@pytest.mark.parametrize("goal", ["subscribe", "unsubscribe"])
def test_a_change_that_stops_at_any_write_delivers_nothing_partly_and_is_recovered(world, monkeypatch, goal):
    apply, left = subscription_copies._apply, [1_000]

    async def failing(call, headers):
        left[0] -= bool(headers)
        if left[0] < 0:
            raise Busy("the group is down")
        await apply(call, headers)

    monkeypatch.setattr(subscription_copies, "_apply", failing)

    async def scenario(client):
        await client.create_queue("q", partitions=6)
        await client.send_many("q", KEYS, keys=KEYS)
        partial = 0
        for writes in range(1, 3 * len(leaders(world)), 2):
            name = f"s{writes}"
            if goal == "unsubscribe":
                await client.subscribe("q", name)
            left[0] = writes
            with pytest.raises(RaftqError):
                await (
                    client.subscribe("q", name) if goal == "subscribe" else client.unsubscribe("q", name, force=True)
                )
            assert await client.cursors("q") == {}
            if 0 < holders(world, name) < 6:
                partial += 1
                for take in (client.receive, client.lease):
                    with pytest.raises(RaftqError):
                        await take("q", subscription=name)
            left[0] = 1_000
            await asyncio.sleep(5)
            described = await client.describe_queue("q")
            holding = sum(name in each.subscriptions for each in described.partitions)
            assert holding in {0, 6}
            assert holders(world, name) == holding
            assert not any(each.cursors for each in partitions(world))
        assert partial

    world.run(3)
    world.carry_out(scenario, timeout=0.5)


def test_a_partial_subscription_is_completed_with_its_settings(world):
    async def scenario(client):
        await client.create_queue("q", partitions=6)
        fields = {"name": "q", "partition": 4, "subscription": "billing"}
        await client._call(ops.SUBSCRIBE_PARTITION(**fields, expires_after=90_000_000))
        await client.receive("q", subscription="billing")
        await client.update_queue("q", partitions=8)
        assert [p.subscriptions["billing"].expires_us for p in partitions(world)] == [90e6] * 8

    world.carry_out(scenario)


def test_concurrent_deletions_leave_one_subscription_whole(world):
    async def scenario(client):
        await client.create_queue("q", partitions=6)
        await client.subscribe("q", "billing")
        calls = (client.unsubscribe("q", name) for name in ("billing", "default"))
        assert "last subscription" in str(await asyncio.gather(*calls, return_exceptions=True))
        assert {holders(world), holders(world, "default")} in ({0, 6}, {6})

    world.carry_out(scenario)


def test_a_deletion_that_a_partition_has_no_room_to_mark_is_not_taken_for_done(world, down, monkeypatch):
    """The full partition is the one that lacks the subscription, and then its group goes down."""
    apply, propose = subscription_copies._apply, group_operations._apply

    async def scenario(client):
        await client.create_queue("q", partitions=6)
        full = (await client.describe_queue("q")).partitions[0].group
        await client.subscribe("q", "billing")
        await asyncio.gather(
            *(
                client._call(ops.COMMIT_CURSOR(name="q", partition=0, cursor=f"c{n}", offset=0))
                for n in range(MAX_CURSORS)
            )
        )

        def failing(original):
            async def call_or_fail(call, commands):
                if call.group.group != full:
                    raise Busy("the group is down")
                return await original(call, commands)

            return call_or_fail

        with monkeypatch.context() as patched:
            patched.setattr(subscription_copies, "_apply", failing(apply))
            patched.setattr(group_operations, "_apply", failing(propose))
            with pytest.raises(RaftqError):
                await client.unsubscribe("q", "billing")
        down.add(full)
        with nullcontext() if holders(world) == 6 else pytest.raises(NoQuorum):
            await client.subscribe("q", "billing")
        down.clear()
        await client.unsubscribe("q", "billing")
        assert holders(world) == 0

    world.carry_out(scenario, timeout=2)


@pytest.mark.parametrize("count", [1, 2])
def test_with_the_most_cursors_only_a_single_partition_takes_a_new_subscription(world, count):
    async def scenario(client):
        await client.create_queue("q", partitions=count)
        await client.subscribe("q", "billing", expires_after=5)
        requests = (
            ops.COMMIT_CURSOR(name="q", partition=0, cursor=f"c{number}", offset=0) for number in range(MAX_CURSORS)
        )
        await asyncio.gather(*map(client._call, requests))
        with nullcontext() if count == 1 else pytest.raises(InvalidArgument, match="delete a cursor"):
            await client.subscribe("q", "new")
        assert holders(world, "new") == (count == 1)
        await client.subscribe("q", "billing", expires_after=5)
        assert holders(world) == count
        await asyncio.sleep(8)
        assert holders(world) == 0

    world.carry_out(scenario)


@pytest.mark.parametrize("use", ["poll", "wait", "lease", "hold"])
def test_use_keeps_it_with_few_entries_and_then_it_expires_everywhere(world, use):
    async def scenario(client):
        await client.create_queue("q", partitions=6, retain="log")
        await client.send_many("q", KEYS, keys=KEYS)
        await client.subscribe("q", "billing", start="latest", expires_after=4)
        await client.send("q", b"new")
        held = await client.receive("q", subscription="billing")
        before = sum(group.applied_index for group in leaders(world))
        if use == "hold":
            await asyncio.sleep(12)
        await client.ack(held)
        take = client.lease if use == "lease" else client.receive
        for _ in range({"wait": 1, "hold": 0}.get(use, 120)):
            assert await take("q", subscription="billing", wait=12 * (use == "wait")) == []
            await asyncio.sleep(0.1)
        assert sum(group.applied_index for group in leaders(world)) - before < 60
        await asyncio.sleep(3.8)
        assert holders(world) == 6
        await asyncio.sleep(1.5)
        assert holders(world) == 0

    world.carry_out(scenario)


def test_a_consumer_of_an_expired_subscription_gets_an_error_from_any_leader(world):
    async def scenario(client):
        await client.create_queue("q", retain="log")
        await client.send("q", b"old")
        await client.subscribe("q", "billing", start="latest", expires_after=2)
        async with client.consumer("q", subscription="billing", reconnect=True) as consumer:
            await asyncio.sleep(1)
            consumer.prefetch = 0
            await asyncio.sleep(8)
            assert holders(world) == 0
            group = (await client.describe_queue("q")).partitions[0].group
            world.kill(next(name for name in world.nodes if world.group(name, group).leading))
            consumer.prefetch = 1
            with pytest.raises(InvalidArgument, match="has ended"):
                await anext(consumer)

    world.carry_out(scenario)


def test_subscribing_again_is_use(world):
    async def scenario(client):
        await client.create_queue("q", partitions=6)
        for _ in range(2):
            await client.subscribe("q", "billing", expires_after=4)
            await asyncio.sleep(3.5)
        assert holders(world) == 6

    world.carry_out(scenario)


def test_a_consumer_keeps_it_while_the_application_is_busy_with_other_work(world):
    async def scenario(client):
        await client.create_queue("q", partitions=6)
        await client.subscribe("q", "billing", expires_after=2)
        await client.send_many("q", KEYS, keys=KEYS)
        async with client.consumer("q", subscription="billing", auto_ack=True) as consumer:
            await anext(consumer)
            await asyncio.sleep(2)
            world.kill("n1")
            await asyncio.sleep(14)
            assert holders(world) == 6
        await asyncio.sleep(4)
        assert holders(world) == 0

    world.carry_out(scenario)


def test_a_subscription_does_not_expire_while_it_reads_the_backlog(world, monkeypatch):
    monkeypatch.setattr(operations, "MAX_SUBSCRIBE_RANGES", 4)

    async def scenario(client):
        await client.create_queue("q")
        await client.send_many("q", KEYS)
        await client.ack((await client.receive("q", max_messages=60))[::2])
        with monkeypatch.context() as slow:
            slow.setattr(QueueGroupState, "watch_sweeps", lambda *_: None)
            with pytest.raises(Busy, match="reading the backlog"):
                await client.subscribe("q", "billing", expires_after=2)
            await asyncio.sleep(8)
        assert holders(world) == 1

    world.carry_out(scenario, timeout=3)


def test_a_deletion_that_has_discarded_the_backlog_is_finished_without_its_caller(world, monkeypatch):
    monkeypatch.setattr(operation_progress, "STEP_SPANS", 4)

    async def scenario(client):
        await client.create_queue("q")
        await client.subscribe("q", "billing")
        await client.send_many("q", KEYS)
        messages = await client.receive("q", subscription="billing", max_messages=60, visibility_timeout=600)
        await client.ack(messages[1::2])
        await client.nack(messages[2::2], count=False)  # The first stays in flight.
        # One attempt, as by a caller that dies.
        with pytest.raises(Busy, match="is being deleted"):
            await client._router.call(ops.UNSUBSCRIBE(name="q", subscription="billing"), 5, no_retry=(Busy,))
        await asyncio.sleep(10)
        assert list((await client.describe_queue("q")).subscriptions) == ["default"]
        assert not any(each.cursors for each in partitions(world))

    world.carry_out(scenario)


def test_a_client_cannot_write_a_marker(world):
    async def scenario(client):
        await client.create_queue("q")
        fields = {"name": "q", "cursor": marker("default")}
        for each in ops.COMMIT_CURSOR(**fields, partition=0, offset=1), ops.DROP_CURSOR(**fields):
            with pytest.raises(InvalidArgument, match="reserved"):
                await client._call(each)

    world.carry_out(scenario)


@pytest.mark.parametrize(("wanted", "is_warned"), [(3600, True), (None, True), (60, False), (30, False)])
def test_subscribing_warns_if_the_existing_subscription_expires_sooner(world, caplog, wanted, is_warned):
    async def scenario(client):
        await client.create_queue("q", partitions=2)
        await client.subscribe("q", "billing", expires_after=60)
        await client.subscribe("q", "billing", expires_after=wanted)

    world.carry_out(scenario)
    assert ("expires after 60 s without use" in caplog.text) == is_warned


def test_expiry_waits_until_a_full_dead_letter_queue_has_taken_the_dead_letters(world):
    async def scenario(client):
        await client.create_queue("dead", max_messages=1)
        await client.send("dead", b"earlier")
        await client.create_queue("q", dead_letter_queue="dead")
        await client.subscribe("q", "billing", expires_after=3)
        await client.send("q", b"rejected")
        [message] = await client.receive("q", subscription="billing")
        await message.nack(reject=True)
        await asyncio.sleep(15)
        await client.purge_queue("dead")
        assert [each.body for each in await client.receive("dead", wait=20)] == [b"rejected"]
        await asyncio.sleep(5)
        assert holders(world) == 0

    world.carry_out(scenario)


def test_dead_letters_from_after_its_time_do_not_keep_a_subscription(world):
    async def scenario(client):
        await client.create_queue("dead", max_messages=1)
        await client.send("dead", b"earlier")
        await client.create_queue("q", dead_letter_queue="dead")
        await client.subscribe("q", "billing", expires_after=3)
        # A queue's last subscription outlasts its time.
        await client.unsubscribe("q", "default", force=True)
        await client.send("q", b"expiring", ttl=6)
        await asyncio.sleep(7)
        assert len(await client.dead_letters("q", subscription="billing")) == 1
        await client.subscribe("q", "other", start="latest")
        await asyncio.sleep(3)
        assert holders(world) == 0

    world.carry_out(scenario)
