"""The tables of a log archive, against those of the data directories of the same run. No test needs a JVM."""

import asyncio
import json
import pickle
import random
import shutil
from pathlib import Path

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from support.archive_workload import SHORT_INTERVALS, counted, read, record, save_both, tasks, write_store
from support.archive_world import archive, catch_up, contents, following, intervals, work
from support.recovery_world import Disaster
from support.server_moves import groups_of, move
from support.server_world import ServerCluster
from support.small_segments import SMALL

from raftq.archive import archiver
from raftq.archive.group_writer import IntervalSizes
from raftq.archive.repository import ArchiveRepository
from raftq.errors import Corrupted, InvalidArgument, QueueNotFound
from raftq.past.recorded_log import utc
from raftq.sim.backups.copy_sites import MemoryStore

TABLES = ("events", "messages")


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    return record(tmp_path_factory.mktemp("workload"), seed=1)


@pytest.fixture
def opened(monkeypatch):
    """The intervals whose entries are read, as pairs of group and number."""
    found = []
    entries = ArchiveRepository.entries

    def noting(repository, interval):
        found.append((interval.group, interval.number))
        return entries(repository, interval)

    monkeypatch.setattr(ArchiveRepository, "entries", noting)
    return found


def assert_equal(saved, table, columns=None, **options):
    rows = read(saved.archive, table, columns, **options)
    assert counted(rows) == counted(read(saved.directories, table, columns, **options))
    return rows


def errors(rows):
    return [row["error"] for row in rows if row["error"] is not None]


def assert_all_tables_are_equal(saved, seed):
    events = assert_equal(saved, "events")
    assert {row["event"] for row in events} >= {"published", "delivered", "acked", "nacked"}
    assert_equal(saved, "messages")
    assert_equal(saved, "batches", copies="all")
    draw = random.Random(seed)
    times = sorted({row["log_time"] for row in events})
    for table in TABLES:
        since, until = sorted(draw.sample(times, 2))
        options = draw.choice([{}, {"queue": "orders"}, {"queue": "orders", "partition": 0}])
        whole = assert_equal(saved, table, **options)
        bounds = {"since": since.isoformat(), "until": until.isoformat()}
        bounded = assert_equal(saved, table, **options, **bounds)
        assert counted(bounded) == counted(row for row in whole if since <= row["log_time"] < until)


def test_an_archive_has_the_rows_of_the_data_directories(saved):
    assert_all_tables_are_equal(saved, seed=1)


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(2, 40))
def test_an_archive_has_the_rows_of_the_data_directories_with_many_seeds(tmp_path, seed):
    assert_all_tables_are_equal(record(tmp_path, seed), seed)


def test_ranges_and_single_groups_are_equal_too(saved):
    assert_equal(saved, "events", ["event", "queue", "offset", "count", "index"], ranges="true")
    for group in (1, 2, 3):
        assert_equal(saved, "messages", group=group)


def test_each_interval_is_a_task_that_does_not_grow_with_the_archive(saved, opened):
    _, partitions = tasks(saved.archive, "events")
    stored = [interval for interval in contents(saved.store).intervals() if interval.group]
    assert len(partitions) == len(stored) > 10
    assert opened == []
    sizes = sorted(len(pickle.dumps(partition)) for partition in partitions)
    assert sizes[-1] < 4 * sizes[0]


def test_tasks_fetch_the_names_of_many_queues_themselves(saved, monkeypatch):
    monkeypatch.setattr("raftq.spark.archived_logs.part_selection._NAMES_CARRIED", 2)
    for table in TABLES:
        _, partitions = tasks(saved.archive, table)
        assert b"orders" not in pickle.dumps(partitions[0])
        assert_equal(saved, table, ["queue", "queue_name"])


def test_bounds_skip_intervals(saved, opened):
    chosen = intervals(saved.store, 1)[3]
    bounds = {"since": utc(chosen.first_time + 1), "until": utc(chosen.end.log_time)}
    read(saved.archive, "events", ["event"], group=1, **bounds)
    assert opened == [(1, chosen.number)]


def test_a_name_stands_for_the_newest_queue_before_until(saved):
    queues = contents(saved.store).queues.values()
    first, second, third = (known for known in queues if known.queue.name == "mail")
    everything = read(saved.directories, "events")
    cases = [
        (third, {"queue": "mail"}),
        (second, {"queue": "mail", "until": utc(third.history.created_at)}),
        (first, {"queue": first.queue.queue}),
    ]
    for known, options in cases:
        expected = [row for row in everything if row["queue"] == known.queue.queue]
        assert counted(assert_equal(saved, "events", **options)) == counted(expected)
        assert_equal(saved, "messages", **options)


