"""A deleted key does not return through a dead letter, a settled message or another replica."""

import asyncio

import pytest
from support.backup_world import back_up, drain, in_new_cluster, new_repository
from support.sparse_world import SparseWorld
from support.waiting import until_async

import raftq
from raftq.base.limits import MAX_CURSORS
from raftq.broker.queue.administration import removal
from raftq.broker.server import dead_letter_forwarder, erasure
from raftq.broker.server.keys import key_removal
from raftq.federation.mirrors.queue_mirror import Mirror
from raftq.spark.logs.absent_offsets import absent_from

SUBSCRIPTIONS = ("default", "billing")


@pytest.fixture
def world():
    with SparseWorld() as world:
        yield world


async def send(client, keys):
    """Send one batch, with a message for each letter. Its key and its body are that letter."""
    letters = [key.encode() for key in keys]
    await client.send_many("log", letters, keys=letters)


async def reject_all(client, subscription="default"):
    messages = await client.receive("log", max_messages=1_000, subscription=subscription)
    await client.nack(messages, reject=True)


async def dead_keys(client, subscription="default"):
    letters = await client.dead_letters("log", subscription=subscription, limit=1_000)
    return "".join(letter.key.decode() for letter in letters)


async def read_keys(client):
    """Read from the start, and write "-" for each gap."""
    keys = ""
    async with client.reader("log", start="earliest", follow=False) as reader:
        while True:
            try:
                async for message in reader:
                    keys += message.key.decode()
            except raftq.OffsetOutOfRange:
                keys += "-"
            else:
                return keys


async def reasons(client):
    return {each.reason for each in (await client.describe_queue("log")).deleted_data}


def warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.name == "raftq.client"]


# --- Dead letters -------------------------------------------------------------------------------


@pytest.mark.parametrize("earlier", ["nothing", "deletion", "trim", "keep_last", "no log"])
def test_dead_letters_are_purged_in_every_subscription(world, monkeypatch, caplog, earlier):
    monkeypatch.setattr(key_removal, "_PAGE_MESSAGES", 20)
    monkeypatch.setattr(removal, "_STEP_LOOKUPS", 30)

    async def scenario(client):
        await client.create_queue("log", retain="log", index_keys=True)
        await client.subscribe("log", "billing")
        await send(client, "ab" * 50)
        for name in SUBSCRIPTIONS:
            await reject_all(client, name)
        if earlier == "deletion":
            assert await client.delete_key("log", b"a", dead_letters=False) == 50
            [warning] = warnings(caplog)
            assert "50 dead letters" in warning
            caplog.clear()
        elif earlier == "trim":
            await client.trim("log", before=60, force=True)
        elif earlier == "keep_last":
            await client.update_queue("log", keep_last=1)
            _, partition = world.leading("log")
            await until_async(lambda: partition.bounds.removed.count() == 98)
        elif earlier == "no log":
            await client.update_queue("log", retain="until_settled")
        await client.delete_key("log", b"a", before=98)
        for name in SUBSCRIPTIONS:
            assert await dead_keys(client, name) == "b" * 49 + "ab"
        await client.delete_key("log", b"a")
        await client.redrive("log")
        assert await drain(client, "log") == [b"b"] * 50

    world.play(scenario)
    assert warnings(caplog) == []


@pytest.mark.parametrize("time", [1_798_000_000, 1_798_000_000_000, 1_798 * 10**15])
def test_a_time_in_place_of_an_offset_deletes_nothing(world, time):
    async def scenario(client):
        await client.create_queue("log", retain="log", index_keys=True)
        await send(client, "aba")
        with pytest.raises(raftq.OffsetOutOfRange, match="looks like a time"):
            await client.delete_key("log", b"a", before=time)
        assert await client.delete_key("log", b"a", before=100) == 2

    world.play(scenario)


def test_a_repeated_deletion_takes_what_was_redriven(world):
    async def scenario(client):
        await client.create_queue("log", retain="log", index_keys=True)
        await send(client, "ab")
        await reject_all(client)
        await client.delete_key("log", b"a", dead_letters=False)
        await client.redrive("log")
        await client.delete_key("log", b"a")
        assert await drain(client, "log") == [b"b"]

    world.play(scenario)


def test_a_deletion_ends_a_trimmed_message_that_was_redriven_and_is_in_flight(world):
    async def scenario(client):
        await client.create_queue("log", retain="log", index_keys=True, backoff=None)
        await send(client, "ab")
        await reject_all(client)
        await client.trim("log", before=2)
        await client.redrive("log")
        messages = await client.receive("log", max_messages=2)
        await client.delete_key("log", b"a")
        await client.nack(messages)
        assert await drain(client, "log") == [b"b"]

    world.play(scenario)


