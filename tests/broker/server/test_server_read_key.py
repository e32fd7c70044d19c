"""Reads by key agree with a scan, whatever happens to the partition and to its index."""

import asyncio
import random

import pytest
from support.backup_world import back_up, drain, in_new_cluster, new_repository, run
from support.server_moves import move
from support.server_world import ServerCluster
from support.standby_world import Sites

import raftq
from raftq.base.batch import Batch, builder, read_header, with_queue
from raftq.base.limits import SECOND
from raftq.broker.queue.producing import admit
from raftq.broker.queue.state import key_versions
from raftq.broker.server.keys import indexer, read
from raftq.cli.messages import receive
from raftq.client.reading import by_key
from raftq.federation.member import ClusterClient
from raftq.federation.mirrors.mirror import Mirror
from raftq.log.host.tuning import Tuning
from raftq.log.storage.keys import index
from raftq.log.storage.keys.runs import PAGE_BYTES
from raftq.log.storage.sizes import Sizes

LOG = {"retain": "log", "index_keys": True}
KEYS = random.Random(1).choices([b"hot"] * 60 + [None, *(b"%d" % n for n in range(200))], k=6_000)


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr(index, "TAIL_ROWS", 270)
    monkeypatch.setattr(index, "_UNSYNCED_PAGES", 0)
    monkeypatch.setattr(key_versions, "_PAGE_ROWS", 16)
    monkeypatch.setattr(read, "_PAGE_BYTES", 40_000)


def alone(scenario):
    with ServerCluster("n1") as world:
        run(world, scenario)


async def fill(client, **options):
    await client.create_queue("log", **LOG, **options)
    for start in range(0, len(KEYS), 1_000):
        bodies = [b"%d" % n for n in range(start, start + 1_000)]
        await client.send_many("log", bodies, keys=KEYS[start : start + 1_000])
    await asyncio.sleep(1)


async def check(client, first=0):
    for key in b"hot", b"0", b"199", b"never":
        offsets = [n for n, each in enumerate(KEYS) if each == key]
        for step in 1, -1:
            found = await client.read_key("log", key, reverse=step < 0)
            expected = [(n, b"%d" % n) for n in offsets[::step] if n >= first]
            assert [(each.offset, each.body) for each in found.messages] == expected
            assert found.version == max(offsets, default=None)


async def bodies(client, key, **options):
    return [each.body for each in (await client.read_key("log", key, **options)).messages]


def runs(disk):
    return [path for path in disk.paths() if "/keys-" in path]


def disk_of(world, name="n1"):
    return world.nodes[name].environment.disk


@pytest.mark.parametrize("compression", ["none", "lz4"])
def test_pages_follow_each_other_in_both_directions(compression):
    async def scenario(client):
        await fill(client, compression=compression)
        await check(client)
        hot = [n for n, each in enumerate(KEYS) if each == b"hot"]
        for step in 1, -1:
            seen = [None]
            while (page := await client.read_key("log", b"hot", seen[-1], 97, step < 0)).messages:
                assert (len(page.messages) <= 97, page.version) == (True, hot[-1])
                seen += [each.offset for each in page.messages]
            assert seen[1:] == hot[::step]
        assert await client.read_key("log", b"hot", limit=0) == raftq.KeyHistory([], hot[-1])

    alone(scenario)


def test_followers_have_the_index_and_keep_it_through_a_restart():
    with ServerCluster(groups=1) as world:
        run(world, fill)
        for name in list(world.nodes):
            before = runs(disk_of(world, name))
            assert 0 < len(before) < 8
            world.kill(name)
            run(world, check)
            world.start(name)
            world.run(2)
            assert runs(disk_of(world, name)) == before


