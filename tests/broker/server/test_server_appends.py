"""Appends and trims, with the real client and nodes."""

import asyncio
import pickle

import pytest
from support.server_world import ServerCluster

import raftq
from raftq import Conflict, InvalidArgument
from raftq.base.wire import operations as ops
from raftq.base.wire.frames import FrameKind
from raftq.client.transport.group_session import GroupSession


def with_log(**options):
    """Run a scenario with a client and the name of a new log."""

    def decorate(scenario):
        def test(world, monkeypatch):
            async def run(client):
                log = scenario.__name__[-60:].strip("_")
                await client.create_queue(log, **{"retain": "log", "index_keys": True, **options})
                await scenario(client, log, monkeypatch)

            world.carry_out(run)

        return test

    return decorate


async def stored(client, log, **options):
    return [each.body async for each in client.reader(log, follow=False, **options)]


@with_log()
async def test_a_conflict_stores_nothing_and_has_the_current_values(client, log, monkeypatch):
    receipts = await client.append(log, [b"1", b"2"], keys=[b"a", b"b"], expected_offset=0)
    assert [each.offset for each in receipts] == [0, 1]
    for offset in (1, 3):
        with pytest.raises(Conflict, match="the next offset is 2"):
            await client.append(log, [b"x"], expected_offset=offset)
    with pytest.raises(Conflict) as caught:
        await client.append(log, [b"x"], expected_versions={b"a": None, b"c": None})
    error = pickle.loads(pickle.dumps(caught.value))
    assert (error.log, error.partition, error.next_offset) == (log, 0, 2)
    assert (error.versions, error.outcome) == ({b"a": 0, b"c": None}, "not_applied")
    await client.append(log, [b"3"], expected_versions=error.versions)
    assert await stored(client, log) == [b"1", b"2", b"3"]


@with_log()
async def test_concurrent_writers_lose_no_update(client, log, monkeypatch):
    chains = {b"%d" % number: {} for number in range(4)}

    async def write(key):
        versions = {key: None}
        while True:
            try:
                [receipt] = await client.append(log, [key], keys=key, expected_versions=versions)
                chains[key][receipt.offset] = versions[key]
                return
            except Conflict as error:
                versions = error.versions

    await asyncio.gather(*[write(key) for _ in range(6) for key in chains])
    bodies = await stored(client, log)
    for key, chain in chains.items():
        offsets = [offset for offset, body in enumerate(bodies) if body == key]
        assert [chain[each] for each in offsets] == [None, *offsets[:5]]


@with_log()
async def test_appends_that_share_a_commit_fail_separately(client, log, monkeypatch):
    async def each_of(*expected):
        calls = [client.append(log, [k], keys=k, expected_versions={k: v}) for k, v in expected]
        return await asyncio.gather(*calls, return_exceptions=True)

    await client.append(log, [b"first"])
    a, b, c, d = await each_of((b"a", None), (b"b", None), (b"c", 7), (b"d", None))
    assert c.versions == {b"c": None}
    assert b[0].index == d[0].index
    monkeypatch.setattr("raftq.broker.queue.producing.admit.MAX_INDEXED_KEYS", 3)
    found = await each_of((b"a", a[0].offset), (b"c", None), (b"b", b[0].offset))
    assert list(map(type, found)) == [raftq.Receipts, InvalidArgument, raftq.Receipts]


@pytest.mark.parametrize("acks", ["quorum", "leader"])
def test_an_append_waits_for_a_quorum_whatever_the_queue_asks(acks):
    with ServerCluster(groups=1) as world:
        world.carry_out(lambda client: client.create_queue("log", retain="log", acks=acks))
        leader = world.leader(1)

        async def scenario(client):
            await client.append("log", [b"1"])
            await asyncio.sleep(1)
            world.isolate(leader)
            with pytest.raises(TimeoutError):
                # The others elect no leader in so short a time.
                await asyncio.wait_for(client.append("log", [b"2"]), 0.1)

        world.carry_out(scenario)


def time_out_once(monkeypatch, *, arrives):
    """Time the next COMMIT out. Returns a list that gets a function which sends it."""
    exchange, late = GroupSession._exchange, []

    async def lossy(self, connection, kind, *rest):
        if kind != FrameKind.COMMIT or late:
            return await exchange(self, connection, kind, *rest)
        late.append(lambda: exchange(self, connection, kind, *rest))
        if arrives:
            await late[0]()
        raise raftq.Timeout

    monkeypatch.setattr(GroupSession, "_exchange", lossy)
    return late


@with_log()
async def test_the_retry_of_a_stored_append_is_no_conflict(client, log, monkeypatch):
    time_out_once(monkeypatch, arrives=True)
    await client.append(log, [b"1"], keys=b"k", expected_offset=0, expected_versions={b"k": None})
    assert await stored(client, log) == [b"1"]