@pytest.mark.parametrize("is_redriven", [False, True])
@pytest.mark.parametrize("earlier", ["trim", "keep_last"])
def test_a_message_that_had_left_the_log_in_flight_becomes_no_dead_letter(world, earlier, is_redriven):
    async def scenario(client):
        await client.create_queue("log", retain="log", index_keys=True)
        await send(client, "a")
        messages = await client.receive("log")
        if earlier == "trim":
            await client.trim("log", before=1, force=True)
        else:
            await client.update_queue("log", keep_last=1)
            await send(client, "a")
            _, partition = world.leading("log")
            await until_async(lambda: partition.bounds.removed)
        if is_redriven:
            await client.nack(messages, reject=True)
            assert (await client.redrive("log")).count == 1
            messages = await client.receive("log", max_messages=2)
        await client.delete_key("log", b"a")
        await client.nack(messages, reject=True)
        assert await dead_keys(client) == ""
        assert await drain(client, "log") == []

    world.play(scenario)


def test_a_message_in_flight_is_reported_and_can_be_purged_later(world, caplog):
    async def scenario(client):
        await client.create_queue("log", retain="log", index_keys=True)
        await client.send("log", b"", key=b"secret")
        messages = await client.receive("log")
        await client.delete_key("log", b"secret")
        stored = (await client.describe_queue("log")).deleted_data
        assert {each.reason for each in stored} == {"unsettled", "audit_retention", "compaction"}
        await client.nack(messages, reject=True)
        assert await dead_keys(client) == ""
        assert (await client.redrive("log")).count == 0

    world.play(scenario)
    [warning] = warnings(caplog)
    assert "1 message that is in flight" in warning
    assert "secret" not in warning


def test_the_removals_in_a_backlog_do_not_slow_the_search_for_leftovers(world):
    async def scenario(client):
        await client.create_queue("log", retain="log", index_keys=True)
        await send(client, "ab" * 3_000)
        await client.receive("log", max_messages=1)
        await client.delete_key("log", b"a")
        _, partition = world.leading("log")
        first_step = removal.next_leftovers(partition, 0, 6_000)
        assert first_step.offsets == [0]
        assert removal.next_leftovers(partition, 1_000, 6_000) == ([], 6_000)

    world.play(scenario)


def test_the_description_finds_a_dead_letter_behind_many_others(world, monkeypatch):
    monkeypatch.setattr(removal, "_STEP_LOOKUPS", 4)
    monkeypatch.setattr(erasure, "_EXAMINED_RANGES_MAX", 4)

    async def scenario(client):
        await client.create_queue("log", retain="log", index_keys=True)
        await send(client, "ab" * 20 + "cb")
        await reject_all(client)
        await client.delete_key("log", b"a", dead_letters=True)
        assert "dead_letters" not in await reasons(client)
        await client.delete_key("log", b"c", dead_letters=False)
        assert "dead_letters" in await reasons(client)

    world.play(scenario)


def test_the_description_names_a_mirror_until_it_has_passed_the_deleted_key(world):
    async def scenario(client):
        await client.create_queue("log", index_keys=True)
        await client.create_queue("copy", index_keys=True)
        await Mirror(client, client, "log", "copy").run(once=True)
        await send(client, "ab")
        await client.delete_key("log", b"a")
        assert "mirror" in await reasons(client)
        await Mirror(client, client, "log", "copy").run(once=True)
        assert "mirror" not in await reasons(client)
        assert await drain(client, "copy") == [b"b"]

    world.play(scenario)


def test_a_dead_letter_that_is_being_forwarded_causes_a_warning(world, monkeypatch, caplog):
    is_forwarding = asyncio.Event()

    async def stalled_publish(*_):
        is_forwarding.set()
        await asyncio.Event().wait()

    async def scenario(client):
        await client.create_queue("failed")
        await client.create_queue("log", index_keys=True, dead_letter_queue="failed")
        await send(client, "a")
        await reject_all(client)
        await is_forwarding.wait()
        await client.delete_key("log", b"a", dead_letters=True)

    monkeypatch.setattr(dead_letter_forwarder._SubscriptionForwarder, "_publish", stalled_publish)
    world.play(scenario)
    [warning] = warnings(caplog)
    assert "being forwarded" in warning


# --- Settled messages ---------------------------------------------------------------------------


@pytest.mark.parametrize("becomes_log", ["never", "before", "after"])
@pytest.mark.parametrize("compression", ["none", "zstd"])
def test_no_reader_gets_a_settled_message_of_a_deleted_key(world, becomes_log, compression):
    async def scenario(client):
        await client.create_queue("log", index_keys=True, compression=compression)
        for _ in range(3):
            await send(client, "ab" * 20)
        messages = await client.receive("log", max_messages=100)
        await client.ack(messages[:51] + messages[52:])
        if becomes_log == "before":
            await client.update_queue("log", retain="log")
        await send(client, "ab")
        assert await client.delete_key("log", b"a") == 11
        if becomes_log == "after":
            await client.update_queue("log", retain="log")
        assert await read_keys(client) == "b" * 61

    world.play(scenario)
    repository = new_repository()
    back_up(world, repository)
    assert set(in_new_cluster(repository, read_keys)) == {"b"}