@pytest.mark.parametrize("change", ["split", "older run", "other messages"])
def test_a_restart_builds_the_index_again_only_for_other_messages(change, monkeypatch):
    read_batches = indexer.ReplicaIndexes.batches
    dropped = []
    compared = []

    def changed_batches(indexes, partition, start, stop):
        batches = read_batches(indexes, partition, start, stop)
        if stop != start + 1:
            return batches
        compared.append(start)
        if change == "older run":
            return batches
        [whole] = batches
        single = Batch(whole.data).single(start - whole.base_offset)
        data = single if change == "split" else with_queue(single, 99)
        return [whole.single(start, data)]

    async def send(client):
        await client.create_queue("log", compression="lz4", **LOG)
        await client.send_many("log", [bytes(50)] * 600, keys=KEYS[:600])
        await asyncio.sleep(1)

    def of_whole_batch(batch, _offset):
        return read_header(batch.data).checksum

    with ServerCluster("n1", groups=1) as world:
        with monkeypatch.context() as patch:
            if change == "older run":
                patch.setattr(index, "checksum_at", of_whole_batch)
            run(world, send)
        monkeypatch.setattr(indexer.ReplicaIndexes, "batches", changed_batches)
        assert len(runs(disk_of(world))) == 2
        world.kill("n1")
        monkeypatch.setattr(index.RunFiles, "remove", lambda _, run: dropped.append(run))
        world.start("n1")
        world.until(lambda: compared)
        world.run(1)
        assert len(set(dropped)) == (2 if change == "other messages" else 0)


DAMAGE = {
    "bits": lambda disk, path: [disk.flip_bit(path, at) for at in range(3, len(disk.contents(path)), PAGE_BYTES)],
    "truncated": lambda disk, path: disk.truncate(path, PAGE_BYTES),
    "misplaced": lambda disk, path: disk.overwrite(path, PAGE_BYTES, disk.contents(path)[:-PAGE_BYTES]),
    "lost": lambda disk, path: disk.remove(path),
}


@pytest.mark.soak_cases("bits-True", "lost-False", "misplaced-True", "truncated-False")
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("kind", DAMAGE)
def test_a_damaged_index_is_built_again(kind, restarts):
    with ServerCluster("n1") as world:
        run(world, fill)
        DAMAGE[kind](disk_of(world), min(runs(disk_of(world))))
        if restarts:
            world.kill("n1")
            world.start("n1")
        run(world, check)


def test_keys_are_read_while_no_run_can_be_written(monkeypatch):
    with ServerCluster("n1") as world:
        disk, real = disk_of(world), disk_of(world).open

        def full(path, *, create=False):
            if create and "/keys-" in path:
                raise OSError("no space left")
            return real(path, create=create)

        with monkeypatch.context() as patch:
            patch.setattr(disk, "open", full)
            run(world, fill)
            run(world, check)
        assert not runs(disk)
        world.run(2)
        assert runs(disk)
        run(world, check)


def test_versions_survive_a_trim_moves_and_a_restore():
    repository = new_repository()

    async def scenario(client):
        await fill(client)
        for first in 2_500, 5_990:
            await client.trim("log", before=first)
            await check(client, first)
            await move(client, "log")
            await check(client, first)
        await asyncio.sleep(2)

    with ServerCluster("n1", groups=3) as world:
        run(world, scenario)
        assert runs(disk_of(world)) == []
        back_up(world, repository)
    in_new_cluster(repository, lambda client: check(client, 5_990))


def test_a_queue_that_is_created_again_starts_empty():
    async def scenario(client):
        await fill(client)
        await client.delete_queue("log", force=True)
        await client.create_queue("log", **LOG)
        assert await client.read_key("log", b"hot") == raftq.KeyHistory([], None)
        await asyncio.sleep(1)

    with ServerCluster("n1") as world:
        run(world, scenario)
        assert runs(disk_of(world)) == []


def test_a_duplicate_is_not_read_and_leaves_the_version():
    async def scenario(client):
        await client.create_queue("log", dedup_window=60, **LOG)
        for body, key, dedup_id in zip("12345", "aaaab", "xxyyy", strict=True):
            await client.send("log", body.encode(), key=key.encode(), dedup_id=dedup_id)
        assert await bodies(client, b"a", limit=2) == [b"1", b"3"]
        assert [(await client.read_key("log", key)).version for key in (b"a", b"b")] == [2, None]

    alone(scenario)


