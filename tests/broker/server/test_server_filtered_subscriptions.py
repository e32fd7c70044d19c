"""A subscription has its filter in every partition, and never exists without it."""

import asyncio

import pytest
from support.recovery_world import Disaster
from support.server_world import ServerCluster
from support.waiting import until_async

from raftq.base.queue_options import FILTERS_KEY, may_have_had_filter
from raftq.base.reserved_names import OwnLabels
from raftq.base.wire import operations as ops
from raftq.broker.queue.producing import admit, filter_admission, filtering
from raftq.broker.server.subscriptions import filter_checks, subscription_copies
from raftq.client.producing import outgoing
from raftq.errors import (
    Busy,
    InvalidArgument,
    MessageTooLarge,
    QueueFull,
    QueueNotFound,
    RaftqError,
)
from raftq.federation.mirrors.target_config import follow

PAID = {"type": "order.*.paid"}
KEYS = [b"%d" % number for number in range(60)]
HEADERS = [{"type": "order.eu.paid"}, {"type": "refund"}, None] * 20
WANTED = set(KEYS[::3])


@pytest.fixture
def world():
    with ServerCluster() as world:
        yield world
        assert world.failures == []


async def send_mixed(client):
    return await client.send_many("q", KEYS, keys=KEYS, headers=HEADERS)


async def drain(client, subscription="billing"):
    bodies = set()
    while messages := await client.receive("q", subscription=subscription, max_messages=500):
        await client.ack(messages)
        bodies.update(message.body for message in messages)
    return bodies


def test_a_filter_is_applied_reported_and_not_changed_by_subscribing(world):
    async def scenario(client):
        await client.create_queue("q", partitions=6)
        await send_mixed(client)
        await client.subscribe("q", "billing", filter=PAID)
        await client.unsubscribe("q", "default", force=True)
        await client.subscribe("q", "billing", filter={"type": ["order.*.paid"] * 2})
        await client.subscribe("q", "billing")
        with pytest.raises(InvalidArgument, match="exists with another filter"):
            await client.subscribe("q", "billing", filter={"type": "refund"})
        await send_mixed(client)
        queue = await client.describe_queue("q", subscription="billing")
        assert (queue.filter, queue.depth, queue.unmatched) == ({"type": ["order.*.paid"]}, 20, 40)
        [stats] = await client.queue_stats("q")
        assert (stats.subscriptions["billing"].filter, stats.unmatched) == (queue.filter, 40)
        assert await drain(client) == WANTED

    world.carry_out(scenario)


def machines(world):
    groups = (group for node in world.nodes.values() for group in node.host.groups.values())
    return [group.machine for group in groups if group.leading and group.group]


def filters(world, name="billing"):
    """The filter of each copy of the subscription."""
    partitions = (p for m in machines(world) for q in m.queues() for p in m.partitions_of(q))
    return [each.subscriptions[name].filter for each in partitions if name in each.subscriptions]


async def create_topic(client, **options):
    await client.create_queue("q", **options)
    await client.subscribe("q", "billing", filter=PAID)
    await client.unsubscribe("q", "default")


async def after(seconds, work):
    await asyncio.sleep(seconds)
    return await work


def test_a_refused_request_changes_nothing(world):
    async def scenario(client):
        await client.create_queue("q")
        await client.subscribe("q", "plain")
        request = {"name": "q", "subscription": "billing", "start": "latest", "filter": '{"a": 1}'}
        for change, says in (
            ({"expires_after": 5}, "cannot expire"),
            ({"subscription": "default"}, "cannot have a filter"),
            ({"subscription": "plain"}, "exists with no filter"),
            ({"filter": "null"}, "JSON object"),
            ({"filter": "[" * 50_000}, "JSON object"),
            ({"filter": "{}"}, "1 to 5 headers"),
        ):
            with pytest.raises(InvalidArgument, match=says):
                await client._call(ops.SUBSCRIBE(**request | change))
        assert FILTERS_KEY not in (await client.get_queue("q")).config

    world.carry_out(scenario)


