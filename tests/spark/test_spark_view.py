"""`format("raftq")` gives from every source what consumers got. The sources are read without a JVM."""

import asyncio
import pickle
import random
import shutil
from collections import Counter
from contextlib import nullcontext
from functools import partial
from unittest.mock import patch

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from support.archive_workload import write_store
from support.archive_world import archive, catch_up, finish, following, work
from support.backup_world import back_up, drain
from support.server_moves import groups_of, move
from support.server_offline import save
from support.server_world import CLIENT_PORT, ServerCluster
from support.small_segments import SMALL

from raftq.client.reading.queue_reads import QueueReads
from raftq.copies.backup.repository import BackupRepository
from raftq.errors import Corrupted, InvalidArgument, OffsetOutOfRange, ProtocolError
from raftq.sim.backups.copy_sites import MemoryStore
from raftq.spark.cluster_connection import Connection, PipelineClient
from raftq.spark.pipeline import live
from raftq.spark.pipeline.recordings.recording_sources import open_recording
from raftq.spark.source import RaftqDataSource

URL = f"raftq://n1:{CLIENT_PORT}"
SOURCES = ("cluster", "directories", "archive", "backup")


def planned(options):
    source = RaftqDataSource(options)
    return source.reader(source.schema())


def from_files(path, queue="q", **options):
    reader = planned({"path": str(path), "queue": queue, "payload": "binary", **options})
    reader, tasks = pickle.loads(pickle.dumps((reader, reader.partitions())))
    rows = [row for task in tasks for batch in reader.read(task) for row in batch.to_pylist()]
    return sorted(rows, key=lambda row: (row["partition"], row["offset"]))


def from_cluster(world, queue="q", **options):
    async def read():
        async with PipelineClient(URL, outside=world.client_environment) as client:
            reader = planned({"servers": URL, "queue": queue, **options})
            ranges = await reader._plan(client)
            with patch.object(Connection, "call", lambda *_: ranges):
                tasks = reader.partitions()
            with patch.object(Connection, "client", lambda _: nullcontext(client)):
                return [row for task in tasks async for batch in reader._read(task) for row in batch.to_pylist()]

    return finish(world, read())


def everywhere(world, root, archived=None, queue="q", **options):
    """The rows of a queue by source. `archived` is the store of an archiver that has followed the cluster."""
    if archived is None:
        archive(world, archived := MemoryStore())
    back_up(world, BackupRepository(saved := MemoryStore()))
    shutil.rmtree(root, ignore_errors=True)
    save(world, root / "directories")
    write_store(archived, root / "archive")
    write_store(saved, root / "backup")
    of_files = {name: from_files(root / name, queue, **options) for name in SOURCES[1:]}
    return {"cluster": from_cluster(world, queue, **options), **of_files}


def column(rows, name="body"):
    return [row[name] for row in rows]


def by_source(found, name="body"):
    return {source: column(rows, name) for source, rows in found.items()}


async def mixed_traffic(client, seed=0, steps=60, padding=0):
    """Send, repeat and cancel. Returns the kind of each body."""
    draw, kinds, used = random.Random(seed), {}, set()
    for number in range(steps):
        body = b"%d-%d" % (seed, number) + bytes(padding)
        step = draw.choice(["plain", "with id", "with id", "scheduled", "ready"])
        if step == "with id":
            name = f"{seed}-{draw.randrange(6)}"
            await client.send("q", body, dedup_id=name, key=name.encode())
            kinds[body] = "duplicate" if name in used else "message"
            used.add(name)
        elif step == "plain":
            await client.send("q", body)
            kinds[body] = "message"
        else:
            receipt = await client.send("q", body, delay=3_600 if step == "scheduled" else None)
            assert await client.cancel("q", receipt, ready=step == "ready") == 1
            kinds[body] = "cancelled"
    return kinds


