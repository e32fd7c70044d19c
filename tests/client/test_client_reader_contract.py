"""The contract of readers, on a simulated cluster."""

import asyncio
from datetime import UTC, datetime

import pytest
from support.secured_world import SecuredWorld
from support.server_world import ServerCluster

from raftq.base.wire.errors import NotLeader
from raftq.base.wire.read_requests import LATEST
from raftq.broker.server.routing.router import Router
from raftq.client.partitions import PartitionClient
from raftq.client.reading.queue_reads import QueueReads
from raftq.errors import Busy, InvalidArgument, OffsetOutOfRange, QueueNotFound, RaftqError, Timeout

KEYS = [b"%d" % number for number in range(40)]


@pytest.fixture
def world():
    with SecuredWorld(secured=False, groups=2) as world:
        yield world


async def bodies(reader):
    return [each.body async for each in reader]


async def send_keys(client, prefix=b""):
    """A new producer knows every partition."""
    async with client.producer("log") as producer:
        return await producer.send_many([prefix + key for key in KEYS], keys=KEYS)


@pytest.mark.parametrize(("offset", "wait_us"), [(0, 0), (LATEST, 0), (1, 1_000)])
def test_a_leader_that_is_cut_off_reports_no_end(world, offset, wait_us):
    queue = world.connect().create("log")
    leader = world.leader(queue["partitions"][0]["group"])
    wire = world.connect(leader)
    assert wire.read(queue, offset, wait_us=wait_us).end_offset == 0
    world.isolate(leader)
    with pytest.raises(NotLeader):
        wire.read(queue, offset, wait_us=wait_us)


@pytest.mark.parametrize("acks", ["leader", "none"])
def test_the_end_includes_what_was_acknowledged_before_its_commit(world, acks):
    leader = world.leader(world.connect().create("log")["partitions"][0]["group"])

    async def scenario(client):
        await client.send("log", b"a")
        for name in sorted(set(world.names) - {leader}):
            world.machines[name].disk.stall(200_000, times=3)
        await client.send("log", b"b", acks=acks)
        assert await bodies(client.reader("log", follow=False)) == [b"a", b"b"]

    world.carry_out(scenario)


def test_each_pass_stops_at_the_end_that_it_saw(world):
    async def scenario(client):
        await client.create_queue("log", retain="log")
        await client.send("log", b"before")
        async with client.reader("log", start="latest", follow=False) as reader:
            await client.send_many("log", [b"a", b"b"])
            seen = []
            async for message in reader:
                seen.append(message.body)
                await client.send("log", message.body * 2)
            assert seen == [b"a", b"b"]
            assert (await anext(reader)).body == b"aa"
            await client.send("log", b"c")
            assert await bodies(reader) == [b"bb", b"c"]
            assert await bodies(reader) == []

    world.carry_out(scenario)


def test_latest_misses_nothing_if_opening_fails(world):
    async def scenario(client):
        with pytest.raises(QueueNotFound):
            await client.reader("log").open()
        async with client.reader("log", start="latest", follow=False) as reader:
            with pytest.raises(QueueNotFound):
                await anext(reader)
            await client.create_queue("log", retain="log")
            await client.send("log", b"first")
            assert await bodies(reader) == [b"first"]
        await asyncio.sleep(10)
        world.fabric.partition(["client"], world.names)
        async with client.reader("log", start="latest", follow=False) as reader:
            world.fabric.heal()
            await client.send("log", b"second")
            assert await bodies(reader) == [b"second"]

    world.carry_out(scenario, timeout=5)


def test_closing_commits_nothing_and_a_closed_reader_can_commit(world):
    async def scenario(client):
        await client.create_queue("log", retain="log")
        await client.send_many("log", [b"a", b"b"])
        async with client.reader("log", cursor="c") as reader:
            await anext(reader)
        assert await client.cursors("log") == {}
        await reader.commit()
        assert await client.cursors("log") == {"c": {0: 1}}

    world.carry_out(scenario)


@pytest.mark.parametrize("failure", [Busy, Timeout])
def test_a_reader_that_is_closed_as_its_request_fails_ends_without_an_error(world, monkeypatch, failure):
    async def scenario(client):
        await client.create_queue("log", retain="log")
        reader = await client.reader("log", reconnect=True).open()

        async def fail_after_close():
            await reader.close()
            raise failure("try again")

        monkeypatch.setattr(reader, "_fetch", fail_after_close)
        assert await bodies(reader) == []

    world.carry_out(scenario)


