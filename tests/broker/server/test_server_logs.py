"""A log's messages are data: they keep it from being deleted, and it needs no consumer."""

import asyncio
from dataclasses import replace
from unittest.mock import patch

import pytest
from scraping import Scraper
from support.backup_world import new_repository
from support.secured_world import SecuredWorld
from support.server_world import SHORT_LOGS, ServerCluster

from raftq import AccessDenied, InvalidArgument, QueueNotEmpty
from raftq.base.limits import MAX_CURSORS
from raftq.base.wire import operations as ops
from raftq.broker.server.admin import queue_operations
from raftq.copies.backup.create import create
from raftq.copies.backup.restore import restore

MARKERS = ("raftq-mirror-1-2", "raftq-origin-1-2", "raftq-slot-0-of-1-order-0")
KEYS = [b"%d" % number for number in range(20)]


async def fill(client, lags, name="events", **options):
    """Twenty messages in two partitions. `lags` places cursors, by name and partition."""
    await client.create_queue(name, partitions=2, **(options or {"retain": "log"}))
    await client.send_many(name, [b"event"] * 20, keys=KEYS)
    ends = [each.next_offset for each in (await client.describe_queue(name)).partitions]
    assert min(ends) > 3
    for (cursor, partition), lag in (lags | {(each, 0): ends[0] for each in MARKERS}).items():
        at = ends[partition] - lag
        await client._call(ops.COMMIT_CURSOR(name=name, cursor=cursor, partition=partition, offset=at))


async def consume(client):
    while messages := await client.receive("events", max_messages=20, wait=1):
        await client.ack(messages)


async def codes(client, **options):
    await asyncio.sleep(7)
    return [each.code for each in await client.why("events", **options)]


@pytest.mark.parametrize(
    ("lags", "options", "refusal"),
    [
        ({("a", 0): 0, ("a", 1): 2}, {}, "holds 20 retained messages"),
        ({("a", 0): 0, ("a", 1): 0}, {}, "holds 20 retained messages"),
        ({}, {}, "holds 20 retained messages"),
        ({}, {"retain_bytes": 10**9}, "holds 20 retained messages"),
        ({("a", 0): 3}, {"retain": "until_settled"}, None),
        ({("a", 0): 3}, {"retain_seconds": 5}, None),
    ],
)
def test_a_log_is_kept_while_it_retains_messages(lags, options, refusal):
    async def scenario(client):
        await fill(client, lags, **options)
        await consume(client)
        if "retain_seconds" in options:
            await asyncio.sleep(90)
        if refusal:
            with pytest.raises(QueueNotEmpty, match=refusal):
                await client.delete_queue("events")
            with pytest.raises(QueueNotEmpty, match=refusal):
                await client._call(ops.DELETE_QUEUE(name="events", force=False))
        await client.delete_queue("events", force=bool(refusal))
        assert await client.list_queues() == []

    with ServerCluster("n1", groups=2) as world:
        world.carry_out(scenario)


def test_a_send_during_the_deletion_of_a_log_without_subscriptions_keeps_it():
    async def scenario(client):
        async def send_after_the_check(*_):
            await client.send("events", b"late")

        await client.create_queue("events", retain="log")
        await client.unsubscribe("events", "default")
        with (
            patch.object(queue_operations, "check_nothing_retained", send_after_the_check),
            pytest.raises(QueueNotEmpty),
        ):
            await client.delete_queue("events")
        assert [each.body async for each in client.reader("events", follow=False)] == [b"late"]
        await client.trim("events", before=1)
        await client.delete_queue("events")

    with ServerCluster("n1") as world:
        world.carry_out(scenario)


def test_protection_comes_before_the_retained_messages():
    async def scenario(client):
        await fill(client, {("a", 0): 3}, retain="log", protected=True)
        await consume(client)
        with pytest.raises(InvalidArgument, match="is protected"):
            await client.delete_queue("events")
        await client.update_queue("events", protected=False)
        with pytest.raises(QueueNotEmpty, match="log 'events' still holds 20"):
            await client._call(ops.DELETE_QUEUE(name="events", force=False))
        assert len(await client.list_queues()) == 1

    with ServerCluster("n1") as world:
        world.carry_out(scenario)


