"""`delete_key`, `keep_last` and `forget_keys` remove exactly what they should, as `read_key` shows it."""

import asyncio
import random
from dataclasses import replace
from functools import partial

import pytest
from support.backup_world import drain, run
from support.server_moves import move
from support.server_world import SHORT_LOGS, ServerCluster
from support.waiting import until_async

import raftq
from raftq.base.batch import builder, codecs
from raftq.broker.queue.administration import removal
from raftq.broker.queue.commands import layout
from raftq.broker.queue.producing import admit
from raftq.broker.queue.state import key_versions
from raftq.broker.server.keys import indexer, key_removal, key_search, read_key
from raftq.client.reading import by_key
from raftq.client.reading.queue_reads import QueueReads
from raftq.errors import NotInstalled, ProtocolError
from raftq.log.host import Group
from raftq.log.storage import key_index
from raftq.log.storage.key_index import PAGE_BYTES

LOG = {"retain": "log", "index_keys": True}


@pytest.fixture(autouse=True)
def small_steps(monkeypatch):
    monkeypatch.setattr(key_index, "TAIL_ROWS", 270)
    monkeypatch.setattr(key_versions, "_PAGE_ROWS", 16)
    monkeypatch.setattr(key_search, "STEP_MESSAGES", 64)
    monkeypatch.setattr(read_key, "_REMOVED_ROWS", 32)
    monkeypatch.setattr(removal, "_STEP_RANGES", 8)
    monkeypatch.setattr(key_search, "_CANDIDATES_MAX", 20)


@pytest.fixture
def world():
    with ServerCluster("n1", groups=1) as world:
        yield world


@pytest.fixture
def collisions(monkeypatch):
    monkeypatch.setattr(builder, "xxh3_64_intdigest", lambda _: 7)
    monkeypatch.setattr(by_key, "key_hash", lambda _: 7)


def partition_of(world):
    """The state of the log's only partition on its leader, or None while there is none."""
    for node in world.nodes.values():
        queue = node.metadata.queue("log")
        group = node.host.groups[queue.groups[0]]
        if group.leading:
            return group.machine.partition_state(queue.queue, 0)
    return None


def retained(world):
    partition = partition_of(world)
    ranges = partition.bounds.removed.missing(partition.bounds.earliest, partition.next_offset)
    return [offset for start, stop in ranges for offset in range(start, stop)]


async def examined(world):
    def is_done():
        partition = partition_of(world)
        return partition is not None and partition.examined_to == partition.next_offset

    await until_async(is_done)


async def forgotten(world, *, keys_left):
    await until_async(lambda: len(partition_of(world).versions) == keys_left)


async def offsets(client, key, **options):
    return [each.offset for each in (await client.read_key("log", key, **options)).messages]


def newest(keys, count):
    """The offsets that `keep_last` keeps."""
    by_key = {}
    for offset, key in enumerate(keys):
        by_key.setdefault(key, []).append(offset)
    kept = by_key.pop(None, [])
    return sorted(kept + [offset for of_key in by_key.values() for offset in of_key[-count:]])


def before_removals(monkeypatch, intercept):
    """Pass each proposal of a removal to `intercept(propose, done)`."""
    real = Group.propose

    def propose(group, header, body, done, **options):
        go_on = partial(real, group, header, body, done, **options)
        return intercept(go_on, done) if header[0] == layout.REMOVE_MESSAGES else go_on()

    monkeypatch.setattr(Group, "propose", propose)


# --- delete_key ---------------------------------------------------------------------------------


def test_delete_key_removes_one_key_below_a_bound(world):
    async def scenario(client):
        await client.create_queue("log", **LOG)
        await client.send_many("log", [b""] * 600, keys=[b"a", b"b", None] * 200)
        assert await client.delete_key("log", b"unknown") == 0
        assert not partition_of(world).is_opted_in
        assert await client.delete_key("log", b"a", before=300) == 100
        assert await offsets(client, b"a") == list(range(300, 600, 3))
        assert await offsets(client, b"a", reverse=True) == list(range(597, 299, -3))
        assert await client.delete_key("log", b"a", before=1 << 63) == 100
        assert await client.delete_key("log", b"a") == 0
        assert await client.read_key("log", b"a") == raftq.KeyHistory([], 597)
        assert retained(world) == [offset for offset in range(600) if offset % 3]
        with pytest.raises(raftq.Conflict):
            await client.append("log", [b""], keys=b"a", expected_versions={b"a": None})
        await client.append("log", [b""], keys=b"a", expected_versions={b"a": 597})
        assert await offsets(client, b"a") == [600]

    run(world, scenario)


