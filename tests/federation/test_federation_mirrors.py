"""A mirror leaves its source alone, follows its options, cannot loop, and is audited by outcome."""

import asyncio
from functools import partial
from unittest.mock import patch

import pytest
from federation_world import FORGETFUL, audit, bodies, numbered, simulate, take_all, until
from support.default_retries import RETRY_CONFIG

import raftq
from raftq.base.batch import ALWAYS_REPEATED, Batch
from raftq.base.limits import DELAY_US_MAX, SECOND
from raftq.base.queue_options import labels_of, wants_marked_bodies
from raftq.base.reserved_names import OwnLabels
from raftq.broker.server.context import NodeConfig
from raftq.client.options import QueueOptions
from raftq.client.partitions import Columns
from raftq.federation.mirrors.queue_mirror import Mirror, producer_name
from raftq.federation.mirrors.retention_holds import hold_name, list_holds, remove_hold
from raftq.federation.mirrors.target_config import _FIXED, _NEEDING_INDEX, _NOT_MIRRORED, _PARTITIONING
from raftq.log.storage.group_log import GroupLog


def run(scenario, outsiders="ab", **config):
    """Run `scenario(world, a, b)` with clients of two clusters."""

    async def connected(world, _):
        async with world.direct("a") as a, world.direct("b", timeout=3) as b:
            await scenario(world, a, b)

    simulate(connected, members="", outsiders=outsiders, **config)


def on_two_clusters(scenario):
    return lambda: run(scenario)


async def subscribe_as_released(a, b, *turns):
    name = hold_name(await b.cluster_id(), "q")
    for turn in turns:
        await a.subscribe("q", f"{name}-{turn}")
    return name


@on_two_clusters
async def test_a_stopped_mirror_takes_no_room_and_does_not_block_deletion(world, a, b):
    await a.create_queue("q", max_messages=5, dedup_window=600)
    await Mirror(a, b, "q").run(once=True)
    for start in range(0, 20, 5):
        await a.send_many("q", numbered(start + 5, start), dedup_id=numbered(start + 5, start))
        await take_all(a)
    await a.subscribe("q", "late")
    assert await take_all(a, subscription="late") == []
    assert [each.messages for each in await list_holds(a, "q")] == [20]
    await Mirror(a, b, "q").run(once=True)
    assert bodies(await take_all(b)) == numbered(20)
    await a.send("q", b"uncopied")
    await a.unsubscribe("q", "late", force=True)
    await take_all(a)
    await a.delete_queue("q")


@on_two_clusters
async def test_a_mirror_does_not_change_what_its_source_delivers(world, a, b):
    await a.create_queue("dead")
    await a.create_queue("q", partitions=1, message_ttl=10, on_expiry="dead_letter", dead_letter_queue="dead")
    await a.send("q", b"copied")
    await Mirror(a, b, "q").run(once=True)
    await a.send("q", b"held")
    assert bodies(await take_all(a)) == [b"copied", b"held"], "the source lacks a message"
    await asyncio.sleep(12)
    assert not await take_all(a, "dead"), "an acknowledged message was delivered as a dead letter"


def test_a_hold_keeps_settled_messages_on_disk_until_they_are_copied():
    async def scenario(world, a, b):
        async def first_offset_after_traffic():
            for _ in range(40):
                await a.send("q", bytes(1_000))
                await a.ack(await a.receive("q"))
            await asyncio.sleep(3)
            return (await a.bounds(await a.queue_info("q")))[0].start

        await a.create_queue("q", audit_retention=0)
        await Mirror(a, b, "q").run(once=True)
        assert await first_offset_after_traffic() == 0
        await Mirror(a, b, "q").run(once=True)
        assert (await b.describe_queue("q")).ready == 40
        assert 0 < await first_offset_after_traffic() <= 40
        await Mirror(a, b, "q").remove()
        assert await first_offset_after_traffic() > 80

    run(scenario, tuning=FORGETFUL)