def test_a_trimmed_value_does_not_return_when_its_log_becomes_a_queue(world):
    async def scenario(client):
        await client.create_queue("log", retain="log", index_keys=True)
        await send(client, "aab")
        await client.trim("log", before=1, force=True)
        await client.delete_key("log", b"a")
        await client.update_queue("log", retain="until_settled")
        assert await read_keys(client) == "b"
        assert await client.cursors("log") == {}
        _, partition = world.leading("log")
        assert absent_from(partition).known_from == 1  # An export of files begins there.

    world.play(scenario)


@pytest.mark.parametrize("deletes_first", [False, True])
def test_a_trimmed_dead_letter_is_not_read_when_its_log_becomes_a_queue(world, deletes_first):
    async def scenario(client):
        await client.create_queue("log", retain="log", index_keys=True, backoff=None)
        await send(client, "a")
        await reject_all(client)
        await send(client, "b")
        if deletes_first:
            await client.delete_key("log", b"a", dead_letters=False)
        await client.trim("log", before=1)
        await client.delete_key("log", b"a", dead_letters=False)
        await client.update_queue("log", retain="until_settled")
        assert list((await client.read_key("log", b"a")).messages) == []
        assert await read_keys(client) == "b"
        assert await dead_keys(client) == "a"
        await client.redrive("log")
        await client.nack(await client.receive("log"))
        assert await drain(client, "log") == [b"a", b"b"]

    world.play(scenario)


def test_a_value_that_only_the_leader_has_compacted_does_not_return(monkeypatch):
    with SparseWorld("n1", "n2", "n3") as world:

        async def scenario(client):
            await client.create_queue("log", index_keys=True)
            for keys in "bx", "a", "ca":
                await send(client, keys)
            dead, *others = await client.receive("log", max_messages=5)
            await dead.nack(reject=True)
            await client.ack(others)
            group, _ = world.leading("log")
            stored = group.log.batches
            monkeypatch.setattr(
                group.log, "batches", lambda *span: [batch for batch in stored(*span) if batch.base_offset != 2]
            )
            await client.delete_key("log", b"a")

        world.play(scenario)
        world.kill(world.leader(1))
        assert world.play(read_keys) == "b-c"


def test_a_key_is_deleted_among_folded_messages(world):
    async def scenario(client):
        await client.create_queue("log", index_keys=True, audit_retention=0)
        for keys in "ba", "a", "ca":
            await send(client, keys)
        messages = await client.receive("log", max_messages=5)
        await client.nack([each for each in messages if each.key != b"a"], reject=True)
        await client.ack([each for each in messages if each.key == b"a"])
        await world.compact(client, [2])
        _, partition = world.leading("log")
        await until_async(lambda: partition.bounds.folded)
        assert await read_keys(client) == "ba-ca"
        assert await client.delete_key("log", b"a") == 0

    world.play(scenario)
    world.kill("n1")
    world.start("n1")
    assert world.play(read_keys) == "b-c"
    assert world.play(dead_keys) == "bc"


def test_a_deletion_says_what_to_do_if_it_needs_a_cursor_and_none_is_left(world):
    async def scenario(client):
        await client.create_queue("log", index_keys=True, audit_retention=0)
        await send(client, "b")
        await reject_all(client)
        await send(client, "a")
        await drain(client, "log")
        await world.compact(client, [1])
        _, partition = world.leading("log")
        partition.cursors.update({f"reader-{number}": 0 for number in range(MAX_CURSORS)})
        with pytest.raises(raftq.InvalidArgument, match="drop an unused one"):
            await client.delete_key("log", b"a")
        await client.drop_cursor("log", "reader-0")
        assert await client.delete_key("log", b"a") == 0

    world.play(scenario)


def test_a_trimmed_log_does_not_become_a_queue_while_no_cursor_is_left(world):
    async def scenario(client):
        await client.create_queue("log", retain="log", index_keys=True)
        await send(client, "aba")
        await client.trim("log", before=1)
        await client.delete_key("log", b"a")
        _, partition = world.leading("log")
        partition.cursors.update({f"reader-{number}": 3 for number in range(MAX_CURSORS)})
        with pytest.raises(raftq.InvalidArgument, match="drop an unused one"):
            await client.update_queue("log", retain="until_settled")
        await client.drop_cursor("log", "reader-0")
        await client.update_queue("log", retain="until_settled")
        assert await read_keys(client) == "b"

    world.play(scenario)