def test_delete_key_removes_duplicates_above_the_version_and_keeps_their_ids(world):
    async def scenario(client):
        await client.create_queue("log", dedup_window=60, **LOG)
        for _ in range(2):
            await client.send("log", b"", key=b"a", dedup_id="x")
        await client.delete_key("log", b"a")
        assert retained(world) == []
        assert (await client.send("log", b"", key=b"a", dedup_id="x")).duplicate
        assert await offsets(client, b"a") == []

    run(world, scenario)


def test_subscriptions_of_a_queue_that_is_no_log_lose_a_deleted_key(world):
    async def scenario(client):
        await client.create_queue("log", index_keys=True)
        keys = [b"a", b"a", b"a", b"b"]
        await client.send_many("log", [b"dead", b"acked", b"waiting", b"other"], keys=keys)
        dead, acked = await client.receive("log", max_messages=2)
        await dead.nack(reject=True)
        await acked.ack()
        assert await client.delete_key("log", b"a") == 2
        assert await offsets(client, b"a") == []
        assert await drain(client, "log") == [b"other"]
        assert (await client.describe_queue("log")).counts.dead == 0

    run(world, scenario)


@pytest.mark.parametrize("is_purged", [False, True])
def test_a_consumer_of_an_emptied_ordered_queue_waits_without_log_entries(world, is_purged):
    async def scenario(client):
        await client.create_queue("log", ordering="key", **LOG)
        await client.send_many("log", [b""] * 10, keys=b"a")
        await (client.purge_queue("log") if is_purged else client.delete_key("log", b"a"))
        log = world.group("n1", 1).log
        index_before = log.last_index
        assert await client.receive("log", wait=1) == []
        assert log.last_index < index_before + 10
        receiving = asyncio.create_task(client.receive("log", wait=5))
        await asyncio.sleep(0.5)
        await client.send("log", b"new", key=b"a")
        assert [message.body for message in await receiving] == [b"new"]

    run(world, scenario)


def test_a_removal_does_not_make_the_default_subscription_look_used(world):
    async def is_unused(client):
        [stats] = await client.queue_stats("log")
        return stats.subscriptions["default"].is_unused

    async def scenario(client):
        await client.create_queue("log", paused=True, **LOG)
        await client.update_queue("log", paused=False)
        await client.send_many("log", [b""] * 3, keys=[b"a", b"b", b"c"])
        await client.delete_key("log", b"b")
        assert await is_unused(client)
        [message] = await client.receive("log")
        await message.nack()
        await asyncio.sleep(60)
        assert not await is_unused(client)

    run(world, scenario)


def test_a_deletion_that_is_retried_keeps_its_bound_and_its_order(world, monkeypatch):
    proposals = []

    def refuse_the_third(propose, done):
        proposals.append(retained(world))
        return done(raftq.Busy("refused"), None) if len(proposals) == 3 else propose()

    async def scenario(client):
        await client.create_queue("log", **LOG)
        await client.send_many("log", [b""] * 100, keys=[b"a", b"b"] * 50)
        before_removals(monkeypatch, refuse_the_third)
        deletion = asyncio.create_task(client.delete_key("log", b"a"))
        await until_async(lambda: proposals, every=0.0001)
        await client.send("log", b"", key=b"a")
        await deletion
        assert await offsets(client, b"a") == [100]
        for then in proposals:
            of_key = [offset for offset in then if offset % 2 == 0 and offset < 100]
            assert of_key == list(range(of_key[0], 100, 2))

    run(world, scenario)


def test_a_deletion_within_a_batch_outlasts_a_snapshot_and_a_restart():
    async def delete(client):
        await client.create_queue("log", **LOG)
        await client.send_many("log", [b"0", b"1", b"2", b"3"], keys=[b"a", b"b", b"a", b"b"])
        assert await client.delete_key("log", b"a") == 2
        await assert_deleted(client)

    async def assert_deleted(client):
        assert [each.body async for each in client.reader("log", follow=False)] == [b"1", b"3"]
        assert await offsets(client, b"a") == []

    async def write_until_snapshot(client):
        await client.create_queue("other")
        for _ in range(2 * tuning.snapshot_entries):
            await client.send("other", b"x")

    tuning = replace(SHORT_LOGS, snapshot_entries=20)
    with ServerCluster("n1", groups=1, tuning=tuning) as world:
        world.carry_out(delete)
        world.carry_out(write_until_snapshot)
        world.run(3)
        world.kill("n1")
        world.start()
        world.carry_out(assert_deleted)