def test_of_concurrent_filters_one_wins_in_every_partition(world):
    async def scenario(client):
        await client.create_queue("q", partitions=6)
        names = [f"s{number}" for number in range(8)]
        calls = [client.subscribe("q", name, filter={"n": n}) for name in names for n in (1, 2)]
        errors = list(filter(None, await asyncio.gather(*calls, return_exceptions=True)))
        assert ["another filter" in str(error) for error in errors] == [True] * 8
        for name in names:
            assert filters(world, name) in (['{"n":[1]}'] * 6, ['{"n":[2]}'] * 6)

    world.carry_out(scenario)


def test_a_receive_or_growth_during_the_creation_keeps_the_filter(world):
    def has_begun():
        queues = (queue for node in world.nodes.values() for queue in node.metadata.machine.queues())
        return any(FILTERS_KEY in queue.config for queue in queues)

    async def receive(client, delay):
        await until_async(has_begun, every=0.000_5)
        return await after(delay, client.receive("q", subscription="billing"))

    async def scenario(client):
        for step in range(8):
            await client.create_queue("q", partitions=3)
            await send_mixed(client)
            await until_async(lambda: not has_begun())  # Some node may still have the previous queue.
            _, received, _ = await asyncio.gather(
                client.subscribe("q", "billing", filter=PAID),
                receive(client, 0.004 * step),
                after(0.004 * step, client.update_queue("q", partitions=5)),
                return_exceptions=True,
            )
            assert received == [] or "has ended or never existed" in str(received)
            assert filters(world) == ['{"type":["order.*.paid"]}'] * 5
            await send_mixed(client)
            assert await drain(client) == WANTED
            await client.delete_queue("q", force=True)

    world.carry_out(scenario)


def test_elastic_partitions_have_the_filter(world):
    async def scenario(client):
        await create_topic(client, min_partitions=1, max_partitions=4)
        await client.update_queue("q", max_partitions=6)
        await send_mixed(client)
        assert filters(world) == ['{"type":["order.*.paid"]}'] * 6
        assert await drain(client) == WANTED

    world.carry_out(scenario)


@pytest.mark.parametrize("writes", [1, 3, 5, 7])
def test_a_coordinator_that_dies_leaves_no_copy_without_the_filter(world, monkeypatch, writes):
    apply, left, coordinators = subscription_copies._apply, [writes], []

    async def failing(call, headers):
        left[0] -= bool(headers)
        if left[0] < 0:
            raise Busy("the group is down")
        await apply(call, headers)

    async def begin(client):
        await client.create_queue("q", partitions=6)
        monkeypatch.setattr(subscription_copies, "_apply", failing)
        with pytest.raises(RaftqError):
            await client.subscribe("q", "billing", filter=PAID)
        coordinators.append((await client.describe_queue("q")).partitions[0].leader)

    async def go_on(client):
        await asyncio.gather(client.receive("q", subscription="billing"), return_exceptions=True)
        assert filters(world) in ([], ['{"type":["order.*.paid"]}'] * 6)
        await client.subscribe("q", "billing", filter=PAID)
        await send_mixed(client)
        assert await drain(client) == WANTED

    world.run(3)
    world.carry_out(begin, timeout=0.5)
    world.kill(*coordinators)
    monkeypatch.undo()
    world.carry_out(go_on)


def test_only_subscribe_brings_a_deleted_subscription_back(world):
    async def scenario(client):
        await client.create_queue("q")
        await client.subscribe("q", "billing", filter=PAID)
        await client.unsubscribe("q", "billing")
        await client.update_queue("q", partitions=3)
        for take in (client.receive, client.lease):
            with pytest.raises(InvalidArgument):
                await take("q", subscription="billing")
        assert filters(world) == []
        await client.subscribe("q", "audit")
        await client.subscribe("q", "billing")
        await send_mixed(client)
        assert await drain(client) == await drain(client, "audit") == set(KEYS)

    world.carry_out(scenario)