@on_two_clusters
async def test_a_new_partition_gets_the_hold_and_the_target_grows(world, a, b):
    await a.create_queue("q", dedup_window=5)
    await Mirror(a, b, "q").run(once=True)
    await a.send_many("q", [b"first", b"repeat"], dedup_id=["id", "id"])
    await a.update_queue("q", dedup_window=None, partitions=3)
    await a.update_queue("q", min_partitions=2)
    await a.send_many("q", numbered(12), keys=numbered(12))
    assert [each.messages for each in await list_holds(a, "q")] == [14]
    await Mirror(a, b, "q").run(once=True)
    assert (await b.get_queue("q")).config == (await a.get_queue("q")).config
    assert len(await take_all(b)) == 13


@pytest.mark.parametrize("turns", ["0", "1", "01"])
def test_subscriptions_are_converted_to_a_hold(turns):
    async def scenario(world, a, b):
        await a.create_queue("q", max_messages=4, overflow="drop_oldest", dedup_window=60)
        name = await subscribe_as_released(a, b, *turns)
        for body in [*numbered(6), b"5"]:
            await a.send("q", body, dedup_id=body)
            await take_all(a)
        await Mirror(a, b, "q").run(once=True)
        assert (await a.describe_queue("q")).subscriptions.keys() == {"default"}
        assert [(each.name, each.is_subscription) for each in await list_holds(a, "q")] == [(name, False)]
        assert bodies(await take_all(b)) == numbered(6)

    run(scenario)


@on_two_clusters
async def test_a_mirror_that_is_the_only_subscriber_keeps_its_subscription(world, a, b):
    await a.create_queue("q")
    await subscribe_as_released(a, b, 0)
    await a.unsubscribe("q", "default")
    await a.send_many("q", numbered(3))
    await Mirror(a, b, "q").run(once=True)
    assert (await a.queue_stats("q"))[0].backlog_bytes == 0
    assert bodies(await take_all(b)) == numbered(3)


@on_two_clusters
async def test_stricter_options_do_not_reach_older_messages(world, a, b):
    await a.create_queue("q", dedup_window=60)
    await Mirror(a, b, "q").run(once=True)
    await b.update_queue("q", max_messages=50)
    for _ in range(2):
        await a.send("q", b"large" * 9, dedup_id="id")
    await a.update_queue("q", message_ttl=2, delay=60, max_message_bytes=9, dedup_window=None)
    await Mirror(a, b, "q").run(once=True)
    await asyncio.sleep(3)
    assert (await b.get_queue("q")).config == (await a.get_queue("q")).config | {"max_messages": 50}
    assert bodies(await take_all(b)) == [b"large" * 9]
    assert await audit(a, b) == {"matched": 2}


@on_two_clusters
async def test_every_option_is_followed_and_reset(world, a, b):
    changed = {
        "retain_seconds": 900,
        "retain_bytes": 10**6,
        "audit_retention": 0,
        "visibility_timeout": 0.25,
        "max_handling_time": 7,
        "delivery_limit": None,
        "message_ttl": 900,
        "on_expiry": "discard",
        "delay": 1,
        "dedup_window": 5,
        "max_message_bytes": 99,
        "compression": "zstd",
        "backoff": 2,
        "max_backoff": 9,
        "implicit_limit": False,
        "acks": "leader",
        "protected": True,
        "semantics": "sqs",
        "labels": {"team": "a"},
    }
    others = {*_NOT_MIRRORED, *_FIXED, *_PARTITIONING, *_NEEDING_INDEX, "retain"}
    assert changed.keys() | others == QueueOptions.__annotations__.keys()
    await a.create_queue("q")
    await a.create_queue("changed", **changed)
    await Mirror(a, b, "q").run(once=True)
    await a.update_queue("q", **changed)
    await Mirror(a, b, "q").run(once=True)
    assert (await b.get_queue("q")).config == (await a.get_queue("changed")).config
    await a.create_queue("plain")
    await Mirror(a, a, "plain", "changed").run(once=True)
    assert (await a.get_queue("changed")).config == RETRY_CONFIG