def test_bad_deletions_are_refused(world):
    async def scenario(client):
        await client.create_queue("log", **LOG)
        await client.create_queue("plain", retain="log")
        with pytest.raises(raftq.InvalidArgument, match="index_keys=True"):
            await client.delete_key("plain", b"a")
        for arguments in [b""], ["a"], [None], [bytes(2_000)], [b"a", -1], [b"a", True]:
            with pytest.raises(raftq.InvalidArgument):
                await client.delete_key("log", *arguments)
        with pytest.raises(raftq.InvalidArgument, match="encode it first"):
            await client.delete_key("log", "a")
        with pytest.raises(raftq.QueueNotFound):
            await client.delete_key("missing", b"a")

    run(world, scenario)


# --- keep_last ----------------------------------------------------------------------------------


@pytest.mark.parametrize(("count", "window", "key_count"), [(1, 10_000, 900), (3, 200, 150)])
def test_keep_last_agrees_with_a_model(world, monkeypatch, count, window, key_count):
    monkeypatch.setattr(key_search, "WINDOW_MESSAGES", window)
    draw = random.Random(1)
    names = [b"hot"] * 20 + [None] * 5 + [b"%d" % number for number in range(key_count)]
    keys = []

    async def scenario(client):
        await client.create_queue("log", index_keys=True, keep_last=count)
        for size in 1_500, 1, 2, 700, 1:
            more = draw.choices(names, k=size)
            keys.extend(more)
            await client.send_many("log", [b""] * size, keys=more)
            await examined(world)
            assert retained(world) == newest(keys, count)
        for key in b"hot", keys[0] or b"0", keys[-1] or b"0":
            expected = [offset for offset, each in enumerate(keys) if each == key][-count:]
            assert await offsets(client, key) == expected
            assert await offsets(client, key, reverse=True) == expected[::-1]

    run(world, scenario)


def test_appends_that_share_a_commit_are_compacted_like_any_others(world):
    async def scenario(client):
        await client.create_queue("log", keep_last=1, **LOG)
        keys = [b"a", b"b"] * 4
        appends = await asyncio.gather(*(client.append("log", [b""], keys=key) for key in keys))
        by_offset = {receipt.offset: key for [receipt], key in zip(appends, keys, strict=True)}
        await examined(world)
        assert retained(world) == newest([by_offset[offset] for offset in range(8)], 1)

    run(world, scenario)


def test_keep_last_can_be_set_and_lowered_without_new_writes(world):
    keys = [b"a", b"b", b"a"] * 100

    async def scenario(client):
        await client.create_queue("log", **LOG)
        await client.send_many("log", [b""] * len(keys), keys=keys)
        for count in 10, 1:
            await client.update_queue("log", keep_last=count)
            await until_async(lambda count=count: retained(world) == newest(keys, count))

    run(world, scenario)


def test_keep_last_rests_between_entries(world, monkeypatch):
    keys = [key for number in range(40) for key in (b"hot", b"%d" % number)]
    real = key_removal.KeyRemoval._propose
    began = []

    async def scenario(client):
        async def propose(plan, commands):
            began.append(asyncio.get_running_loop().time())
            return await real(plan, commands)

        await client.create_queue("log", **LOG)
        await client.send_many("log", [b""] * len(keys), keys=keys)
        monkeypatch.setattr(key_removal.KeyRemoval, "_propose", propose)
        await client.update_queue("log", keep_last=1)
        await examined(world)

    run(world, scenario)
    assert all(began[entry + 1] - began[entry] > 0.004 for entry in (1, 2))