def test_a_receive_does_not_recreate_it_after_the_loss_of_every_partition():
    with Disaster(3, replication_factor=1) as world:
        client = world.client
        world.call(client.create_queue("topic"))
        world.call(client.subscribe("topic", "billing", filter=PAID))
        world.call(client.update_queue("topic", labels={}))
        node = world.call(client.describe_queue("topic")).partitions[0].leader
        world.lose(node)
        world.replace(node)
        world.call(client.cluster.abandon(all_lost=True))
        world.call(client.send("topic", b"unwanted"))
        with pytest.raises(InvalidArgument, match="has ended or never existed"):
            world.call(client.receive("topic", subscription="billing"))
        world.call(client.subscribe("topic", "billing", filter=PAID))
        assert world.call(client.receive("topic", subscription="billing")) == []


def test_the_label_is_hidden_and_survives_changes_of_the_queue(world):
    async def scenario(client):
        await create_topic(client, labels={"team": "a"})
        queue = await client.create_queue("q", labels={"team": "a"})
        assert queue.options["labels"] == {"team": "a"}
        await client.update_labels("q", OwnLabels({"raftq:filters": None}))
        await client.update_queue("q", labels=OwnLabels({"raftq:filters": "é"}))
        with pytest.raises(InvalidArgument, match="room for 63 labels"):
            await client.update_queue("q", labels=OwnLabels({str(number): "" for number in range(64)}))
        assert may_have_had_filter((await client.get_queue("q")).config, "billing")

    world.carry_out(scenario)


def test_the_label_misses_no_name_and_mistakes_few():
    config = {}
    for number in range(100):
        config = filter_checks.label_with_name(config, f"s{number}")
    found = [may_have_had_filter(config, f"s{number}") for number in range(5_000)]
    assert all(found[:100])
    assert sum(found[100:]) < 15


@pytest.mark.parametrize("recreated", ["queue", "subscription"])
def test_a_consumer_with_a_filter_never_receives_unfiltered(world, recreated):
    async def scenario(client):
        await client.create_queue("q")
        async with client.consumer("q", subscription="billing", filter=PAID, prefetch=0) as consumer:
            await asyncio.sleep(0.1)
            await client.unsubscribe("q", "billing")
            if recreated == "queue":
                await client.delete_queue("q")
                await client.create_queue("q")
            await client.subscribe("q", "billing")
            await client.send("q", b"unwanted")
            consumer.prefetch = 10
            with pytest.raises(QueueNotFound if recreated == "queue" else InvalidArgument):
                await anext(consumer)
        assert await client.receive("q", subscription="billing", wait=1)

    world.carry_out(scenario)


@pytest.mark.parametrize("overflow", ["reject", "drop-oldest"])
@pytest.mark.parametrize("limit", [{"max_messages": 20}, {"max_bytes": 500}])
def test_only_wanted_messages_count_against_a_limit(world, limit, overflow):
    async def scenario(client):
        await create_topic(client, overflow=overflow, **limit)
        async with client.transaction() as transaction:
            for key, headers in zip(KEYS, HEADERS, strict=True):
                await transaction.send("q", key, headers=headers)
        await client.send_many("q", [bytes(400)] * 50)
        held = await client.receive("q", subscription="billing", max_messages=99)
        assert {message.body for message in held} == WANTED
        with pytest.raises(QueueFull):
            await client.send("q", bytes(400), headers=HEADERS[0])
        await client.send("q", bytes(200_000))

    world.run(3)
    world.carry_out(scenario, timeout=2)