@on_two_clusters
async def test_a_new_retention_applies_to_the_copies_of_an_sqs_queue_by_their_age(world, a, b):
    await a.create_queue("q", semantics="sqs", message_ttl=8, on_expiry="discard")
    await a.send("q", b"old")
    await asyncio.sleep(5)
    await a.send("q", b"new", deliver_at=1.0)
    await Mirror(a, b, "q").run(once=True)
    await a.update_queue("q", message_ttl=900)
    await Mirror(a, b, "q").run(once=True)
    await asyncio.sleep(9)
    assert (await b.describe_queue("q")).ready == 2
    await b.update_queue("q", message_ttl=12.5)
    assert bodies(await take_all(b)) == [b"new"]


@on_two_clusters
async def test_a_log_that_lost_its_first_messages_reports_the_gap(world, a, b):
    await a.create_queue("q", retain_seconds=1)
    await Mirror(a, b, "q").run(once=True)
    await a.send_many("q", numbered(3))
    while not (await a.bounds(await a.queue_info("q")))[0].start:
        await a.send("q", b"later")
        await asyncio.sleep(5)
    with pytest.raises(raftq.OffsetOutOfRange, match="--allow-gaps"):
        await Mirror(a, b, "q").run(once=True)
    mirror = Mirror(a, b, "q", allow_gaps=True)
    await mirror.run(once=True)
    assert mirror.stats.skipped >= 3


@pytest.mark.parametrize("remedy", ["consume", "allow gaps"])
def test_a_new_mirror_refuses_to_leave_out_what_a_subscription_keeps_beyond_the_retention(remedy):
    async def scenario(world, a, b):
        await a.create_queue("q", retain_seconds=5)
        await a.receive("q")
        await a.send_many("q", numbered(3))
        await asyncio.sleep(60)
        with pytest.raises(raftq.OffsetOutOfRange, match=r"'default' .* 3 messages .*--allow-gaps"):
            await Mirror(a, b, "q").run(once=True)
        assert await list_holds(a, "q") == []
        if remedy == "consume":
            assert bodies(await take_all(a)) == numbered(3)
        else:
            await Mirror(a, b, "q", allow_gaps=True).run(once=True)
        await a.send("q", b"new")
        await Mirror(a, b, "q").run(once=True)
        assert bodies(await take_all(b)) == [b"new"]

    run(scenario)


@pytest.mark.soak_cases("a/q b/q-1", "a/q b/r c/s-0", "a/q a/r b/q b/r-1")
@pytest.mark.parametrize("pause", [0, 1])
@pytest.mark.parametrize("ring", ["a/q b/q", "a/q b/r c/s", "a/q a/r b/q b/r"])
def test_mirrors_never_form_a_loop(ring, pause):
    async def scenario(world, a, b):
        async with world.direct("c") as c:
            queues = [({"a": a, "b": b, "c": c}[each[0]], each[2]) for each in ring.split()]
            for client, name in queues:
                await client.create_queue(name)
            mirrors = []
            for (source, name), (target, copy) in zip(queues, queues[1:] + queues[:1], strict=True):
                mirrors.append(asyncio.create_task(Mirror(source, target, name, copy).run()))
                await asyncio.sleep(pause)
            await asyncio.sleep(0.5)
            await a.send("q", b"once")
            await until(lambda: any(each.done() for each in mirrors))
            await asyncio.sleep(3)
            for client, name in queues:
                assert (await client.describe_queue(name)).ready <= 1
            if pause:
                assert [each.done() for each in mirrors[:-1]] == [False] * (len(mirrors) - 1)
                assert await list_holds(*queues[-1]) == []
            for each in mirrors:
                assert each.cancel() or "loop" in str(each.exception())

    run(scenario, outsiders="abc")