def test_colliding_keys_share_only_a_version(monkeypatch):
    monkeypatch.setattr(builder, "xxh3_64_intdigest", lambda _: 7)
    monkeypatch.setattr(by_key, "key_hash", lambda _: 7)

    async def scenario(client):
        await client.create_queue("log", **LOG)
        await client.send_many("log", [b"1", b"2", b"3"], keys=[b"a", b"a", b"b"])
        assert await bodies(client, b"b", limit=1) == [b"3"]
        assert await client.read_key("log", b"c") == raftq.KeyHistory([], 2)

    alone(scenario)


def test_a_queue_that_is_no_log_keeps_versions_but_not_settled_messages():
    async def scenario(client):
        await client.create_queue("log", index_keys=True)
        await client.send_many("log", [b"1", b"2", b"3"], keys=b"a")
        first, second = await client.receive("log", max_messages=2)
        await second.ack()
        assert await bodies(client, b"a") == [b"1", b"3"]
        await first.ack()
        await drain(client, "log")
        assert await client.read_key("log", b"a") == raftq.KeyHistory([], 2)

    alone(scenario)


def test_dead_letters_reach_the_partitions_of_their_keys():
    async def scenario(client):
        keys = [b"%d" % n for n in range(12)]
        await client.create_queue("log", partitions=4, **LOG)
        await client.create_queue("jobs", dead_letter_queue="log", delivery_limit=1)
        await client.send_many("jobs", keys, keys=keys)
        await client.nack(await client.receive("jobs", max_messages=12))
        await asyncio.sleep(3)
        assert [await bodies(client, key) for key in keys] == [[key] for key in keys]

    alone(scenario)


def test_new_keys_are_refused_at_the_limit(monkeypatch):
    monkeypatch.setattr(admit, "MAX_INDEXED_KEYS", 2)

    async def scenario(client):
        await client.create_queue("log", **LOG)
        appends = [client.append("log", [key], keys=key) for key in (b"a", b"b", b"c", b"d")]
        results = await asyncio.gather(*appends, return_exceptions=True)
        assert sum(isinstance(each, raftq.InvalidArgument) for each in results) == 2
        with pytest.raises(raftq.InvalidArgument, match="limit of 2 with index_keys"):
            await client.send("log", b"", key=b"e")
        known = await anext(aiter(client.reader("log")))
        assert (await client.send("log", b"", key=known.key)).offset == 2

    alone(scenario)


def test_tail_decrypts_the_history_and_then_follows_without_repeats(monkeypatch):
    monkeypatch.setattr(receive, "RECEIVE_MESSAGES", 2)

    async def scenario(client):
        await client.create_queue("log", partitions=3, encrypted=True, **LOG)
        await client.send_many("log", [b"0", b"1", b"2"], keys=b"a")
        tail = receive._of_key(client, "log", b"a", 1, follow=True, reconnect=False)
        for number in range(1, 9):
            assert (await anext(tail)).body == b"%d" % number
            if number > 1:
                await client.send_many("log", [b"other"] * 9, keys=KEYS[:9])
                await client.send("log", b"%d" % (number + 1), key=b"a")
        await tail.aclose()

    with ServerCluster("n1") as world:
        world.carry_out(scenario, encryption_keys={"log": bytes(32)})


def test_bad_requests_are_refused():
    async def scenario(client):
        await client.create_queue("log", **LOG)
        await client.create_queue("plain")
        for change in {"partitions": 2}, {"index_keys": False}:
            with pytest.raises(raftq.InvalidArgument, match="index_keys"):
                await client.update_queue("log", **change)
        with pytest.raises(raftq.InvalidArgument, match="index_keys=True"):
            await client.read_key("plain", b"a")
        for arguments in [b""], ["a"], [None], [b"a", "1"], [b"a", None, -1]:
            with pytest.raises(raftq.InvalidArgument):
                await client.read_key("log", *arguments)
        with pytest.raises(raftq.QueueNotFound):
            await client.read_key("missing", b"a")

    alone(scenario)