def test_no_removal_follows_a_refused_one_in_its_entry(world, monkeypatch):
    keys = [key for number in range(40) for key in (b"hot", b"%d" % number)]
    real = key_removal.KeyRemoval._propose
    refused = []

    def refuse_once(propose, done):
        if refused:
            return propose()
        refused.append(retained(world))
        return done(raftq.Busy("too many proposals"), None)

    async def scenario(client):
        async def propose(plan, commands):
            if len(commands) > 1:
                before_removals(monkeypatch, refuse_once)
            try:
                replies = await real(plan, commands)
            except raftq.Busy:
                after_refusal.set_result(retained(world))
                raise
            if not refused:  # A busy writer makes the next entry take several commands.
                await client.send_many("log", [b""] * 600)
            return replies

        after_refusal = asyncio.get_running_loop().create_future()
        await client.create_queue("log", **LOG)
        await client.send_many("log", [b""] * len(keys), keys=keys)
        monkeypatch.setattr(key_removal.KeyRemoval, "_propose", propose)
        await client.update_queue("log", keep_last=1)
        assert [await after_refusal] == refused
        await examined(world)
        assert await offsets(client, b"hot") == [len(keys) - 2]

    run(world, scenario)


def test_a_raised_limit_voids_a_command_in_flight(world, monkeypatch):
    held = []

    async def scenario(client):
        await client.create_queue("log", keep_last=1, **LOG)
        with monkeypatch.context() as patch:
            before_removals(patch, lambda propose, _done: held.append(propose))
            await client.send_many("log", [b""] * 12, keys=b"a")
            await until_async(lambda: held)
        await client.update_queue("log", keep_last=10)
        await until_async(lambda: partition_of(world).config.keep_last == 10)
        held.pop()()
        await examined(world)
        assert retained(world) == list(range(2, 12))

    run(world, scenario)


def test_a_duplicate_does_not_evict_the_value(world):
    async def scenario(client):
        await client.create_queue("log", keep_last=1, dedup_window=60, **LOG)
        for dedup_id in "xyyx":
            await client.send("log", b"", key=b"a", dedup_id=dedup_id)
            await examined(world)
        assert retained(world) == await offsets(client, b"a") == [1]

    run(world, scenario)


@pytest.mark.parametrize("options", [{"compression": "zstd"}, {"encrypted": True}])
def test_keys_are_compared_in_compressed_and_encrypted_batches(world, options):
    async def scenario(client):
        await client.create_queue("log", keep_last=1, **LOG, **options)
        await client.send_many("log", [bytes(500)] * 4, keys=[b"a", b"b", b"a", b"c"])
        await examined(world)
        assert await client.delete_key("log", b"b") == 1
        assert retained(world) == [2, 3]
        assert (await client.read_key("log", b"a")).messages[0].body == bytes(500)

    world.carry_out(scenario, encryption_keys={"log": bytes(32)} if "encrypted" in options else None)


def test_a_colliding_key_is_neither_removed_nor_forgotten(world, collisions):
    async def scenario(client):
        await client.create_queue("log", keep_last=1, forget_keys=True, **LOG)
        for keys in [b"a", b"b", b"b"], [b"c"], [b"b"]:
            await client.send_many("log", [b""] * len(keys), keys=keys)
            await examined(world)
        assert retained(world) == [0, 3, 4]
        assert await client.delete_key("log", b"b") == 1
        assert await client.delete_key("log", b"c") == 1
        await asyncio.sleep(3)
        assert await offsets(client, b"a") == [0]
        await client.delete_key("log", b"a")
        await forgotten(world, keys_left=0)

    run(world, scenario)


def test_an_invalid_payload_blocks_nothing(world, monkeypatch):
    async def scenario(client):
        await client.create_queue("log", keep_last=1, compression="lz4", **LOG)
        await client.send("log", b"", key=b"a")
        with monkeypatch.context() as patch:
            patch.setattr(builder, "compress", lambda _codec, _blobs: b"\xff" * 20)
            await client.send("log", bytes(5_000), key=b"a")
        await examined(world)
        assert retained(world) == [0, 1]
        await client.send("log", b"", key=b"a")
        await examined(world)
        assert retained(world) == [1, 2]
        assert await client.delete_key("log", b"a") == 1
        with pytest.raises(ProtocolError, match="unpacked"):
            await offsets(client, b"a")

    run(world, scenario)