def test_a_queue_skips_other_groups_and_the_time_outside_its_life(tmp_path, opened):
    with ServerCluster("n1", groups=1) as world:
        work(world, 12, partitions=1)
        work(world, 5, "own", dedicated=True)
        work(world, 2, "brief", partitions=1)
        world.carry_out(lambda client: client.delete_queue("brief"))
        world.run(1)
        work(world, 12)
        archive(world, store := MemoryStore(), sizes=SHORT_INTERVALS)
        saved = save_both(world, store, tmp_path)
    for table in TABLES:
        opened.clear()
        assert assert_equal(saved, table, queue="brief")
        assert {group for group, _ in opened} == {1}
        assert len(set(opened)) <= 3 < len(intervals(store, 1)) - 5


# The gap also warns if the workload has put a duplicate or a removal in it.
@pytest.mark.filterwarnings("ignore:.*rows may be duplicates, cancelled or erased")
@pytest.mark.parametrize("table", TABLES)
@pytest.mark.parametrize("damage", [Path.unlink, lambda path: path.write_bytes(b"altered")])
def test_a_damaged_interval_fails_or_is_a_row(saved, tmp_path, table, damage):
    root = write_store(saved.store, tmp_path)
    whole = read(root, table, ["group", "index"], queue="mail,orders", partition=1)
    victim = next(
        interval
        for interval in intervals(saved.store, whole[-1]["group"])
        if interval.start.index < whole[-1]["index"] <= interval.end.index
    )
    damage(root / victim.chunks[0].name)
    with pytest.raises(Corrupted, match=rf"group {victim.group}.*gap from \d{{4}}-"):
        read(root, table, partition=1)
    rows = read(root, table, ["group", "index", "error"], partition=1, onError="row")
    [error] = errors(rows)
    assert victim.chunks[0].name in error
    left = [row for row in whole if row["index"] <= victim.start.index]
    assert len(rows) == len(left) + 1


def test_a_lost_record_is_reported(saved, tmp_path):
    root = write_store(saved.store, tmp_path)
    (root / "archive/head").unlink()
    min((root / "chain").iterdir()).write_bytes(b"altered")
    with pytest.raises(Corrupted, match="does not match its checksum"):
        tasks(root, "events")


def test_an_executor_that_cannot_see_the_archive_says_so(saved, tmp_path):
    root = write_store(saved.store, tmp_path / "archive")
    planned = [tasks(root, table, onError="row") for table in TABLES]
    shutil.rmtree(root)
    for reader, partitions in planned:
        with pytest.raises(InvalidArgument, match="an executor does not see"):
            list(reader.read(partitions[0]))


@pytest.mark.parametrize(
    ("table", "options", "error", "text"),
    [
        ("entries", {}, InvalidArgument, "a log archive has no table 'entries'"),
        ("entries", {"since": "1h"}, InvalidArgument, "do not apply to table 'entries'"),
        ("events", {"node": "n1"}, InvalidArgument, "node does not apply"),
        ("events", {"queue": "typo"}, QueueNotFound, "they have: mail, orders"),
        ("events", {"since": "soon"}, InvalidArgument, "option since: 'soon' is not a timestamp"),
        ("events", {"since": "1h", "until": "2h"}, InvalidArgument, "must be before"),
        ("events", {"until": "2999-01-01"}, Corrupted, "the archive ends at"),
        ("messages", {"since": "2999-01-01"}, Corrupted, "the archive ends at"),
    ],
)
def test_refusals(saved, table, options, error, text):
    with pytest.raises(error, match=text):
        tasks(saved.archive, table, **options)


@pytest.mark.parametrize("version", [1, 2])
def test_stored_archives_of_both_formats_need_no_passphrase(tmp_path, version):
    golden = Path(__file__).parents[1] / "golden" / "archive" / f"version_{version}.json"
    store = MemoryStore()
    store.files = {name: bytes.fromhex(data) for name, data in json.loads(golden.read_text()).items()}
    assert contents(store).origin.salt
    root = write_store(store, tmp_path)
    messages = read(root, "messages", queue="q")
    assert sorted(row["offset"] for row in messages) == list(range(6))
    sent_at = {row["offset"]: row["log_time"] for row in messages}
    events = read(root, "events", queue="q")
    assert all(row["published_at"] == sent_at[row["offset"]] for row in events)
    life = [row["event"] for row in events if row["offset"] == 1]
    assert life == ["published", "delivered", "nacked", "dead"]


def test_a_plan_stays_readable_while_the_archiver_goes_on(tmp_path):
    store = MemoryStore()
    with ServerCluster("n1", groups=1) as world:
        work(world, 3, partitions=1)
        with following(world, store) as job:
            work(world, 2)
            catch_up(world, job)
            assert any(file.inline for file in intervals(store, 1)[-1].chunks)
            saved = save_both(world, store, tmp_path)
            reader, partitions = tasks(saved.archive, "events")
            work(world, 15)
            catch_up(world, job)
        archive(world, store)
    shutil.rmtree(saved.archive)
    write_store(store, saved.archive)
    rows = [row for each in partitions for batch in reader.read(each) for row in batch.to_pylist()]
    assert counted(rows) == counted(read(saved.directories, "events"))
    assert len(read(saved.archive, "messages")) == 20