@on_two_clusters
async def test_a_mirror_is_removed_without_its_target(world, a, b):
    await a.create_queue("q")
    await Mirror(a, b, "q", "other").run(once=True)
    await Mirror(a, b, "q", "copy").run(once=True)
    released = await subscribe_as_released(a, b, 0)
    world.power_loss("b")
    async with world.direct("a") as a_again:
        gone = world.direct("b", timeout=1)
        await Mirror(a_again, gone, "q", "copy").remove()
        with pytest.raises(raftq.InvalidArgument, match=f"{released}.*--hold NAME"):
            await Mirror(a_again, gone, "q").remove()
        await gone.close()
    await remove_hold(a, "q", released)
    assert [each.target for each in await list_holds(a, "q")] == ["other at raftq://b:7400"]


@on_two_clusters
async def test_a_mirror_follows_the_cancellation_of_ready_messages(world, a, b):
    await a.create_queue("q", retain="log")
    before, after, _ = await a.send_many("q", [b"before", b"after", b"kept"])
    assert await a.cancel("q", before, ready=True) == 1
    await Mirror(a, b, "q").run(once=True)
    assert await a.cancel("q", after, ready=True) == 1
    assert await audit(a, b) == {"matched": 2, "behind": 1}
    await Mirror(a, b, "q").run(once=True)
    assert await audit(a, b) == {"matched": 3}
    assert bodies(await take_all(b)) == [b"kept"]


def test_a_mirror_follows_a_cancellation_after_the_partition_has_moved(monkeypatch):
    def config(*arguments, **options):
        return NodeConfig(*arguments, **options | {"groups": 2})

    async def scenario(world, a, b):
        await a.create_queue("q")
        unwanted, _ = await a.send_many("q", [b"unwanted", b"kept"])
        await Mirror(a, b, "q").run(once=True)
        assert await a.cancel("q", unwanted, ready=True) == 1
        await a.cluster.move_partition("q", 0, 3 - unwanted.group)
        await Mirror(a, b, "q").run(once=True)
        assert bodies(await take_all(b)) == [b"kept"]

    monkeypatch.setattr("federation_world.NodeConfig", config)
    run(scenario)


def test_a_mirror_knows_of_a_cancellation_in_the_queues_former_cluster():
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a"])
        unwanted, _ = await client.send_many("q", [b"unwanted", b"kept"])
        assert await client.cancel("q", unwanted, ready=True) == 1
        await client.move_queue("q", "b")
        async with world.direct("b") as b, world.direct("c") as c:
            await Mirror(b, c, "q").run(once=True)
            assert bodies(await take_all(c)) == [b"kept"]
            assert not [name for name in await b.cursors("q") if "cancel" in name]

    simulate(scenario, members="ab", outsiders="c")


@on_two_clusters
async def test_a_mirror_cancels_no_ready_copy_without_an_opt_in(world, a, b):
    await a.create_queue("q")
    receipt = await a.send("q", b"due soon", delay=5)
    await Mirror(a, b, "q").run(once=True)
    assert await a.cancel("q", receipt) == 1
    await asyncio.sleep(6)
    await Mirror(a, b, "q").run(once=True)
    assert (await b.describe_queue("q")).ready == 1


def test_a_federated_client_cancels_each_message_in_its_cluster():
    async def scenario(world, client):
        await client.create_queue("q", partitions=2, clusters=["a", "b"])
        receipts = await client.send_many("q", numbered(20), keys=numbered(20))
        assert {each.cluster for each in receipts[1:]} == {"a", "b"}
        with pytest.raises(raftq.InvalidArgument, match="cluster"):
            await client.cancel("q", [(0, 0)], ready=True)
        assert await client.cancel("q", receipts[0]) == 0
        assert await client.cancel("q", receipts[1:], ready=True) == 19
        assert bodies(await take_all(client)) == numbered(1)

    simulate(scenario, members="ab")


