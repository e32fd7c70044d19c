"""`update_subscription` changes a filter in every partition, and disturbs nothing else."""

import asyncio
from unittest.mock import AsyncMock

import pytest
from support.recovery_world import Disaster
from support.server_moves import finished, held_at_fence, start_move
from support.server_world import ServerCluster

from raftq.base.filters import encode_filter, revisions
from raftq.base.wire import operations as ops
from raftq.broker.queue.administration import subscription_changes
from raftq.broker.queue.producing import filtering
from raftq.broker.server.subscriptions import revisions as filter_changes
from raftq.client import client as client_module
from raftq.errors import Busy, InvalidArgument, NoQuorum, RaftqError


@pytest.fixture
def world():
    with ServerCluster() as world:
        yield world
        assert world.failures == []


def wanting(types):
    return {"type": list(types)}


async def create_topic(client, **options):
    await client.create_queue("q", **options)
    await client.subscribe("q", "billing", filter=wanting("a"))


def change(client, types, subscription="billing", **options):
    return client.update_subscription("q", subscription, filter=wanting(types), **options)


def send(client, types, key=None):
    keys = [key or b"%d" % number for number in range(len(types))]
    headers = [{"type": each} for each in types]
    return client.send_many("q", [each.encode() for each in types], keys=keys, headers=headers)


async def drain(client):
    types = ""
    while messages := await client.receive("q", subscription="billing", max_messages=500):
        await client.ack(messages)
        types += "".join(each.body.decode() for each in messages)
    return types


async def take(consumer, count):
    types = ""
    for _ in range(count):
        message = await anext(consumer)
        assert message.delivery_count == 1
        await message.ack()
        types += message.body.decode()
    return "".join(sorted(types))


def machines(world):
    groups = (group for node in world.nodes.values() for group in node.host.groups.values())
    return [group.machine for group in groups if group.leading and group.group]


def specs(world, name="billing"):
    partitions = (p for m in machines(world) for q in m.queues() for p in m.partitions_of(q))
    return [each.subscriptions[name].spec for each in partitions if name in each.subscriptions]


def filters(world):
    return [spec.filter for spec in specs(world)]


def test_the_backlog_its_order_and_the_dead_letters_stay(world):
    async def scenario(client):
        await create_topic(client, partitions=4, ordering="key")
        await send(client, "a")
        await client.nack(await client.receive("q", subscription="billing"), reject=True)
        await client.send("q", b"scheduled", key=b"s", headers={"type": "a"}, delay=20)
        await send(client, "abc", b"k")
        updates = []
        for types in "b", "bc", "a", "a":
            updates.append(await change(client, types))
            await send(client, "abc", b"k")
        assert [each.changed for each in updates] == [True, True, True, False]
        assert await drain(client) == "abbcaa"
        assert (await change(client, "c")).previous_filter == wanting("a")
        assert (await client.describe_queue("q")).filters == {"billing": wanting("c")}
        assert (await client.queue_stats("q"))[0].subscriptions["billing"].filter == wanting("c")
        await client.redrive("q", subscription="billing")
        assert await drain(client) == "a"
        await asyncio.sleep(21)
        assert await drain(client) == "scheduled"

    world.carry_out(scenario)


def test_every_partition_has_the_new_filter_when_the_change_returns(world):
    async def scenario(client):
        await create_topic(client, partitions=4)
        await change(client, "b")
        receipts = await send(client, "ab" * 20)
        assert {each.partition for each in receipts} == {0, 1, 2, 3}
        assert await drain(client) == "b" * 20

    world.carry_out(scenario)


def test_consumers_with_any_of_its_filters_continue_and_undo_nothing(world, caplog):
    async def scenario(client):
        await create_topic(client, partitions=4)
        async with client.consumer("q", subscription="billing", filter=wanting("a")) as consumer:
            for types in "ab", "c":
                await change(client, types)
                await send(client, "abcd")
                assert await take(consumer, len(types)) == types
        for declared in "a", "ab", "d":
            for types in "cd":
                await change(client, types)
                await send(client, "abcd")
            async with client.consumer("q", subscription="billing", filter=wanting(declared)) as consumer:
                assert await take(consumer, 2) == "cd"
            assert filters(world) == [encode_filter(wanting("d"))] * 4
        with pytest.raises(InvalidArgument, match="raftq queue update-subscription"):
            await client.subscribe("q", "billing", filter=wanting("z"))

    world.carry_out(scenario)
    assert caplog.text.count('was changed to type="d"') == 2


def test_a_consumer_still_ends_if_its_subscription_was_created_again(world):
    async def scenario(client):
        await create_topic(client)
        async with client.consumer("q", subscription="billing", filter=wanting("a"), prefetch=0) as consumer:
            await client.unsubscribe("q", "billing", force=True)
            await client.subscribe("q", "billing", filter=wanting("b"))
            await change(client, "c")
            await send(client, "c")
            consumer.prefetch = 10
            with pytest.raises(InvalidArgument, match="created again"):
                await anext(consumer)

    world.carry_out(scenario)