def test_a_gap_is_reported_and_shows_no_delivery_twice(tmp_path, monkeypatch):
    monkeypatch.setattr(archiver, "LEASE_SECONDS", 10)
    store = MemoryStore()

    async def lease(client):
        await client.send("held", b"for long")
        assert await client.lease("held", visibility_timeout=3_000)

    with ServerCluster("n1", groups=1, tuning=SMALL) as world:
        work(world, 3, audit_retention=0)
        work(world, 0, "held", audit_retention=0)
        world.carry_out(lease)
        archive(world, store)
        world.carry_out(lease)
        work(world, 60, size=4_000)
        world.run(20)
        work(world, 1)
        archive(world, store)
    root = write_store(store, tmp_path)
    [resumed] = (interval for interval in intervals(store, 1) if interval.after)
    for table in TABLES:
        with pytest.raises(Corrupted, match="were compacted before they were archived"):
            tasks(root, table)
        [error] = errors(read(root, table, onError="row"))
        assert error.startswith("group 1: gap from")
        assert read(root, table, since=utc(resumed.since))
        assert read(root, table, until=utc(resumed.after.log_time))
    held = read(root, "events", queue="held", onError="row")
    assert [row["offset"] for row in held if row["event"] == "delivered"] == [0, 1]


def test_entries_that_a_recovery_has_lost_are_reported_and_left_out(tmp_path):
    store = MemoryStore()
    with Disaster(3) as world:
        world.send()
        world.run(1)
        with following(world, store, sizes=IntervalSizes(interval_entries=3)) as job:
            world.kill("n1")
            for _ in range(4):
                world.send()
            catch_up(world, job)
            world.lose("n2", "n3")
            world.recover("n1", [0, 1, 2, 3])
            world.new_client()
            world.send(*[0] * 6)
            catch_up(world, job)
        saved = save_both(world, store, tmp_path)
    for table in TABLES:
        with pytest.raises(Corrupted, match="with another log"):
            tasks(saved.archive, table)
        rows = read(saved.archive, table, onError="row")
        assert len(errors(rows)) == 3
        kept = [row for row in rows if row["error"] is None]
        assert counted(kept) == counted(read(saved.directories / "n1", table))
        assert len(kept) == 9


def test_a_pruned_start_is_a_gap_only_for_a_bound_and_a_copy_replaces_its_original(tmp_path):
    async def begin(client):
        await client.create_queue("q")
        for number in range(4):
            await client.send("q", b"%d" % number)
        assert await client.lease("q", visibility_timeout=3_000)

    async def go_on(client):
        [group] = await groups_of(client, "q")
        await move(client, "q", group=3 - group)
        await client.send("q", b"4")

    store = MemoryStore()
    with ServerCluster("n1", groups=2) as world:
        world.carry_out(begin)
        world.run(1)
        archive(world, store)
        world.run(40)
        world.carry_out(go_on)
        archive(world, store, keep_for=20)
        saved = save_both(world, store, tmp_path)
    columns = ["offset", "body", "log_time"]
    messages = assert_equal(saved, "messages", columns)
    imported = read(saved.archive, "messages", ["imported"])
    assert sum(row["imported"] for row in imported) == 4
    events = read(saved.archive, "events")
    assert sorted((row["event"], row["offset"]) for row in events) == [("delivered", 0), ("published", 4)]
    early = min(row["log_time"] for row in messages)
    for bound in ("since", "until"):
        with pytest.raises(Corrupted, match="the archive begins at"):
            tasks(saved.archive, "events", **{bound: early.isoformat()})


def test_the_plan_reads_only_the_intervals_around_a_move(tmp_path, opened):
    async def scenario(client):
        await client.create_queue("q")
        for number in range(60):
            if number == 30:
                [group] = await groups_of(client, "q")
                await move(client, "q", group=3 - group)
            await client.send("q", b"%d" % number)
            await asyncio.sleep(0.1)

    with ServerCluster("n1", groups=2) as world, pytest.MonkeyPatch.context() as patch:
        patch.setattr("raftq.spark.archived_logs.archive_source._CLOCK_SKEW_US", 100_000)
        world.carry_out(scenario)
        archive(world, store := MemoryStore(), sizes=IntervalSizes(interval_entries=2))
        saved = save_both(world, store, tmp_path)
        opened.clear()
        _, partitions = tasks(saved.archive, "messages", ["offset"], view="physical")
        assert len(opened) < len(partitions) / 2
        assert len(assert_equal(saved, "messages")) == 60