def test_with_reconnect_opening_and_committing_wait_through_an_outage(world):
    async def scenario(client):
        await client.create_queue("log", retain="log")
        await client.send("log", b"a")
        reader = client.reader("log", cursor="c", reconnect=True)
        await anext(reader)
        world.fabric.partition(["client"], world.names)
        unopened = client.reader("log", start="latest", reconnect=True)
        calls = [asyncio.ensure_future(each) for each in (reader.commit(), unopened.open())]
        await asyncio.sleep(30)
        world.fabric.heal()
        assert await asyncio.gather(*calls, return_exceptions=True) == [None, unopened]
        assert await client.cursors("log") == {"c": {0: 1}}

    world.carry_out(scenario, timeout=1.5)


@pytest.mark.parametrize("partition", [0, None])
def test_an_outage_is_raised_or_waited_through_and_close_ends_the_wait(world, partition):
    async def scenario(client):
        await client.create_queue("log", partitions=1 if partition == 0 else 3)
        plain, patient, closed = readers = [
            await client.reader("log", partition=partition, reconnect=reconnect).open()
            for reconnect in (False, True, True)
        ]
        world.fabric.partition(["client"], world.names)
        failed, waiting, ended = (asyncio.ensure_future(outcome(each)) for each in readers)
        await asyncio.sleep(10)
        assert failed.result().retriable
        await closed.close()
        await asyncio.sleep(0.001)
        assert (ended.result(), waiting.done()) == (None, False)
        world.fabric.heal()
        await asyncio.sleep(3)
        await client.send("log", b"a")
        assert (await waiting).body == (await anext(plain)).body == b"a"
        assert await bodies(closed) == []
        waiting = asyncio.ensure_future(outcome(patient))
        await asyncio.sleep(3)
        await client.close()
        assert "closed" in str(await waiting)

    async def outcome(reader):
        try:
            return await anext(reader, None)
        except RaftqError as error:
            return error

    world.carry_out(scenario, timeout=1.5)


def test_a_message_that_cannot_be_decrypted_is_not_passed(world):
    async def scenario(client):
        await client.create_queue("log", encrypted=True)
        for body in (b"a", b"b"):
            await client.send("log", body)
        async with world.client(None, encryption_keys={"log": b"2" * 32}) as stranger:
            reader = stranger.reader("log", follow=False)
            for _ in range(3):
                with pytest.raises(RaftqError, match="key"):
                    await anext(reader)
                assert reader.next_offset == 0

    world.carry_out(scenario, encryption_keys={"log": b"1" * 32})


def test_only_what_expires_after_the_first_read_is_a_gap(world):
    async def scenario(client):
        await client.create_queue("log", retain_seconds=1)
        await client.send("log", b"a")
        await asyncio.sleep(15)
        await client.reader("log", cursor="c").commit()
        readers = [client.reader("log", cursor=name, follow=False) for name in ("c", None)]
        assert [await bodies(each) for each in readers] == [[], []]
        await client.send("log", b"b")
        await asyncio.sleep(15)
        for reader in readers:
            with pytest.raises(OffsetOutOfRange, match="offsets 1 to 1"):
                await anext(reader)
            assert (await bodies(reader), reader.next_offset) == ([], 2)

    world.carry_out(scenario)


def test_a_cursor_stays_out_of_a_queue_of_the_same_name(world):
    async def scenario(client):
        await client.create_queue("log")
        await client.send("log", b"old")
        reader = client.reader("log", cursor="c")
        await anext(reader)
        await reader.commit()
        assert await client.cursors("log") == {"c": {0: 1}}
        await client.delete_queue("log", force=True)
        await client.create_queue("log")
        for call in (reader.commit, reader.__anext__) * 2:
            with pytest.raises(QueueNotFound):
                await call()
        assert await client.cursors("log") == {}

    world.carry_out(scenario)


def test_a_node_that_knows_less_than_its_caller_lists_no_cursors(world):
    wire = world.connect()
    queue = wire.create("log")
    for known in ({"id": queue["id"] + 1}, {"partitions": 2}):
        with pytest.raises(Busy):
            wire.try_control(do="cursors", name="log", **known)