def test_the_check_needs_only_the_manage_permission():
    def delete(user):
        world.call(lambda client: client.delete_queue("events"), user)

    with SecuredWorld(groups=1) as world:
        world.call(lambda client: fill(client, {("a", 0): 3, ("a", 1): 0}))
        world.call(consume)
        world.add_user("owner", manage="events")
        world.add_user("reader", receive="events")
        with pytest.raises(AccessDenied):
            delete("reader")
        with pytest.raises(QueueNotEmpty, match="20 retained"):
            delete("owner")
        world.call(lambda client: client.delete_queue("events", force=True), "owner")


def test_a_log_that_is_only_read_reports_its_size_and_lag():
    async def scenario(client):
        await fill(client, {("a", 0): 1, ("a", 1): 2, ("b", 1): 0})
        await client.pause_queue("events")
        assert await codes(client) == ["paused", "log"]
        await client.resume_queue("events")
        [reason], [stats] = await client.why("events"), await client.queue_stats()
        assert (reason.code, reason.facts["cursors"]) == ("log", {"a": 3, "b": 0})
        assert "20 messages are retained" in reason.text
        assert "cursor 'a' is 3 behind (7 s); cursor 'b' is at the end" in reason.text
        assert (stats.retained_messages, stats.cursor_lag) == (20, 3)
        assert stats.retained_bytes == reason.facts["retained_bytes"] == stats.backlog_bytes
        await scraper.scrape()
        assert set(scraper.values("queue_unused")) == {1}
        assert scraper.total("queue_lag") == scraper.total("queue_lag_seconds") == 0
        assert not stats.subscriptions["default"].lag
        assert not (await client.describe_queue("events")).lag
        assert scraper.total("queue_retained_messages") == scraper.total("queue_ready") == 20
        assert scraper.total("queue_cursor_lag") == scraper.total("queue_cursor_lag", cursor="a") == 3
        assert 7 <= max(scraper.values("queue_cursor_lag_seconds", cursor="a")) < 12
        assert scraper.values("queue_cursor_lag_seconds", cursor="b") == [0]

        await client.subscribe("events", "named")
        assert await codes(client, subscription="named") == ["no_consumer", "log"]
        assert len(await client.lease("events", max_messages=1, visibility_timeout=1)) == 1
        await asyncio.sleep(31)
        assert await codes(client, subscription="default") == ["no_consumer", "log"]
        [stats] = await client.queue_stats()
        assert not any(each.is_unused for each in stats.subscriptions.values())
        await scraper.scrape()
        assert min(scraper.values("queue_unused")) == 0
        assert scraper.total("queue_lag", subscription="named") == stats.subscriptions["default"].lag.messages == 20
        assert max(scraper.values("queue_lag_seconds", subscription="default")) > 31

    with ServerCluster() as world:
        scraper = Scraper(world)
        world.carry_out(scenario)


def test_logs_without_labels_add_no_backlog_and_cursors_have_few_labels():
    async def scenario(client):
        await fill(client, {(f"c{number}", 0): 1 for number in range(20)})
        await fill(client, {("a", 0): 2}, "second")
        await fill(client, {("checkpoint", 0): 3}, "shop.kombu.topology")
        await scraper.scrape()
        assert scraper.values("queue_cursor_lag", queue="events") == [1] * 16 + [4]
        figures = {"ready": 0, "retained_messages": 40, "cursor_lag": 2}
        assert {each: scraper.total(f"queue_{each}", queue="__other__") for each in figures} == figures

    with ServerCluster("n1", tuning=replace(SHORT_LOGS, metrics_max_queues=1)) as world:
        scraper = Scraper(world)
        world.carry_out(scenario)


async def read_all(client, **options):
    async with client.reader("events", cursor="report", follow=False, **options) as reader:
        count = len([each async for each in reader])
        await reader.commit()
    return count