@with_log()
async def test_a_delayed_attempt_cannot_succeed_after_a_conflict(client, log, monkeypatch):
    late = time_out_once(monkeypatch, arrives=False)
    with pytest.raises(Conflict) as caught:
        await client.append(log, [b"late"], expected_offset=1)
    assert caught.value.outcome == "not_applied"
    await client.send(log, b"1")
    with pytest.raises(raftq.SessionExpired):
        await late[0]()


@with_log()
async def test_a_transaction_appends_with_its_acks_also_after_a_move(client, log, monkeypatch):
    await client.create_queue("commands", colocate_with=log)
    home = (await client.send("commands", b"go")).group

    async def handle(expected, group):
        async with client.transaction() as tx:
            [message] = await tx.receive("commands", wait=5)
            assert message.failures == 0
            await message.ack()
            await tx.append(log, [b"1", b"2"], keys=b"k")
            await tx.append(log, [], expected_versions={b"k": expected})
            await client.cluster.move_partition(log, 0, group=group)
        return tx.receipts

    with pytest.raises(Conflict):
        await handle(1, home % 3 + 1)
    assert [each.offset for each in await handle(None, home)] == [0, 1]
    assert await client.receive("commands") == []


@with_log(partitions=3, index_keys=False)
async def test_an_append_goes_to_one_partition(client, log, monkeypatch):
    keys = {await client.partition_of(log, b"%d" % each): b"%d" % each for each in range(20)}
    for bad in (
        {"keys": [keys[0], keys[1]]},
        {"keys": keys[0], "partition": 1},
        {"partition": 3},
        {"expected_offset": -1},
        {"expected_versions": {keys[0]: None}},
        {"expected_versions": {"text": None}},
        {"headers": [{}]},
    ):
        with pytest.raises(InvalidArgument):
            await client.append(log, [b"1", b"2"], **bad)
    receipts = await client.append(log, [bytes(300_000)] * 2, keys=[None, keys[2]])
    assert [each[:2] for each in receipts] == [(2, 0), (2, 1)]
    await client.delete_queue(log, force=True)
    await client.create_queue(log)
    await client.append(log, [b"again"], expected_offset=0)
    with pytest.raises(InvalidArgument, match="only a log"):
        await client.trim(log, before=1)


@with_log()
async def test_a_trim_stops_at_readers_and_keeps_versions(client, log, monkeypatch):
    await client.append(log, [b"%d" % each for each in range(6)], keys=[b"k"] + [None] * 5)
    for cursor, offset in (("raftq-slot-1", 0), ("view", 2)):
        await client._call(ops.COMMIT_CURSOR(name=log, partition=0, cursor=cursor, offset=offset))
    await client._call(ops.SET_HOLD(name=log, hold="copy", target="", offsets=[[0, 3]]))
    for before in (2, 2, 0):
        await client.trim(log, before=before)
    assert await stored(client, log) == [b"2", b"3", b"4", b"5"]
    await client.ack(await client.receive(log, max_messages=2))
    for before, who in enumerate(("cursor 'view'", "mirror 'copy'", "subscription 'default'"), 3):
        with pytest.raises(raftq.QueueNotEmpty, match=f"{who} is at offset {before - 1}"):
            await client.trim(log, before=before)
    with pytest.raises(raftq.OffsetOutOfRange):
        await client.trim(log, before=7, force=True)
    await client.trim(log, before=6, force=True)
    await client.append(log, [b"6"], expected_offset=6, expected_versions={b"k": 0})
    assert await stored(client, log) == [b"6"]


@with_log(ordering="key")
async def test_a_pause_is_no_use_of_the_default_subscription(client, log, monkeypatch):
    await client.append(log, [b"1", b"2"], keys=b"k")
    for paused in (True, False):
        await client.update_queue(log, paused=paused)
    await client.trim(log, before=1)
    await client.nack(await client.receive(log), delay=0, count=False)
    with pytest.raises(raftq.QueueNotEmpty):
        await client.trim(log, before=2)


@with_log()
async def test_a_trim_stops_at_a_subscription_that_only_rejected(client, log, monkeypatch):
    await client.create_queue("rejected")
    await client.update_queue(log, dead_letter_queue="rejected")
    await client.append(log, [b"1", b"2"])
    await client.nack(await client.receive(log), reject=True)
    assert await client.receive("rejected", wait=10)
    await asyncio.sleep(1)
    with pytest.raises(raftq.QueueNotEmpty):
        await client.trim(log, before=2)


@with_log(max_message_bytes=100)
async def test_an_append_sees_a_limit_that_another_client_raised(client, log, monkeypatch):
    with pytest.raises(raftq.MessageTooLarge):
        await client.append(log, [bytes(200)])
    outdated = client._router.known(log)
    await client.update_queue(log, max_message_bytes=200)
    await client.append(log, [b"1"])
    client._router._queues[log] = outdated
    await client.append(log, [bytes(200)])