def test_duplicates_are_known_from_any_start_to_a_user_who_may_only_receive():
    ids = [str(number // 2) for number in range(4_200)]  # More than a page of records.

    async def fill(client):
        await client.create_queue("log", retain="log", dedup_window=2)
        await client.send_many("log", [each.encode() for each in ids], dedup_id=ids)
        await client.subscribe("log", "late", start="latest")
        await client.unsubscribe("log", "default", force=True)
        await asyncio.sleep(3)
        for _ in range(2):
            await client.send("log", b"after the window", dedup_id="0")
        [message] = await client.receive("log", subscription="late", max_messages=2)
        assert message.duplicate is False

    async def read(client):
        marks = [each.duplicate async for each in client.reader("log", start=1, follow=False, skip_duplicates=False)]
        assert marks == [True] + [False, True] * 2_100
        reader = client.reader("log", cursor="c", follow=False)
        assert [each.offset async for each in reader] == list(range(0, 4_202, 2))
        await reader.commit()
        assert await client.cursors("log") == {"c": {await client.partition_of("log", b"k"): 4_202}}

    with SecuredWorld() as world:
        world.add_user("ada", receive="log")
        world.call(fill)
        world.call(read, "ada")


def test_duplicates_are_known_without_their_subscription(world):
    async def scenario(client):
        await client.create_queue("log", retain="log", dedup_window="1h")
        await client.send("log", b"", dedup_id="expires", ttl=0.1)
        await client.send_many("log", [b""] * 3, dedup_id=["a", "a", "b"])
        await asyncio.sleep(2)
        await client.subscribe("log", "late", start="latest")
        await client.unsubscribe("log", "default", force=True)
        reader = client.reader("log", follow=False, skip_duplicates=False)
        assert [each.offset async for each in reader if each.duplicate] == [2]

    world.carry_out(scenario)


def test_a_reader_of_all_partitions_does_not_leave_out_one_without_a_leader(world, monkeypatch):
    async def scenario(client):
        await client.create_queue("log", retain="log", partitions=2)
        await send_keys(client)
        first, lost = (each.group for each in (await client.describe_queue("log")).partitions)
        assert first != lost
        reader = await client.reader("log", follow=False).open()
        for name in ("leading", "leader_node"):
            find = getattr(Router, name)
            monkeypatch.setattr(Router, name, lambda it, group, find=find: None if group == lost else find(it, group))
        with pytest.raises(RaftqError):
            await bodies(reader)
        monkeypatch.undo()
        assert sorted(await bodies(reader)) == sorted(KEYS)

    world.carry_out(scenario, timeout=2)


def test_a_reader_of_all_partitions_includes_added_ones(world):
    async def scenario(client):
        await client.create_queue("log", retain="log", partitions=2)
        await send_keys(client, b"old")
        options = {"start": "latest"}
        await client.reader("log", cursor="c", **options).commit()
        passing = await client.reader("log", follow=False, **options).open()
        following = await client.reader("log", **options).open()
        await client.update_queue("log", partitions=5)
        receipts = await send_keys(client)
        homes = [await client.partition_of("log", key) for key in KEYS]
        assert (homes, set(homes)) == ([each.partition for each in receipts], set(range(5)))
        assert sorted(await bodies(passing)) == sorted(KEYS)
        assert sorted([(await anext(following)).body for _ in KEYS]) == sorted(KEYS)
        resumed = []
        for _ in range(4):
            async with client.reader("log", cursor="c", **options) as reader:
                resumed += [(await anext(reader)).body for _ in range(10)]
            await reader.commit()
        assert sorted(resumed) == sorted(KEYS)
        assert await client.cursors("log") == {"c": following.positions}
        whole = await bodies(client.reader("log", follow=False))
        assert all(whole.index(b"old" + key) < whole.index(key) for key in KEYS)

    world.carry_out(scenario)


def test_the_first_send_after_growth_goes_to_the_partition_of_its_key(world):
    async def scenario(client):
        await client.create_queue("log")
        await client.send("log", b"")
        await client.update_queue("log", partitions=4)
        home, key = max([(await client.partition_of("log", key), key) for key in KEYS])
        assert (await client.send("log", b"", key=key)).partition == home == 3

    world.carry_out(scenario)


def test_a_commit_writes_only_the_positions_that_the_cursor_lacks(world, monkeypatch):
    written, commit = [], QueueReads.commit
    monkeypatch.setattr(QueueReads, "commit", lambda *args, **more: written.append(args) or commit(*args, **more))

    async def scenario(client):
        await client.create_queue("log", partitions=4)
        await send_keys(client)
        reader = client.reader("log", partition="all", cursor="c")
        for _ in range(3):
            await anext(reader)
            await reader.commit()
        assert len(written) == 4 + 1 + 1
        await client.drop_cursor("log", "c")
        await reader.commit()
        assert await client.cursors("log") == {"c": reader.positions}
        await client.delete_queue("log", force=True)
        await client.create_queue("log", partitions=4)
        with pytest.raises(QueueNotFound):
            await reader.commit()

    world.carry_out(scenario)


def test_a_connector_beside_a_node_that_is_cut_off_sees_added_partitions(world):
    world.connect().create("log")
    stale = next(name for name in world.names if name != world.leader(0))

    async def scenario(_client):
        near = PartitionClient(f"{stale}:70", outside=world.client_environment)
        async with near, world.client(None, node=min(set(world.names) - {stale})) as far:
            await asyncio.sleep(1)
            await near.queue_info("log")
            world.isolate(stale)
            await far.update_queue("log", partitions=3)
            await send_keys(far)
            assert sum(map(len, await near.bounds(await near.queue_info("log")))) == len(KEYS)

    world.carry_out(scenario)


def test_bad_arguments(world):
    async def scenario(client):
        for partition in (-1, "every", 1.5):
            with pytest.raises(InvalidArgument, match="partition must be"):
                client.reader("log", partition=partition)
        with pytest.raises(InvalidArgument, match="one partition"):
            client.reader("log", partition="all", start=3)
        for key in (b"", None, "text", 7):
            with pytest.raises(InvalidArgument, match="key"):
                await client.partition_of("log", key)
        with pytest.raises(QueueNotFound):
            await client.partition_of("log", b"k")

    world.carry_out(scenario)


@pytest.mark.parametrize("failing", [None, 2])
def test_a_reader_that_is_behind_keeps_one_request_ahead(world, monkeypatch, failing):
    monkeypatch.setattr("raftq.client.reading.queue_reads.READ_BYTES", 1)
    asked, read = [], QueueReads.raw_read

    async def noted(reads, partition, offset, **options):
        asked.append(offset)
        if offset == failing and asked.count(offset) == 1:
            raise Busy("this once")
        return await read(reads, partition, offset, **options)

    async def scenario(client):
        await client.create_queue("log", retain="log")
        for key in KEYS[:5]:
            await client.send("log", key)
        monkeypatch.setattr(QueueReads, "raw_read", noted)
        seen = [(each.offset, asked[-1]) async for each in client.reader("log", follow=False)]
        assert seen == [(0, 0), (1, 2), (2, 3), (3, 4), (4, 4)]
        assert asked == [LATEST, 0, 1, 2, *([2] if failing else []), 3, 4]

    world.carry_out(scenario)


def test_a_request_ahead_does_not_prolong_the_timeout(world, monkeypatch):
    monkeypatch.setattr("raftq.client.reading.queue_reads.READ_BYTES", 1)

    def refuse(*_):
        raise Busy("for good")

    async def scenario(client):
        await client.create_queue("log", retain="log")
        for key in KEYS[:5]:
            await client.send("log", key)
        reader, now = client.reader("log", follow=False), asyncio.get_running_loop().time
        assert [(await anext(reader)).offset for _ in range(2)] == [0, 1]
        with monkeypatch.context() as patch:
            patch.setattr("raftq.broker.server.handlers.read.first_readable", refuse)
            began = now()
            with pytest.raises(RaftqError) as raised:
                await anext(reader)
        assert raised.value.retriable
        assert now() - began == pytest.approx(5, abs=1)
        assert await bodies(reader) == KEYS[2:5]

    world.carry_out(scenario, timeout=5)


@pytest.mark.parametrize("written_before", [0, 1])
def test_readers_find_what_a_stalled_leader_has_committed_and_not_yet_written(written_before):
    async def scenario(client):
        await client.create_queue("log", retain="log")
        for _ in range(written_before):
            await client.send("log", b"old")
        await client.create_queue("other")
        await asyncio.sleep(1)
        since = datetime.fromtimestamp(world.client_environment.clock.wall() / 1e6 - 0.5, UTC)
        world.machines[leader].disk.stall(400_000, times=10)
        log = world.group(leader, 1).log
        while not log.pending:  # Entries wait in memory once enough syncs are outstanding.
            await client.send("other", b"x")
        await client.send("log", b"new")
        found = [await bodies(client.reader("log", start=start, follow=False)) for start in ("earliest", since)]
        assert log.pending
        assert found == [[b"old"] * written_before + [b"new"], [b"new"]]

    with ServerCluster(groups=1) as world:
        leader = world.leader(1)
        world.carry_out(scenario)