async def grow(client, partitions):
    """Returns the number of messages in each partition afterwards."""
    await client.update_queue("events", partitions=partitions)
    await client.send_many("events", KEYS, keys=KEYS)
    ends = [each.next_offset for each in (await client.describe_queue("events")).partitions]
    assert all(ends)
    return ends


async def refused_trims(client, ends):
    """Trim every partition to its end. Returns those in which the cursor prevents it."""
    refused = []
    for number, end in enumerate(ends):
        try:
            await client.trim("events", before=end, partition=number)
        except QueueNotEmpty as error:
            refused.append(number)
            text = str(error)
            assert "cursor 'report'" in text
    return refused


@pytest.mark.parametrize("before", [1, 2])
@pytest.mark.parametrize("commits", ["before the growth", "after it"])
def test_a_cursor_of_all_partitions_is_behind_in_added_ones(before, commits):
    async def scenario(client):
        await client.create_queue("events", retain="log", partitions=before)
        reader = await client.reader("events", partition="all", cursor="report").open()
        if commits == "before the growth":
            await reader.commit()
        ends = await grow(client, 4)
        if commits == "after it":
            await reader.commit()
        assert await refused_trims(client, ends) == [0, 1, 2, 3]
        [stats] = await client.queue_stats()
        assert stats.cursor_lag == len(KEYS)
        assert await read_all(client, partition="all") == len(KEYS)
        assert await refused_trims(client, ends) == []

    with ServerCluster("n1", groups=2) as world:
        world.carry_out(scenario)


def test_other_cursors_in_added_partitions_do_not_hide_one_from_the_lag():
    async def scenario(client):
        await client.create_queue("events", retain="log", partitions=2)
        await read_all(client, partition="all")
        ends = await grow(client, 3)
        for number, cursor in enumerate(("report", "report", "other")):
            position = {"partition": number, "offset": ends[number]}
            await client._call(ops.COMMIT_CURSOR(name="events", cursor=cursor, **position))
        await consume(client)
        [stats] = await client.queue_stats("events")
        assert stats.cursor_lag == ends[2]

    with ServerCluster("n1", groups=2) as world:
        world.carry_out(scenario)


@pytest.mark.parametrize("partition", [0, 1])
def test_markers_and_a_cursor_of_one_partition_stay_out_of_added_ones(partition):
    async def scenario(client):
        await client.create_queue("events", retain="log", partitions=2)
        await read_all(client, partition=partition)
        for cursor in (*MARKERS, "raftq-first-pass", "raftq-mirrored-from"):
            for number in range(2):
                position = {"partition": number, "offset": 0}
                await client._call(ops.COMMIT_CURSOR(name="events", cursor=cursor, **position))
        ends = await grow(client, 4)
        assert max(max(each) for each in (await client.cursors("events")).values()) == 1
        assert await refused_trims(client, ends) == [partition]

    with ServerCluster("n1", groups=2) as world:
        world.carry_out(scenario)


def test_a_trim_stops_at_a_cursor_that_added_partitions_did_not_inherit():
    async def scenario(client):
        await client.create_queue("events", partitions=2)
        await read_all(client, partition="all")
        await client.update_queue("events", partitions=4)
        await client.update_queue("events", retain="log")
        ends = await grow(client, 4)
        assert await client.cursors("events") == {"report": {0: 0, 1: 0}}
        assert await refused_trims(client, ends) == [0, 1, 2, 3]
        await client.trim("events", before=ends[3], partition=3, force=True)

    with ServerCluster("n1", groups=2) as world:
        world.carry_out(scenario)


@pytest.mark.parametrize(("before", "own"), [(4, [0, 1]), (2, [0, 1]), (1, [0])])
def test_readers_that_divide_the_partitions_do_not_stop_each_others_trims(before, own):
    async def read_own(client):
        for number in own:
            await read_all(client, partition=number)

    async def scenario(client):
        await client.create_queue("events", retain="log", partitions=before)
        await read_own(client)
        ends = await grow(client, 4)
        await read_own(client)
        assert list((await client.cursors("events"))["report"]) == own
        assert await refused_trims(client, ends) == []

    with ServerCluster("n1", groups=2) as world:
        world.carry_out(scenario)