@pytest.mark.parametrize("level", [9, 10])
@pytest.mark.parametrize("options", [{}, {"retain": "log"}], ids=["queue", "log"])
def test_every_source_gives_what_the_consumer_got(tmp_path, level, options):
    async def scenario(client):
        await client.create_queue("q", partitions=2, dedup_window="1h", **options)
        kinds = await mixed_traffic(client)
        [group, _] = await groups_of(client, "q")
        await move(client, "q", group=3 - group)
        kinds |= await mixed_traffic(client, seed=1)
        return kinds, await drain(client, "q")

    with ServerCluster("n1", "n2", "n3", groups=2, max_feature_level=level) as world:
        world.run(5)
        kinds, consumed = world.carry_out(scenario)
        assert set(kinds.values()) == {"message", "duplicate", "cancelled"}
        for source, bodies in by_source(everywhere(world, tmp_path)).items():
            assert sorted(bodies) == sorted(consumed), source
        for source, rows in everywhere(world, tmp_path, view="physical").items():
            assert sorted((row["body"], row["kind"]) for row in rows) == sorted(kinds.items()), source
        assert sorted(column(from_cluster(world, skipDuplicates="true", minPartitions="5"))) == sorted(consumed)
        assert sorted(column(from_cluster(world, skipDuplicates="false"))) == sorted(kinds)
    assert sorted(column(from_files(tmp_path / "directories", replicas="one"))) == sorted(consumed)
    assert Counter(column(from_files(tmp_path / "directories", replicas="all"))) == dict.fromkeys(kinds, 3)
    copies = from_files(tmp_path / "directories", copies="all")
    assert sorted((row["body"], row["kind"]) for row in copies if row["kind"] != "copy") == sorted(kinds.items())
    assert len(copies) > len(kinds)


def test_every_source_gives_what_a_copy_needs(tmp_path):
    async def scenario(client):
        await client.create_queue("q", partitions=1, priorities=3, compression="zstd")
        await client.send("q", b"plain")
        await client.send("q", b"urgent" * 500, priority=2, headers={"n": 7})
        await client.send("q", b"later" * 500, delay=3_600)
        await client.send_many("q", [b"a" * 500, b"b" * 500], priority=[1, 0], delay=[60, 120])

    with ServerCluster("n1", groups=1) as world:
        world.run(5)
        world.carry_out(scenario)
        found = everywhere(world, tmp_path)
    assert column(found["cluster"], "priority") == [0, 2, 0, 1, 0]
    assert [each is None for each in column(found["cluster"], "deliver_at")] == [True, True, False, False, False]
    for name in ("priority", "deliver_at", "headers", "raw_headers"):
        assert by_source(found, name) == dict.fromkeys(SOURCES, column(found["cluster"], name)), name


def of_last_release():
    unknown = ProtocolError("no operation is called so", reason="unknown_operation")

    async def refuse(*_):
        raise unknown

    return patch.multiple(QueueReads, kinds=refuse, complete_from=refuse)


@pytest.mark.parametrize("view", ["messages", "physical"])
@pytest.mark.parametrize("release", [nullcontext, of_last_release])
def test_every_source_has_the_delay_that_a_queue_gave_each_message(tmp_path, release, view):
    async def scenario(client):
        await client.create_queue("q", partitions=1, delay=3_600)
        for delay in (3_600, 0, 60):
            await client.update_queue("q", delay=delay)
            await client.send_many("q", [b"by the queue", b"by itself"], delay=[0, 7])

    with ServerCluster("n1", groups=1) as world, release():
        world.run(5)
        world.carry_out(scenario)
        found = everywhere(world, tmp_path, view=view)
    rows = found["cluster"]
    delays = [row["deliver_at"] and round((row["deliver_at"] - row["timestamp"]).total_seconds()) for row in rows]
    assert delays == [3_600, 7, None, 7, 60, 7]
    assert by_source(found, "deliver_at") == dict.fromkeys(SOURCES, column(rows, "deliver_at"))


@pytest.mark.parametrize("release", [nullcontext, of_last_release])
def test_an_expired_message_is_not_taken_for_a_cancelled_one(release, monkeypatch):
    async def scenario(client):
        await client.create_queue("q", partitions=1, retain="log", dedup_window="1h")
        for number in range(5):
            await client.send("q", b"expired", ttl=0.01)
            await client.cancel("q", await client.send("q", b"cancelled", delay=60))
            await client.send("q", b"once", dedup_id=str(number))
            await client.send("q", b"twice", dedup_id=str(number))
        await asyncio.sleep(2)

    monkeypatch.setattr("raftq.broker.server.admin.offset_operations.PAGE_KIND_RANGES", 2)
    monkeypatch.setattr("raftq.broker.queue.administration.undelivered._PAGE_RANGES", 2)
    with ServerCluster("n1", groups=1) as world, release():
        world.carry_out(scenario)
        assert column(from_cluster(world)) == [b"expired", b"once"] * 5