@pytest.mark.parametrize("obstacle", ["codec", "missing batch"])
def test_keys_that_cannot_be_read_stop_removal_until_they_can(world, monkeypatch, obstacle):
    def not_installed(_codec):
        raise NotInstalled("lz4 is not installed here")

    async def scenario(client):
        await client.create_queue("log", compression="lz4", **LOG)
        await client.send_many("log", [bytes(500)] * 3, keys=b"a")
        await offsets(client, b"a")
        with monkeypatch.context() as patch:
            if obstacle == "codec":
                patch.setattr(codecs, "_library", not_installed)
            else:
                patch.setattr(indexer.ReplicaIndexes, "batches", lambda *_: [])
            await client.update_queue("log", keep_last=1)
            with pytest.raises(raftq.RaftqError, match=r"not installed|missing from this replica"):
                await client.delete_key("log", b"a")
            await asyncio.sleep(2)
            assert retained(world) == [0, 1, 2]
        await examined(world)
        assert retained(world) == [2]

    world.carry_out(scenario, timeout=2)


def test_keep_last_survives_a_new_leader_and_a_damaged_index():
    keys = random.Random(2).choices([b"%d" % number for number in range(200)], k=900)

    async def begin(client):
        await client.create_queue("log", keep_last=2, **LOG)
        await client.send_many("log", [b""] * 600, keys=keys[:600])
        await until_async(lambda: partition_of(world).bounds.removed, every=0.0005)

    async def go_on(client):
        await examined(world)
        assert retained(world) == newest(keys[:600], 2)
        for node in world.nodes.values():
            for path in node.environment.disk.paths():
                if "/keys-" in path:
                    node.environment.disk.flip_bit(path, 3)
        await client.send_many("log", [b""] * 300, keys=keys[600:])
        await examined(world)
        assert retained(world) == newest(keys, 2)

    with ServerCluster(groups=1) as world:
        run(world, begin)
        leader = world.leader(world.nodes["n1"].metadata.queue("log").groups[0])
        world.kill(leader)
        world.start(leader)
        run(world, lambda client: client.describe_queue("log"))
        world.run(1)
        run(world, go_on)


def test_keep_last_goes_on_after_a_move():
    async def scenario(client):
        await client.create_queue("log", keep_last=1, **LOG)
        await client.send_many("log", [b""] * 3, keys=[b"a", b"b", b"a"])
        await examined(world)
        await move(client, "log")
        await client.send("log", b"", key=b"b")
        await examined(world)
        assert [each.offset async for each in client.reader("log", follow=False)] == [2, 3]

    with ServerCluster("n1", groups=3) as world:
        run(world, scenario)


def test_an_idle_log_costs_no_command_and_removed_rows_leave_the_index(world, monkeypatch):
    commands = []
    before_removals(monkeypatch, lambda propose, _done: commands.append(propose()))

    async def scenario(client):
        await client.create_queue("log", keep_last=1, forget_keys=True, **LOG)
        await asyncio.sleep(3)
        assert commands == []
        await client.send_many("log", [b""] * 3_000, keys=[b"cold"] + [b"hot"] * 2_999)
        await examined(world)
        commands.clear()
        await asyncio.sleep(3)
        assert commands == []

    run(world, scenario)
    disk = world.nodes["n1"].environment.disk
    assert 0 < sum(len(disk.contents(path)) for path in disk.paths() if "/keys-" in path) < PAGE_BYTES


# --- read_key during removal --------------------------------------------------------------------


def between_pages(monkeypatch, change):
    """Run `change` once, after the first page of the next read."""
    real = QueueReads.key_page

    async def key_page(reads, partition, request):
        monkeypatch.setattr(QueueReads, "key_page", real)
        page = await real(reads, partition, request)
        await change()
        return page

    monkeypatch.setattr(read_key, "PAGE_MESSAGES", 3)
    monkeypatch.setattr(QueueReads, "key_page", key_page)


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize(
    ("sent", "before", "limit", "expected"),
    [
        (0, 5, None, [5, 6, 7, 8, 9]),
        (0, None, None, []),
        (2, 10, None, [10, 11]),
        (2, 8, None, [8, 9, 10, 11]),
        (4, 9, 4, [9, 10, 11, 12, 13]),
    ],
)
def test_a_removal_between_pages_leaves_no_hole(world, monkeypatch, reverse, sent, before, limit, expected):
    async def scenario(client):
        async def change():
            for _ in range(sent):
                await client.send("log", b"", key=b"a")
            await client.delete_key("log", b"a", before)

        await client.create_queue("log", **LOG)
        await client.send_many("log", [b""] * 10, keys=b"a")
        between_pages(monkeypatch, change)
        history = await client.read_key("log", b"a", limit=limit, reverse=reverse)
        in_order = expected[::-1] if reverse else expected
        assert [each.offset for each in history.messages] == in_order[:limit]
        assert history.version == 9 + sent

    run(world, scenario)