def test_a_snapshot_of_the_versions_ignores_later_changes():
    versions, loaded = key_versions.KeyVersions(), key_versions.KeyVersions()
    versions.publish(range(0, 200, 2), 0, ())
    stored = versions.encoded()
    versions.publish(range(200), 100, ())
    list(loaded.restore(stored))
    assert [loaded.get(n) for n in range(1, 200)] == [None if n % 2 else n // 2 for n in range(1, 200)]
    loaded.publish(range(200), 100, ())
    assert b"".join(loaded.encoded().parts) == b"".join(versions.encoded().parts)


def test_a_replaced_replica_builds_its_index_from_kept_files():
    sizes = Sizes(segment_bytes_first=64 * 1024, segment_bytes_max=64 * 1024)
    tuning = Tuning(snapshot_entries=20, retention_us=SECOND, live_batches=2, sizes=sizes)

    async def age(client):
        await fill(client)
        await client.create_queue("jobs", audit_retention=0)
        for _ in range(40):
            await client.send("jobs", bytes(30_000))
            await client.ack(await client.receive("jobs", wait=5))
        await asyncio.sleep(5)
        await check(client)

    with ServerCluster(groups=1, tuning=tuning) as world:
        run(world, age)
        world.kill("n1")
        world.wipe("n1", below="group-1/")
        world.start("n1")
        world.run(25)
        assert world.group("n1", 1).log.kept.stored_bytes
        assert runs(disk_of(world))
        world.group(world.leader(1), 1).transfer("n1")
        world.leader(1, among=["n1"])
        run(world, check)


def index_bytes(world):
    return sum(len(disk_of(world).contents(path)) for path in runs(disk_of(world)))


def test_a_trim_within_a_run_frees_its_rows(monkeypatch):
    monkeypatch.setattr(index, "TAIL_ROWS", len(KEYS))
    with ServerCluster("n1") as world:
        run(world, fill)
        run(world, lambda client: client.trim("log", before=5_800))
        world.run(2)
        assert 0 < index_bytes(world) < PAGE_BYTES
        run(world, lambda client: check(client, 5_800))


def test_settled_messages_behind_a_dead_letter_cost_no_pages_and_no_rows(monkeypatch):
    sizes = Sizes(segment_bytes_first=64 * 1024, segment_bytes_max=64 * 1024)
    tuning = Tuning(snapshot_entries=20, retention_us=SECOND, sizes=sizes)
    pages, real = [], read._fill_page
    monkeypatch.setattr(read, "_fill_page", lambda *given: pages.append(real(*given)))

    async def work(client):
        await client.create_queue("log", index_keys=True, audit_retention=0, compression="none")
        for body in b"1", b"2":
            await client.send("log", body, key=b"a")
            await client.nack(await client.receive("log"), reject=True)
            await client.send_many("log", [b""] * 3_000, keys=b"a")
            await drain(client, "log")
        assert await bodies(client, b"a") == [b"1", b"2"]
        assert await bodies(client, b"a", reverse=True) == [b"2", b"1"]
        assert len(pages) <= 6
        for _ in range(40):
            await client.send("log", bytes(30_000))
            await client.ack(await client.receive("log", wait=5))
        await asyncio.sleep(5)
        assert await bodies(client, b"a") == [b"1", b"2"]

    with ServerCluster("n1", groups=1, tuning=tuning) as world:
        run(world, work)
        assert 0 < index_bytes(world) < PAGE_BYTES


def test_a_mirror_stores_no_message_where_its_key_would_not_find_it(monkeypatch):
    monkeypatch.setattr("support.standby_world.AsyncClient", ClusterClient)

    async def scenario(a, b):
        keys = [b"%d" % n for n in range(12)]
        for name, partitions in ("log", 3), ("grown", 1):
            await a.create_queue(name, retain="log", partitions=partitions)
            await a.send_many(name, keys, keys=keys)
            await b.create_queue(name, partitions=3, **LOG)
        await Mirror(a, b, "log").run(once=True)
        assert [await bodies(b, key) for key in keys] == [[key] for key in keys]
        await a.update_queue("grown", partitions=3)
        with pytest.raises(raftq.InvalidArgument, match="belongs to another"):
            await Mirror(a, b, "grown").run(once=True)

    with Sites() as sites:
        sites.run(scenario)