def test_a_log_without_subscriptions_has_no_duplicates_either(tmp_path):
    async def scenario(client):
        await client.create_queue("q", partitions=1, retain="log", dedup_window="1h")
        await client.unsubscribe("q", "default")
        for number in [*range(3)] * 3:
            await client.send("q", b"%d" % number, dedup_id=str(number))

    with ServerCluster("n1", groups=1) as world:
        world.carry_out(scenario)
        assert by_source(everywhere(world, tmp_path)) == {key: [b"0", b"1", b"2"] for key in SOURCES}


def test_an_archive_keeps_superseded_values_but_none_of_an_erased_key(tmp_path):
    async def scenario(client):
        await client.create_queue("q", partitions=1, retain="log", index_keys=True, keep_last=1, compression="zstd")
        for version in range(3):
            bodies = [b"erased %d" % version + b" " * 500, b"kept %d" % version]
            await client.send_many("q", bodies, keys=[b"erased", b"kept"])
            await asyncio.sleep(5)
        assert await client.delete_key("q", b"erased") == 1
        await client.send("q", b"erased, and written again", key=b"erased")

    with ServerCluster("n1", groups=1) as world:
        world.carry_out(scenario)
        found = by_source(everywhere(world, tmp_path))
    assert found.pop("archive") == [b"kept 0", b"kept 1", b"kept 2", b"erased, and written again"]
    assert found == {key: [b"kept 2", b"erased, and written again"] for key in found}
    kinds = column(from_files(tmp_path / "archive", view="physical"), "kind")
    assert kinds == ["erased", "superseded", "erased", "superseded", "erased", "message", "message"]
    assert column(from_files(tmp_path / "directories", view="physical"), "kind") == ["removed"] * 5 + ["message"] * 2
    assert len(from_files(tmp_path / "archive", payload="none")) == 4


@pytest.mark.parametrize("forgets", [False, True])
def test_an_archive_hides_a_deleted_key_that_had_left_the_cluster(tmp_path, forgets):
    async def scenario(client):
        await client.create_queue("q", partitions=1, retain="log", index_keys=True, forget_keys=forgets)
        await client.send_many("q", [b"old", b"new", b"other"], keys=[b"erased", b"erased", b"kept"])
        await client.trim("q", before=3, force=True)
        async with asyncio.timeout(600):
            while forgets and (await client.read_key("q", b"erased")).version is not None:  # noqa: ASYNC110
                await asyncio.sleep(1)
        assert await client.delete_key("q", b"erased") == 0
        for _ in range(60):
            await client.send("q", b"later", key=b"erased")

    with ServerCluster("n1", groups=1) as world, following(world, store := MemoryStore()) as job:
        world.carry_out(scenario)
        catch_up(world, job)
    assert column(from_files(write_store(store, tmp_path))) == [b"other"] + [b"later"] * 60


def test_an_archive_remembers_what_the_cluster_has_forgotten(tmp_path):
    """A message is cancelled many intervals after it was sent, and later than the time that the read asks for."""

    async def begin(client):
        await client.create_queue("q", partitions=1, dedup_window="1h", audit_retention=0)
        await client.send("q", b"first")
        return await client.send("q", b"cancelled late", delay="30d"), await drain(client, "q")

    async def traffic(client, seed):
        await mixed_traffic(client, seed, steps=30, padding=2_000)
        return await drain(client, "q")

    with ServerCluster("n1", groups=1, tuning=SMALL) as world, following(world, store := MemoryStore()) as job:
        receipt, consumed = world.carry_out(begin)
        until = world.machines["n1"].clock.wall() / 1e6
        for seed in range(6):
            if seed == 3:
                assert world.carry_out(lambda client: client.cancel("q", receipt)) == 1
            consumed += world.carry_out(lambda client, seed=seed: traffic(client, seed))
            world.run(10)
        catch_up(world, job)
        found = by_source(everywhere(world, tmp_path, store))
    assert found.pop("archive") == consumed
    for source, bodies in found.items():
        assert len(bodies) < len(consumed), source
        assert bodies == consumed[len(consumed) - len(bodies) :], source
    assert column(from_files(tmp_path / "archive", until=str(until))) == [b"first"]