def test_a_key_that_is_overwritten_while_its_read_waits_is_not_empty(world, monkeypatch):
    real_skip = read_key._skip_removed
    waiting = []

    def skip_when_overwritten(index, partition, key_hash, wanted):
        waiting.append(wanted)
        return real_skip(index, partition, key_hash, wanted) if partition.bounds.removed else (0, False)

    async def pause(_seconds):
        await real_sleep(0.01)

    async def scenario(client):
        await client.create_queue("log", keep_last=1, **LOG)
        await client.send("log", b"", key=b"a")
        monkeypatch.setattr(read_key, "_skip_removed", skip_when_overwritten)
        monkeypatch.setattr(read_key, "asyncio", type("Slow", (), {"sleep": pause}))
        reading = asyncio.create_task(client.read_key("log", b"a"))
        await until_async(lambda: waiting)
        await client.send("log", b"", key=b"a")
        history = await reading
        assert ([each.offset for each in history.messages], history.version) == ([1], 1)

    real_sleep = asyncio.sleep
    run(world, scenario)


def test_removed_rows_cost_no_pages(world, monkeypatch):
    monkeypatch.setattr(key_index.KeyIndex, "merge_step", lambda *_: False)
    pages = []
    real_fill = read_key._fill_page
    monkeypatch.setattr(read_key, "_fill_page", lambda *given: pages.append(real_fill(*given)))

    async def scenario(client):
        await client.create_queue("log", keep_last=1, **LOG)
        await client.send_many("log", [b""] * 1_200, keys=[b"a", None] * 600)
        await examined(world)
        assert await offsets(client, b"a") == await offsets(client, b"a", limit=1) == [1_198]
        assert len(pages) == 2

    run(world, scenario)


# --- forget_keys --------------------------------------------------------------------------------


def test_a_log_with_retention_takes_new_keys_for_ever(world, monkeypatch):
    monkeypatch.setattr(admit, "MAX_INDEXED_KEYS", 50)

    async def scenario(client):
        await client.create_queue("log", index_keys=True, retain_seconds=2, forget_keys=True)
        for first in 0, 50, 100:
            keys = [b"%d" % number for number in range(first, first + 50)]
            await client.send_many("log", keys, keys=keys)
            with pytest.raises(raftq.InvalidArgument, match="limit of 50"):
                await client.send("log", b"", key=b"one more")
            await forgotten(world, keys_left=0)

    run(world, scenario)


def test_a_forgotten_key_has_no_version(world):
    async def scenario(client):
        await client.create_queue("log", **LOG)
        await client.send_many("log", [b""] * 4, keys=[b"trimmed", b"kept", b"deleted", b"kept"])
        await client.trim("log", before=2)
        await client.delete_key("log", b"deleted")
        await asyncio.sleep(2)
        assert len(partition_of(world).versions) == 3
        await client.update_queue("log", forget_keys=True)
        await forgotten(world, keys_left=1)
        assert await client.read_key("log", b"deleted") == raftq.KeyHistory([], None)
        with pytest.raises(raftq.Conflict):
            await client.append("log", [b""], keys=b"deleted", expected_versions={b"deleted": 2})
        await client.append("log", [b""], keys=b"deleted", expected_versions={b"deleted": None})
        assert await offsets(client, b"deleted") == [4]
        assert await offsets(client, b"kept") == [3]

    run(world, scenario)


def test_a_queue_that_is_no_log_forgets_a_key_once_all_its_messages_are_settled(world):
    async def scenario(client):
        await client.create_queue("log", index_keys=True, forget_keys=True)
        await client.send_many("log", [b""] * 3, keys=[b"a", b"b", b"a"])
        first, *others = await client.receive("log", max_messages=3)
        await client.ack(others)
        await forgotten(world, keys_left=1)
        assert await offsets(client, b"a") == [0]
        await first.ack()
        await forgotten(world, keys_left=0)

    run(world, scenario)