@on_two_clusters
async def test_the_audit_accepts_what_consumers_and_the_source_have_ended(world, a, b):
    await a.create_queue("q", dedup_window=60)
    await a.send_many("q", numbered(4), dedup_id=["x", "x", None, None])
    cancelled = await a.send("q", b"cancelled", delay=60)
    await a.send("q", b"brief", ttl=4)
    await Mirror(a, b, "q").run(once=True)
    await a.cancel("q", cancelled)
    assert await audit(a, b) == {"matched": 5, "behind": 1}
    await Mirror(a, b, "q").run(once=True)
    first, second = await b.receive("q", max_messages=2)
    await first.ack()
    await second.nack(reject=True)
    await asyncio.sleep(5)
    assert await audit(a, b) == {"matched": 5, "expired": 1}


@pytest.mark.parametrize(
    ("options", "columns", "finding"),
    [
        ({"dedup_window": 60}, {"dedup_hashes": [ALWAYS_REPEATED, None]}, "undeliverable"),
        ({"max_messages": 1, "overflow": "drop_oldest"}, {}, "undeliverable"),
        ({"max_messages": 1, "overflow": "dead_letter", "dead_letter_queue": "dead"}, {}, "undeliverable"),
        ({}, {"expire": [1, 0]}, "undeliverable"),
        ({}, {"expire": [DELAY_US_MAX, 0]}, "different"),
        ({}, {"due": [DELAY_US_MAX, 0]}, "different"),
    ],
)
def test_the_audit_finds_an_equal_copy_that_is_not_delivered(options, columns, finding):
    async def scenario(world, a, b):
        await a.create_queue("q")
        await a.send_many("q", numbered(2), timestamp=1)
        await b.create_queue("dead")
        await b.create_queue("q", **options)
        name = await producer_name(a, await a.queue_info("q"))
        writer = await b.writer(await b.queue_info("q"), 0, name)
        copy = partial(Columns, times=1_000_000)
        for at, body in enumerate(numbered(2)):
            writer.write(copy([body], **{name: [each[at]] for name, each in columns.items()}))
            await writer.flush()
        await asyncio.sleep(1)
        assert await audit(a, b) == {"matched": 1, finding: 1}

    run(scenario)


@pytest.mark.parametrize("side", ["source", "target"])
def test_a_queue_that_is_deleted_under_a_mirror_is_named(side):
    async def scenario(world, a, b):
        await a.create_queue("q")
        await a.send("q", b"1")
        mirror = Mirror(a, b, "q")
        running = asyncio.create_task(mirror.run())
        await asyncio.sleep(5)
        assert mirror.stats.copied == 1
        await (a if side == "source" else b).delete_queue("q", force=True)
        with pytest.raises(raftq.QueueNotFound, match=f"the {side}'s queue 'q' was deleted"):
            await running

    run(scenario)


@on_two_clusters
async def test_the_copy_of_a_recreated_queue_is_not_to_be_deleted(world, a, b):
    await a.create_queue("q")
    await a.send("q", b"1")
    await Mirror(a, b, "q").run(once=True)
    await a.delete_queue("q", force=True)
    await a.create_queue("q")
    with pytest.raises(raftq.QueueNotEmpty, match="only copy") as refused:
        await Mirror(a, b, "q").run(once=True)
    assert "delete" not in str(refused.value)


@on_two_clusters
async def test_a_receipt_finds_its_copy_in_a_target_that_has_split_the_batch(world, a, b):
    whole = GroupLog.batches

    def only_the_second_message(*arguments, **options):
        return [
            stored.single(1, Batch(stored.data).single(1))
            for stored in whole(*arguments, **options)
            if arguments[3] <= 1
        ]

    await a.create_queue("q", partitions=1)
    receipts = await a.send_many("q", numbered(3), delay=600)
    await Mirror(a, b, "q").run(once=True)
    with patch.object(GroupLog, "batches", only_the_second_message):
        assert await b.cancel("q", receipts[1]) == 1