def test_the_failures_of_one_subscription_refuse_only_its_own_messages(world, monkeypatch):
    async def scenario(client):
        await create_topic(client)
        await client.subscribe("q", "refunds", filter={"type": "refund"})
        await send_mixed(client)
        for message in await client.receive("q", subscription="billing", max_messages=99):
            await message.nack(reject=True)
        with pytest.raises(QueueFull, match="'billing' has 20 dead letters"):
            await client.send("q", b"", headers=HEADERS[0])
        await client.send_many("q", [b"", b""], headers=HEADERS[1:3])

    monkeypatch.setattr(admit, "MAX_FAILED_SPANS", 10)
    world.run(3)
    world.carry_out(scenario, timeout=2)


def test_too_much_matching_refuses_a_transaction_whole_and_blocks_no_dead_letter(world, monkeypatch):
    async def scenario(client):
        await create_topic(client)
        transaction = client.transaction()
        with pytest.raises(MessageTooLarge, match="send fewer at once"):  # noqa: PT012
            async with transaction:
                for number in range(60):
                    await transaction.send("q", b"", headers=HEADERS[number], ttl=100 + number)
        assert (await client.send("q", b"")).offset == 0
        await client.create_queue("source", dead_letter_queue="q")
        await client.send_many("source", KEYS, headers=HEADERS)
        for message in await client.receive("source", max_messages=99):
            await message.nack(reject=True)
        await asyncio.sleep(40)
        assert await drain(client) == WANTED

    monkeypatch.setattr(filter_admission, "MAX_FILTER_STEPS", 100)
    world.carry_out(scenario)


def test_the_status_of_old_messages_of_a_log_comes_from_their_headers(world, monkeypatch):
    async def scenario(client):
        await create_topic(client, retain="log")
        purged = await send_mixed(client)
        await client.purge_queue("q", subscription="billing")
        acked = await send_mixed(client)
        for _ in range(3):
            await drain(client)
            await send_mixed(client)
        [partition] = (p for m in machines(world) for q in m.queues() for p in m.partitions_of(q))
        assert partition.subscriptions["billing"].filtered_from > 120
        for receipts, outcome in (purged, "purged"), (acked, "acked"):
            found = await client.message_status("q", list(receipts), subscription="billing")
            assert [each.reason or each.state for each in found] == [outcome, "filtered", "filtered"] * 20

    monkeypatch.setattr(filtering, "KEPT_RANGES", 4)
    world.carry_out(scenario)


@pytest.mark.parametrize("options", [{}, {"compression": "zstd"}, {"partitions": 3}], ids=str)
def test_an_old_message_is_cancelled_unless_a_subscription_has_had_it(world, monkeypatch, options):
    async def scenario(client):
        await client.create_queue("q", **options)
        before = await client.send("q", b"without headers")
        await client.subscribe("q", "billing", filter=PAID)
        receipts = await send_mixed(client)
        for _ in range(3):
            await drain(client)
            await send_mixed(client)
        for _ in range(2):
            assert await client.cancel("q", [before, *receipts, (0, 9_999)], ready=True) == 41
        found = await client.message_status("q", list(receipts))
        assert [each.reason or each.state for each in found] == ["ready", *["cancelled"] * 2] * 20

    monkeypatch.setattr(filtering, "KEPT_RANGES", 4)
    world.carry_out(scenario)


def test_an_old_message_that_was_redriven_ends_when_its_key_is_deleted_again(world, monkeypatch):
    async def scenario(client):
        await create_topic(client, retain="log", index_keys=True)
        await client.subscribe("q", "refunds", filter={"type": "refund"})
        for _ in range(4):
            await send_mixed(client)
            await drain(client)
        [letter] = await client.receive("q", subscription="refunds", max_messages=1)
        await letter.nack(reject=True)
        await client.delete_key("q", letter.key, dead_letters=False)
        assert (await client.redrive("q", subscription="refunds")).count == 1
        await client.delete_key("q", letter.key)
        assert await drain(client, "refunds") == set(KEYS[4::3])

    monkeypatch.setattr(filtering, "KEPT_RANGES", 4)
    world.carry_out(scenario)