def test_a_refusal_a_dry_run_or_the_same_filter_changes_nothing(world, monkeypatch):
    async def scenario(client):
        await create_topic(client, partitions=3)
        for name, wanted, says in (
            ("default", wanting("b"), "exists with no filter"),
            ("missing", wanting("b"), "has no subscription"),
            ("billing", None, "not removed"),
            ("billing", {}, "1 to 5 headers"),
            ("billing", wanting("bcdefghi"), "at most 30 bytes"),
        ):
            with pytest.raises(InvalidArgument, match=says):
                await client.update_subscription("q", name, filter=wanted)
        await change(client, "b", dry_run=True)
        assert not (await change(client, "a")).changed

    monkeypatch.setattr(subscription_changes, "MAX_QUEUE_FILTER_BYTES", 30)
    world.carry_out(scenario)


def test_concurrent_changes_take_turns_and_a_late_duplicate_undoes_none(world):
    async def scenario(client):
        await create_topic(client, partitions=6)
        await asyncio.gather(*(change(client, types) for types in "bcde"))
        [spec] = set(specs(world))
        assert len(spec.former_filters) >= 4
        late = ops.UPDATE_SUBSCRIPTION(name="q", subscription="billing", filter='{"n": 1}', revision=0)
        assert not (await client._call(late))["is_done"]
        assert set(specs(world)) == {spec}

    world.carry_out(scenario)


def test_of_two_changes_that_fit_only_alone_one_is_refused_everywhere(world, monkeypatch):
    async def scenario(client):
        await create_topic(client, partitions=6)
        await client.subscribe("q", "other", filter=wanting("a"))
        changes = [change(client, "abc", name) for name in ("billing", "other")]
        results = await asyncio.gather(*changes, return_exceptions=True)
        assert sum(isinstance(each, InvalidArgument) for each in results) == 1
        assert sorted(each.revision for each in {*specs(world), *specs(world, "other")}) == [0, 1]

    monkeypatch.setattr(subscription_changes, "MAX_QUEUE_FILTER_BYTES", 40)
    world.carry_out(scenario)


def test_growth_during_a_change_gets_the_new_filter(world):
    async def after(seconds, work):
        await asyncio.sleep(seconds)
        await work

    async def scenario(client):
        for step in range(10):
            await create_topic(client)
            growth = client.update_queue("q", partitions=5)
            await asyncio.gather(after(0.008, change(client, "b")), after(0.002 * step, growth))
            assert filters(world) == [encode_filter(wanting("b"))] * 5
            assert len(set(specs(world))) == 1
            await client.delete_queue("q")

    world.carry_out(scenario)


@pytest.mark.parametrize("has_failover", [False, True])
def test_an_interrupted_change_serves_consumers_and_is_finished_unasked(world, monkeypatch, has_failover):
    encode = filter_changes.encode_set_filter
    leaders = []

    def only_the_first(command):
        if command.partition:
            raise Busy("the coordinator has failed")
        return encode(command)

    async def begin(client):
        await create_topic(client, partitions=6)
        with pytest.raises(RaftqError) as failure:
            await change(client, "b")
        assert failure.value.outcome == "unknown"
        assert len(set(filters(world))) == 2
        receipts = await send(client, "a" * 12)
        count = sum(each.partition != 0 for each in receipts)
        async with client.consumer("q", subscription="billing", filter=wanting("b")) as consumer:
            assert await take(consumer, count) == "a" * count
        leaders.append((await client.describe_queue("q")).partitions[0].leader)

    monkeypatch.setattr(filter_changes, "encode_set_filter", only_the_first)
    world.run(3)
    world.carry_out(begin, timeout=3)
    if has_failover:
        world.kill(*leaders)
    monkeypatch.undo()
    world.run(10)

    async def finish(client):
        await send(client, "ab" * 20)
        assert await drain(client) == "b" * 20

    world.carry_out(finish)
    assert filters(world) == [encode_filter(wanting("b"))] * 6


def test_leaders_stop_comparing_filters_that_agree(monkeypatch):
    async def scenario(client):
        await create_topic(client, partitions=3)
        await change(client, "b")
        await asyncio.sleep(10)
        monkeypatch.setattr(filter_changes, "_query_filters", None)  # A further one would fail the node.
        await send(client, "ab" * 6)
        await asyncio.sleep(10)
        assert await drain(client) == "b" * 6

    with ServerCluster("n1", groups=3) as world:  # With more nodes, new leaders would compare them again.
        world.carry_out(scenario)