def cursors_of_first(world):
    node = world.nodes["n1"]
    queue = node.metadata.queue("events")
    return node.host.groups[queue.groups[0]].machine.cursors(queue.queue, 0)


@pytest.mark.parametrize(("successor", "refused"), [(0, [0]), ("same", [0, 1, 2, 3])])
def test_the_record_of_reading_all_is_hidden_and_ends_with_its_cursor(successor, refused):
    async def scenario(client):
        await client.create_queue("events", retain="log")
        reader = client.reader("events", partition="all", cursor="report")
        await reader.commit()
        assert await client.cursors("events") == {"report": {0: 0}}
        await client.drop_cursor("events", "report")
        assert cursors_of_first(world) == {}
        await (reader.commit() if successor == "same" else read_all(client, partition=successor))
        assert await refused_trims(client, await grow(client, 4)) == refused

    with ServerCluster("n1", groups=2) as world:
        world.carry_out(scenario)


def test_the_cursor_of_an_older_client_is_protected_from_its_first_commit_by_a_current_one():
    async def scenario(client):
        await client.create_queue("events", retain="log", partitions=2)
        for number in range(2):
            position = {"partition": number, "offset": 0}
            await client._call(ops.COMMIT_CURSOR(name="events", cursor="report", **position))
        await read_all(client, partition="all")
        await asyncio.sleep(5)
        assert await refused_trims(client, await grow(client, 4)) == [0, 1, 2, 3]

    with ServerCluster("n1", groups=2) as world:
        world.carry_out(scenario)


def test_readers_of_all_partitions_can_have_as_many_cursors_as_others():
    async def scenario(client):
        await client.create_queue("events", retain="log")
        names = [f"c{number}" for number in range(MAX_CURSORS)]
        readers = [client.reader("events", partition="all", cursor=each) for each in names]
        await asyncio.gather(*(each.commit() for each in readers))
        assert set(await client.cursors("events")) == set(names)
        with pytest.raises(InvalidArgument, match="at most"):
            await read_all(client, partition="all")

    with ServerCluster("n1") as world:
        world.carry_out(scenario)


def test_the_last_of_many_readers_is_protected_in_added_partitions():
    async def scenario(client):
        await client.create_queue("events", retain="log")
        names = [f"c{number}" for number in range(MAX_CURSORS - 10)]
        await asyncio.gather(*(client.reader("events", partition="all", cursor=each).commit() for each in names))
        await read_all(client, partition="all")
        await grow(client, 2)
        assert (await client.cursors("events"))["report"] == {0: 0, 1: 0}

    with ServerCluster("n1") as world:
        world.carry_out(scenario)


def test_a_restored_cursor_still_reads_all():
    async def scenario(client):
        await client.create_queue("old", retain="log", partitions=2)
        await client.reader("old", partition="all", cursor="report").commit()
        repository = new_repository()
        await restore(client, repository, await create(client, repository), names={"old": "events"})
        assert await refused_trims(client, await grow(client, 4)) == [0, 1, 2, 3]

    with ServerCluster("n1", groups=2) as world:
        world.carry_out(scenario)


async def without_markers(operation):
    """The leader keeps no record of reading all partitions, as in some stored data."""
    with patch("raftq.broker.server.admin.group_operations.cursor_command", lambda _: None):
        return await operation


def test_stored_records_without_a_cursor_are_hidden_and_take_no_room():
    async def scenario(client):
        await client.create_queue("events", retain="log")
        await read_all(client, partition="all")
        assert list(await client.cursors("events")) == ["report"]
        await without_markers(client.drop_cursor("events", "report"))
        readers = [client.reader("events", cursor=f"c{number}") for number in range(MAX_CURSORS)]
        await asyncio.gather(*(each.commit() for each in readers))
        assert len(await client.cursors("events")) == MAX_CURSORS

    with ServerCluster("n1") as world:
        world.carry_out(scenario)