def test_long_headers_cannot_stall_a_node(world, monkeypatch):
    # The client's own batches are too small for that.
    monkeypatch.setattr(outgoing, "DEFAULT_LIMITS", outgoing.BatchLimits(size=1 << 20))

    async def scenario(client):
        await client.create_queue("q")
        await client.subscribe("q", "billing", filter={"type": "#.a.#.b"})
        headers = [{"type": f"{number}" + ".a" * 30_000} for number in range(12)]
        with pytest.raises(MessageTooLarge, match="shorter headers"):
            await client.send_many("q", KEYS[:12], headers=headers)
        assert (await client.send("q", b"", headers=headers[0])).offset == 0

    world.carry_out(scenario)


def test_the_full_batches_of_older_clients_are_admitted(world, monkeypatch):
    async def scenario(client):
        await create_topic(client)
        count = outgoing.BATCH_MESSAGES
        headers = [
            {"type": f"order.{n}.{'paid' if n % 2 else 'new'}", "id": f"{n:032x}", "region": "eu"} for n in range(count)
        ]
        await client.send_many("q", [b"x"] * count, headers=headers)
        assert (await client.describe_queue("q", subscription="billing")).depth == count // 2

    monkeypatch.setattr(outgoing, "FILTERED_BATCH_MESSAGES", outgoing.BATCH_MESSAGES)
    world.carry_out(scenario)


@pytest.mark.parametrize("was_idle", [True, False])
def test_a_producer_from_before_the_filter_sends_smaller_batches(world, monkeypatch, was_idle):
    async def scenario(client):
        await client.create_queue("q")
        await client.send("q", b"")
        # This bypasses the client's cache, as the subscription of another client does.
        await client._call(ops.SUBSCRIBE(name="q", subscription="billing", start="latest", filter='{"a": 1}'))
        if was_idle:
            await asyncio.sleep(5)
        else:
            with pytest.raises(MessageTooLarge):
                await send_mixed(client)
        assert len(await send_mixed(client)) == len(KEYS)

    monkeypatch.setattr(filter_admission, "MAX_FILTER_STEPS", 50)
    monkeypatch.setattr(outgoing, "FILTERED_BATCH_MESSAGES", 4)
    world.carry_out(scenario)


@pytest.mark.soak
def test_the_most_filters_that_each_want_every_other_message_refuse_no_batch(world):
    async def scenario(client):
        await client.create_queue("q")
        for number in range(255):
            await client.subscribe("q", f"s{number}", filter=PAID)
        assert len(await client.send_many("q", [b""] * 1024, headers=HEADERS[:2] * 512)) == 1024

    world.carry_out(scenario)


def test_a_mirror_does_not_keep_updating_a_target_with_filters_of_its_own(world):
    async def scenario(client):
        client.current_queue = lambda name: client._router.queue(name, 5, refresh=True)
        client.lacks_newer_options_until = 0
        await create_topic(client)
        source = filter_checks.label_with_name({}, "shipping")
        target = await follow(client, await client.current_queue("q"), source)
        assert may_have_had_filter(target.config, "shipping")
        client.update_queue = lambda *_, **changes: pytest.fail(f"it changes {changes}")
        for config in source, {}:
            assert await follow(client, target, config) is target

    world.carry_out(scenario)


@pytest.mark.parametrize(
    "limit",
    [
        "operations.MAX_SUBSCRIPTIONS",
        "subscription_changes.MAX_QUEUE_FILTER_BYTES",
        "subscription_changes.MAX_PATTERN_STATES",
    ],
)
def test_a_filter_past_a_limit_of_the_queue_leaves_no_label(world, limit, monkeypatch):
    async def scenario(client):
        await client.create_queue("q", partitions=3)
        monkeypatch.setattr(f"raftq.broker.queue.administration.{limit}", 1)
        with pytest.raises(InvalidArgument, match="at most 1 "):
            await client.subscribe("q", "billing", filter=PAID)
        assert FILTERS_KEY not in (await client.get_queue("q")).config

    world.carry_out(scenario)