@pytest.mark.parametrize("release", [nullcontext, of_last_release])
def test_earliest_includes_the_dead_letters_between_settled_messages_that_are_gone(tmp_path, release):
    async def reject(client):
        await client.send("q", b"dead")
        await client.nack(await client.receive("q", wait=5), reject=True)

    async def recent(client):
        await client.send_many("q", [b"waiting"] * 3)

    with ServerCluster("n1", groups=1, tuning=SMALL) as world, following(world, store := MemoryStore()) as job:
        work(world, 0, "q", partitions=1, audit_retention=0)
        for _ in range(2):
            world.carry_out(reject)
            work(world, 40, "q", size=4_000)
        world.run(60)
        world.carry_out(recent)
        catch_up(world, job)
        with release():
            found = by_source(everywhere(world, tmp_path, store), "offset")
            assert column(from_cluster(world, minPartitions="9"), "offset") == found["cluster"]
            with pytest.raises(OffsetOutOfRange, match="1 to 40"):
                from_cluster(world, startingOffsets='{"q": {"0": 0}}')
            with pytest.warns(UserWarning, match="1 to 40"):
                assert column(from_cluster(world, failOnDataLoss="false"), "offset")[:2] == [0, 41]
    assert found.pop("archive") == list(range(85))
    for source, offsets in found.items():
        assert offsets[:2] == [0, 41], source
        assert 42 < offsets[2] <= 82, source
        assert offsets[2:] == list(range(offsets[2], 85)), source
    for source in ("directories", "backup"):
        assert column(from_files(tmp_path / source, onError="row"), "offset")[:2] == [0, 41]
        with pytest.raises(OffsetOutOfRange, match="complete only from offset"):
            from_files(tmp_path / source, since="2001-01-01")


def micro_batches(world, count, **options):
    """The offsets in each of the first micro-batches of a new stream, which is restarted after each."""

    def call(_owner, request):
        async def connected():
            async with PipelineClient(URL, outside=world.client_environment) as client:
                return await request(client)

        return finish(world, connected())

    async def read(reader, tasks, client):
        with patch.object(Connection, "client", lambda _: nullcontext(client)):
            return [row["offset"] for task in tasks async for batch in reader._read(task) for row in batch.to_pylist()]

    found, start = [], None
    with patch.object(Connection, "call", call), patch.object(live.LiveStreamReader, "_poll", call):
        for _ in range(count):
            reader = live.LiveStreamReader({"servers": URL, "queue": "q", **options}, live.SCHEMA)
            start = start or reader.initialOffset()
            end = reader.latestOffset(start, reader.getDefaultReadLimit())
            found.append(call(None, partial(read, reader, reader.partitions(start, end))))
            start = end
    return found


def test_a_new_stream_begins_with_the_dead_letters_between_settled_messages_that_are_gone():
    async def reject(client):
        await client.send("q", b"dead")
        await client.nack(await client.receive("q", wait=5), reject=True)

    with ServerCluster("n1", groups=1, tuning=SMALL) as world:
        work(world, 0, "q", partitions=1, audit_retention=0)
        for _ in range(2):
            world.carry_out(reject)
            work(world, 40, "q", size=4_000)
        world.run(60)
        world.carry_out(lambda client: client.send_many("q", [b"waiting"] * 5))
        complete = column(from_cluster(world), "offset")[2:]
        for options in ({}, {"minPartitions": "9"}):
            found = micro_batches(world, 2, maxOffsetsPerTrigger="2", **options)
            assert found == [[0, 41, *complete[:2]], complete[2:4]]