async def versions_of(client, log, keys):
    return [(await client.read_key(log, key, limit=0)).version for key in keys]


@with_log()
async def test_a_receipt_has_the_version_of_its_key(client, log, monkeypatch):
    keys = [b"a", b"b", b"a", b"c"]
    for _ in range(2):
        receipts = await client.append(log, [b"x"] * 5, keys=[*keys, None])
        versions = [*await versions_of(client, log, keys), None]
        assert [each.version for each in receipts] == versions
        assert [each.version for each in pickle.loads(pickle.dumps(receipts))] == versions
        await client.cluster.move_partition(log, 0, group=receipts[0].group % 3 + 1)
    receipt = pickle.loads(pickle.dumps(receipts[0]))
    assert len(receipt) == 8
    await client.append(log, [b"y"], keys=b"a", expected_versions={b"a": receipt.version})
    with pytest.raises(Conflict):
        await client.append(log, [b"z"], keys=b"a", expected_versions={b"a": receipt.version})
    assert (await client.send(log, b"sent", key=b"a")).version is None
    assert raftq.Receipt(*receipt).version is None


@with_log()
async def test_alternating_sends_and_appends_share_batches_and_versions(client, log, monkeypatch):
    other = "alternating-log"
    await client.create_queue(other, index_keys=True, colocate_with=log)
    rounds, body = 300, bytes(500)
    async with client.transaction() as tx:
        for _ in range(rounds):
            await tx.send(log, body, key=b"a")
            await tx.append(log, [body], keys=b"a")
            await tx.append(other, [b"x"], keys=b"a")
    assert len(tx.receipts.batches) == 3  # The messages of `log` exceed one batch.
    in_log = [each for position, each in enumerate(tx.receipts) if position % 3 != 2]
    for receipts, count in ((in_log, 2 * rounds), (tx.receipts[2::3], rounds)):
        first = receipts[0].offset
        assert [each.offset for each in receipts] == list(range(first, first + count))
        assert {each.version for each in receipts} == {receipts[-1].offset}


@with_log()
async def test_a_version_ignores_the_others_that_share_its_commit(client, log, monkeypatch):
    await client.append(log, [b"opens the partition"])
    keys = [b"a", b"b", b"c", b"b", b"d"]
    results = await asyncio.gather(*[client.append(log, [b"1", b"2"], keys=key) for key in keys])
    assert results[1][0].index == results[3][0].index
    for first, last in results:
        assert first.version == last.version == last.offset
    latest = {key: receipts[0].version for key, receipts in zip(keys, results, strict=True)}
    assert list(latest.values()) == await versions_of(client, log, latest)


@with_log()
async def test_the_versions_of_a_transaction_count_all_of_its_messages(client, log, monkeypatch):
    other = "versions-of-another-log"
    await client.create_queue(other, index_keys=True, colocate_with=log)
    await client.create_queue("versions-of-none", colocate_with=log)

    async def write(key):
        async with client.transaction() as tx:
            await tx.append(log, [b"1", b"2"], keys=key)
            await tx.append(other, [b"3"], keys=key)
            await tx.send(log, b"4", key=key, ttl=60)
            await tx.append("versions-of-none", [b"5"], keys=key)
        return [each.version for each in tx.receipts]

    keys = [b"a", b"b", b"c"]
    for key, versions in zip(keys, await asyncio.gather(*map(write, keys)), strict=True):
        [here] = await versions_of(client, log, [key])
        [there] = await versions_of(client, other, [key])
        assert versions == [here, here, there, here, None]


@with_log()
async def test_an_expected_queue_id_refuses_a_queue_that_was_created_again(client, log, monkeypatch):
    [old] = await client.append(log, [b"old"], keys=b"k")
    stale = client._router.known(log)
    await client.delete_queue(log, force=True)
    await client.create_queue(log, retain="log", index_keys=True)
    [new] = await client.append(log, [b"new"], keys=b"k")
    assert new.version == old.version
    expected = {"keys": b"k", "expected_versions": {b"k": old.version}}

    async def in_transaction(*arguments, **options):
        async with client.transaction() as tx:
            await tx.append(*arguments, **options)

    for append in client.append, in_transaction:
        for cached in stale, client._router.known(log):
            client._router._queues[log] = cached
            with pytest.raises(raftq.QueueNotFound) as caught:
                await append(log, [b"x"], **expected, expected_queue_id=old.queue_id)
            assert caught.value.outcome == "not_applied"
    with pytest.raises(InvalidArgument, match="expected_queue_id"):
        await client.append(log, [b"x"], expected_queue_id="1")
    client._router._queues[log] = stale
    await client.append(log, [b"newer"], **expected, expected_queue_id=new.queue_id)
    assert await stored(client, log) == [b"new", b"newer"]