def test_a_lost_group_prevents_a_change_and_restarts_with_the_newest_filter():
    with Disaster(3, replication_factor=1) as world:
        client = world.client
        world.call(client.create_queue("topic", partitions=6))
        world.call(client.subscribe("topic", "billing", filter=wanting("a")))
        world.call(client.update_subscription("topic", "billing", filter=wanting("b")))
        before = specs(world)
        node = world.call(client.describe_queue("topic")).partitions[1].leader
        world.lose(node)
        world.replace(node)
        with pytest.raises(NoQuorum):
            world.call(client.update_subscription("topic", "billing", filter=wanting("c")))
        world.call(client.subscribe("topic", "billing", filter=wanting("a")))
        world.call(client.cluster.abandon(all_lost=True))
        world.until(lambda: specs(world) == before)


@pytest.mark.parametrize("kept_ranges", [4, 4_096])
@pytest.mark.parametrize("kept_periods", [1, 100])
def test_the_new_filter_is_not_applied_to_earlier_messages(world, monkeypatch, kept_ranges, kept_periods):
    is_forgotten = (kept_ranges, kept_periods) == (4, 1)

    async def scenario(client):
        await create_topic(client)
        acked, filtered, *_ = await send(client, "ab" * 20)
        await change(client, "b")
        later, *_ = await send(client, "ab" * 20)
        await change(client, "bc")
        for _ in range(3):
            await drain(client)
            await send(client, "ab" * 20)
        found = await client.message_status("q", [acked, filtered, later], subscription="billing")
        earlier = ["unknown", "unknown"] if is_forgotten else ["acked", "filtered"]
        assert [each.reason or each.state for each in found] == [*earlier, "filtered"]
        assert await client.cancel("q", [acked], ready=True) == 0
        assert await client.cancel("q", [filtered], ready=True) == (not is_forgotten)
        assert await client.cancel("q", [later], ready=True) == 1

    monkeypatch.setattr(filtering, "KEPT_RANGES", kept_ranges)
    monkeypatch.setattr(revisions, "MAX_PERIODS", kept_periods)
    world.carry_out(scenario)


def test_a_consumer_asks_once_about_the_backlog_of_a_former_filter(world, monkeypatch):
    ask = AsyncMock(wraps=client_module.changed_filter)

    async def scenario(client):
        await create_topic(client)
        await send(client, "a" * 10)
        await change(client, "b")
        async with client.consumer("q", subscription="billing", filter=wanting("b"), prefetch=1) as consumer:
            assert await take(consumer, 10) == "a" * 10

    monkeypatch.setattr(client_module, "changed_filter", ask)
    world.carry_out(scenario)
    assert ask.call_count == 1


def test_a_change_waits_for_a_partition_that_is_moving(world):
    async def scenario(client):
        await create_topic(client, partitions=2)
        with held_at_fence() as hold:
            move = await start_move(client, "q")
            await hold.fenced()
            changing = asyncio.create_task(change(client, "b"))
            await asyncio.sleep(1)
            assert not changing.done()
        await finished(client, move)
        await changing
        assert filters(world) == [encode_filter(wanting("b"))] * 2

    world.carry_out(scenario)


def test_a_group_that_is_recovered_from_before_a_change_gets_it_again():
    with Disaster(5) as world:
        client = world.client
        world.call(client.subscribe("q", "billing", filter=wanting("a")))
        world.run(1)
        *lost, stale = world.hosts(1)
        world.kill(stale)
        world.call(change(client, "b"))
        world.run(10)
        before = specs(world)
        survivors = {group: set(world.hosts(group)) - set(lost) for group in world.groups_of_q}
        world.lose(*lost)
        for group, names in sorted(survivors.items()):
            if len(names) == 1:
                world.recover(*names, [group])
        world.until(lambda: encode_filter(wanting("a")) in filters(world))
        world.until(lambda: specs(world) == before, 60)


def test_a_consumer_outlasts_an_election_while_it_asks_for_the_new_filter(world, monkeypatch):
    changed_filter = client_module.changed_filter
    isolated = []

    def without_a_leader(*arguments):
        if not isolated:
            isolated.extend(world.nodes)
            for name in isolated:
                world.isolate(name)
            asyncio.get_running_loop().call_later(3, world.fabric.heal)
        return changed_filter(*arguments)

    async def scenario(client):
        await create_topic(client, partitions=1)
        async with client.consumer("q", subscription="billing", filter=wanting("a")) as consumer:
            await send(client, "a")
            assert await take(consumer, 1) == "a"
            await change(client, "b")
            await send(client, "b")
            async with asyncio.timeout(20):  # This is less than the visibility timeout.
                message = await anext(consumer)
            assert (message.body, message.failures) == (b"b", 0)
            await message.ack()

    monkeypatch.setattr(client_module, "changed_filter", without_a_leader)
    world.carry_out(scenario)
    assert isolated