def test_directories_have_the_last_confirmed_message_and_no_uncommitted_one(tmp_path):
    with ServerCluster("n1", "n2", "n3", groups=1) as world:
        wire = world.connect(leader := world.leader(1))
        queue = wire.create("q", partitions=1)
        for number in range(3):
            wire.publish(queue, [b"%d" % number])
        save(world, tmp_path / "confirmed")
        world.isolate(leader)
        wire.ask_publish(queue, [b"unconfirmed"])
        world.run(0.05)
        save(world, tmp_path / "isolated")
        other = world.connect(world.leader(1, among=set(world.names) - {leader}))
        other.control(do="describe_queue", name="q")
        world.carry_out(lambda client: client.send("q", b"3"))
        save(world, tmp_path / "replaced")
    confirmed = [b"0", b"1", b"2"]
    assert column(from_files(tmp_path / "confirmed"), "marked") == [True, True, False]
    assert column(from_files(tmp_path / "confirmed", node=leader)) == confirmed
    assert column(from_files(tmp_path / "isolated")) == confirmed
    assert column(from_files(tmp_path / "isolated", view="physical"), "kind") == ["message"] * 3 + ["uncommitted"]
    assert column(from_files(tmp_path / "replaced")) == [*confirmed, b"3"]
    assert column(from_files(tmp_path / "replaced", node=leader)) == confirmed
    rows = from_files(tmp_path / "replaced", replicas="all")
    assert [(row["node"], row["body"]) for row in rows if row["kind"] != "message"] == [(leader, b"unconfirmed")]


def test_too_few_directories_never_leave_out_a_confirmed_message_silently(tmp_path):
    with ServerCluster("n1", "n2", "n3", groups=1) as world:
        wire = world.connect(leader := world.leader(1))
        other = wire.create("other", partitions=1)
        queue = wire.create("q", partitions=1)
        wire.publish(other, [b"old"])
        for number in range(3):
            wire.publish(queue, [b"%d" % number])
        save(world, tmp_path)
    alone = tmp_path / leader
    with pytest.raises(Corrupted, match="give the data directories of all nodes"):
        from_files(alone)
    assert column(from_files(alone, "other")) == [b"old"]
    assert column(from_files(alone, onError="row")) == [b"0", b"1"]
    assert column(from_files(alone, view="physical"), "kind") == ["message", "message", "uncommitted"]
    assert column(from_files(tmp_path)) == [b"0", b"1", b"2"]

    # Exports and replays read a filtered recording.
    with pytest.raises(OffsetOutOfRange, match="queue 'q' were committed; give the data directories of all nodes"):
        open_recording(alone).filtered()
    [gap] = open_recording(alone, allow_gaps=True).filtered().gaps
    assert "the newest messages of queue 'q'" in gap
    assert open_recording(alone, "other").filtered().gaps == []
    assert open_recording(tmp_path).filtered().gaps == []


def test_a_deleted_queue_is_judged_by_its_last_state(tmp_path):
    async def scenario(client):
        await client.create_queue("q", partitions=1, dedup_window="1h")
        await mixed_traffic(client, steps=20)
        consumed = await drain(client, "q")
        await client.delete_queue("q")
        return consumed

    with ServerCluster("n1", groups=1) as world:
        consumed = world.carry_out(scenario)
        world.run(1)
        archive(world, store := MemoryStore())
        save(world, tmp_path / "directories")
    assert column(from_files(tmp_path / "directories")) == consumed
    assert column(from_files(write_store(store, tmp_path / "archive"))) == consumed


@pytest.mark.parametrize(
    ("options", "text"),
    [
        (
            {"servers": URL, "queue": "q", "startingOffset": "latest"},
            "'startingOffset'; did you mean 'startingOffsets'",
        ),
        ({"servers": URL, "queue": "q", "colour": "secret"}, "no option 'colour'; the options here are servers, "),
        ({"path": "data", "replica": "one"}, "'replica'; did you mean 'replicas'"),
        ({"path": "data", "view": "all"}, "view is messages or physical"),
        ({"path": "data", "view": "messages", "replicas": "all"}, "replicas=all reads the physical log"),
        ({"path": "data", "view": "physical", "table": "events"}, "view applies to table 'messages'"),
        ({"servers": URL, "queue": "q", "view": "physical", "skipDuplicates": "true"}, "has the duplicates"),
        ({"servers": URL, "queue": "q", "skipDuplicates": "yes"}, "skipDuplicates is true or false"),
    ],
)
def test_a_wrong_option_is_refused_by_name(options, text):
    with pytest.raises(InvalidArgument, match=text) as raised:
        planned(options)
    assert "secret" not in str(raised.value)