@on_two_clusters
async def test_a_receipt_of_the_source_cancels_a_copy_at_the_same_offset(world, a, b):
    await a.create_queue("q", partitions=1)
    receipts = [await a.send("q", b"first", delay=600)]
    receipts += await a.send_many("q", numbered(2), delay=600)
    await Mirror(a, b, "q").run(once=True)
    assert await b.cancel("q", receipts) == 3
    await b.send("q", b"the target's own", delay=600)
    shifted = await a.send_many("q", numbered(2), delay=600)
    await Mirror(a, b, "q").run(once=True)
    assert await b.cancel("q", shifted) == 0


@pytest.mark.parametrize(
    ("source", "target"),
    [
        ({"partitions": 2, "ordering": "key"}, {"partitions": 4, "ordering": "key"}),
        ({"partitions": 2, "ordering": "key"}, {"partitions": 1, "ordering": "key"}),
        ({"partitions": 2, "ordering": "key"}, {"partitions": 4}),
        ({"partitions": 2}, {"partitions": 4, "ordering": "key"}),
    ],
)
def test_a_target_that_would_have_an_ordered_key_in_two_partitions_is_refused(source, target):
    async def scenario(world, a, b):
        await a.create_queue("q", **source)
        await b.create_queue("q", **target)
        await a.send_many("q", numbered(8), keys=numbered(8))
        with pytest.raises(raftq.InvalidArgument, match="would be in two partitions"):
            await Mirror(a, b, "q").run(once=True)
        assert await take_all(b) == []
        assert await list_holds(a, "q") == []

    run(scenario)


@on_two_clusters
async def test_an_ordered_target_takes_keys_only_from_their_own_partitions(world, a, b):
    await a.create_queue("placed", partitions=2)
    await a.create_queue("grown", partitions=1)
    for name in "placed", "grown":
        await b.create_queue(name, partitions=2, ordering="key")
        await a.send_many(name, numbered(8), keys=numbered(8))
    await a.update_queue("grown", partitions=2)
    await Mirror(a, b, "placed").run(once=True)
    assert (await b.describe_queue("placed")).depth == 8
    with pytest.raises(raftq.InvalidArgument, match="has a key of another partition"):
        await Mirror(a, b, "grown").run(once=True)
    assert (await b.describe_queue("grown")).depth == 0


@pytest.mark.parametrize("skew", [{"b": -60}, {"b": 60}, {"app": 60, "a": 60}, {"app": -60, "b": -60}])
def test_the_longest_delay_is_copied_whatever_the_clocks_say(skew):
    async def scenario(world, a, b):
        await a.create_queue("q")
        await a.send("q", b"distant", delay=DELAY_US_MAX // SECOND)
        await a.send("q", b"now")
        for _ in range(2):  # The second run must not take the copy for a parked one, and cancel it.
            await Mirror(a, b, "q").run(once=True)
        assert bodies(await take_all(b)) == [b"now"]
        assert (await b.describe_queue("q")).delayed == 1
        assert await audit(a, b) == {"matched": 2}

    run(scenario, skew={host: seconds * SECOND for host, seconds in skew.items()})


def test_a_mirror_never_switches_the_encryption_of_its_target_off():
    async def scenario(world, _):
        async with world.direct("a") as a, world.direct("b") as b:
            await a.create_queue("q", labels=OwnLabels({"aws:SqsManagedSseEnabled": "false"}))
            await Mirror(a, b, "q").run(once=True)
            await b.update_labels("q", OwnLabels({"aws:SqsManagedSseEnabled": "true"}))
            await a.update_labels("q", {"team": "shop"})
            await a.send("q", b"plain")
            mirror = Mirror(a, b, "q")
            await mirror.run(once=True)
            assert mirror.stats.copied == 1
            config = (await b.get_queue("q")).config
            assert labels_of(config)["team"] == "shop"
            assert wants_marked_bodies(config)

    simulate(scenario, members="ab")
