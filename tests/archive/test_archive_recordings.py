"""Exports and replays of a log archive, against those of the data directories of the same run, without a JVM."""

import asyncio
from contextlib import nullcontext
from unittest.mock import Mock

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

import pyarrow.dataset
import pyarrow.parquet as pq
from support.archive_workload import counted, read, record, save_both, write_store
from support.archive_world import archive, catch_up, contents, finish, following, intervals, work
from support.recordings import played, run_backwards
from support.server_world import ServerCluster
from support.small_segments import SMALL
from typer.testing import CliRunner

from raftq.archive.group_writer import IntervalSizes
from raftq.archive.source import Archive
from raftq.cli.main import app
from raftq.errors import Corrupted, InvalidArgument, MomentOutOfRange, OffsetOutOfRange
from raftq.past.states import queue_at
from raftq.sim.backups.copy_sites import MemoryStore
from raftq.spark.pipeline.export import export
from raftq.spark.pipeline.recordings import export_files
from raftq.spark.pipeline.recordings.recording_sources import open_recording
from raftq.spark.time_span import TimeSpan


@pytest.fixture(autouse=True)
def executors(monkeypatch):
    return run_backwards(monkeypatch)


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    return record(tmp_path_factory.mktemp("workload"), seed=2)


def exported(root):
    return counted(pyarrow.dataset.dataset(root, partitioning="hive").to_table().to_pylist())


def is_unfinished(root):
    return any(queue.is_unfinished for queue in export_files.read_manifest(root).queues.values())


def assert_recordings_are_equal(saved, tmp_path):
    expected = played(saved.directories)
    assert played(saved.archive) == expected
    reference = export(saved.directories, tmp_path / "reference")
    report = export(saved.archive, tmp_path / "export")
    assert (report.messages, report.skipped) == (reference.messages, 0)
    assert exported(tmp_path / "export") == exported(tmp_path / "reference")
    assert played(tmp_path / "export") == expected


def test_a_replay_and_an_export_get_what_the_data_directories_give(saved, tmp_path, executors):
    assert_recordings_are_equal(saved, tmp_path)
    assert executors.tasks > 8
    assert export(saved.archive, tmp_path / "export").messages == 0
    assert executors.tasks <= 3, "only the newest interval of each group has no index"
    assert export(saved.directories, tmp_path / "export").messages == 0


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(3, 40))
def test_recordings_equal_those_of_the_data_directories_with_many_seeds(tmp_path, seed):
    assert_recordings_are_equal(record(tmp_path, seed), tmp_path)


def test_an_interrupted_export_is_completed_only_from_the_archive(saved, tmp_path, executors):
    root = tmp_path / "export"
    executors.limit = 5
    with pytest.raises(OSError, match="killed"):
        export(saved.archive, root)
    executors.limit = None
    assert exported(root)
    assert is_unfinished(root)
    with pytest.raises(InvalidArgument, match="did not finish"):
        export(saved.directories, root)
    with pytest.raises(InvalidArgument, match="did not finish"):
        open_recording(root)
    export(saved.archive, root)
    assert not is_unfinished(root)
    export(saved.directories, tmp_path / "reference")
    assert exported(root) == exported(tmp_path / "reference")
    assert played(root) == played(saved.directories)


def test_bounds_choose_the_messages_and_an_export_continues_after_them(saved, tmp_path):
    whole = played(saved.directories, queues=["orders"])
    times = sorted({row["log_time"] for rows in whole.values() for row in rows})
    since, until, later = (times[len(times) * quarter // 4] for quarter in (1, 2, 3))
    within = {key: [row for row in rows if since <= row["log_time"] < until] for key, rows in whole.items()}
    within = {key: rows for key, rows in within.items() if rows}
    assert played(saved.archive, queues=["orders"], span=TimeSpan.parse(since, until)) == within
    command = ["export", str(saved.archive), "--to", str(tmp_path), "--queue", "orders"]
    bounds = ["--since", since.isoformat(), "--until", until.isoformat()]
    assert CliRunner().invoke(app, command + bounds, catch_exceptions=False).exit_code == 0
    assert played(tmp_path) == within
    with pytest.raises(OffsetOutOfRange, match=r"offsets \d+ to \d+ of queue 'orders'"):
        export(saved.archive, tmp_path, queues=["orders"], since=later)
    assert not export(saved.archive, tmp_path, queues=["orders"], since=since).warnings
    [warning] = export(saved.archive, tmp_path, queues=["orders"]).warnings
    assert "from before the start of this export" in warning
    assert played(tmp_path) == {key: [row for row in rows if row["log_time"] >= since] for key, rows in whole.items()}
    with pytest.raises(InvalidArgument, match="only if the source is a log archive"):
        export(saved.directories, tmp_path, since=since)


@pytest.fixture(scope="module")
def two_groups():
    with ServerCluster("n1", groups=1) as world:
        work(world, 9, partitions=1)
        work(world, 2, "own", dedicated=True)
        archive(world, store := MemoryStore(), sizes=IntervalSizes(interval_entries=9))
    return store


@pytest.mark.parametrize("victim", [1, -1], ids=["inside", "at the end"])
def test_a_missing_file_stops_only_its_queues_unless_gaps_are_allowed(two_groups, tmp_path, victim):
    source = write_store(two_groups, tmp_path / "archive")
    name = intervals(two_groups, 1)[victim].chunks[0].name
    (source / name).unlink()
    # Without the last interval, the final kinds of the messages are unknown.
    with pytest.warns(UserWarning, match="rows may be duplicates") if victim == -1 else nullcontext():
        left = len(read(source, "messages", queue="jobs", onError="row")) - 1
    with pytest.raises(OffsetOutOfRange, match=r"may lack messages of queue 'jobs'.*--allow-gaps"):
        open_recording(source)
    with pytest.raises(OffsetOutOfRange, match="The other queues were exported"):
        export(source, tmp_path / "export")
    assert exported(tmp_path / "export").total() == 2
    report = export(source, tmp_path / "export", allow_gaps=True)
    [warning] = report.warnings
    assert f"{name} is missing" in warning
    assert report.messages == left == len(played(source, allow_gaps=True)["jobs", 0])


def test_an_altered_file_is_an_error_until_it_is_put_back(two_groups, tmp_path):
    source = write_store(two_groups, tmp_path / "archive")
    (source / intervals(two_groups, 1)[1].chunks[0].name).write_bytes(b"altered")
    with pytest.raises(Corrupted, match=r"does not match its checksum.*other queues were exported"):
        export(source, tmp_path / "export", allow_gaps=True)
    write_store(two_groups, source)
    report = export(source, tmp_path / "export")
    assert [queue.total_messages for queue in report.queues] == [9, 2]


@pytest.mark.parametrize("interval_entries", [20, 10_000])
def test_duplicates_are_known_after_truncations_and_a_changed_window(tmp_path, interval_entries):
    store = MemoryStore()
    sizes = IntervalSizes(interval_entries=interval_entries)

    async def repeat(client):
        await client.create_queue("jobs", dedup_window=100, audit_retention=0)
        for body in (b"first", b"duplicate"):
            await client.send("jobs", body, dedup_id="a")
        await client.ack(await client.receive("jobs"))
        await client.update_queue("jobs", dedup_window=1)
        await asyncio.sleep(200)
        for body in (b"reused", b"duplicate"):
            await client.send("jobs", body, dedup_id="a")
        await client.ack(await client.receive("jobs"))

    with ServerCluster("n1", groups=1, tuning=SMALL) as world:
        work(world, 0, "other", partitions=1)
        with following(world, store, sizes=sizes) as job:
            world.carry_out(repeat)
            world.carry_out(lambda client: client.delete_queue("other"))
            work(world, 40, size=4_000)
            world.run(20)
            catch_up(world, job)
        saved = save_both(world, store, tmp_path)
    assert [row["offset"] for row in played(saved.archive)["jobs", 0]] == [0, 2, *range(4, 44)]


def test_a_restore_that_the_archiver_has_missed_gives_no_offset_twice(tmp_path):
    store = MemoryStore()
    with ServerCluster("n1", groups=1, tuning=SMALL) as world:
        work(world, 1, audit_retention=0)
        world.carry_out(lambda client: client.send_many("jobs", [b"lost"] * 50))
        archive(world, store)
    # The same seed gives a cluster with the same id, like one that was put back to its beginning.
    with ServerCluster("n1", groups=1, tuning=SMALL) as restored:
        restored.run(20)
        work(restored, 40, size=4_000, audit_retention=0)
        restored.run(20)
        work(restored, 2)
        archive(restored, store)
    source = write_store(store, tmp_path)
    assert intervals(store, 1)[-1].start.index > intervals(store, 1)[0].end.index
    rows = read(source, "messages", ["offset", "body", "error"], onError="row")
    offsets = [row["offset"] for row in rows if row["error"] is None]
    assert len(offsets) == len(set(offsets))
    assert max(offsets) == 41
    assert b"lost" not in {row["body"] for row in rows}
    assert any("were lost" in row["error"] for row in rows if row["error"])
    assert [row["offset"] for row in played(source, allow_gaps=True)["jobs", 0]] == sorted(offsets)


def test_an_export_says_how_to_get_the_earlier_queue_of_a_name(tmp_path):
    store = MemoryStore()
    with ServerCluster("n1", groups=1) as world:
        work(world, 3, partitions=1)
        world.carry_out(lambda client: client.delete_queue("jobs"))
        work(world, 1, partitions=1)
        archive(world, store)
        source, directories, _ = save_both(world, store, tmp_path)
    newer = export(source, tmp_path / "newer")
    [warning] = newer.warnings
    assert export(directories, tmp_path / "newer").warnings == [warning.partition(";")[0]]
    until = warning.partition("--until ")[2].split()[0]
    older = export(source, tmp_path / "older", until=until)
    assert (older.messages, newer.messages) == (3, 1)
    assert older.warnings == export(source, tmp_path / "newer", since=until).warnings == []


@pytest.mark.parametrize("kind", ["archive", "directories"])
def test_an_export_does_not_pass_over_the_messages_that_reuse_its_offsets_after_a_restore(tmp_path, kind):
    store = MemoryStore()
    root = tmp_path / "export"
    with ServerCluster("n1", groups=1) as world:
        work(world, 1, "kept", partitions=1)
        work(world, 3, partitions=1)
        archive(world, store)
        export(getattr(save_both(world, store, tmp_path / "before"), kind), root)
    # The same seed gives a cluster with the same id, like one that was put back to before "jobs" was created.
    with ServerCluster("n1", groups=1) as restored:
        work(restored, 1, "kept", partitions=1)
        restored.run(20)
        restored.carry_out(lambda client: client.subscribe("kept", "later"))
        archive(restored, store)
        bounds = {"since": contents(store).until // 1_000 / 1_000 + 1} if kind == "archive" else {}
        restored.run(2)
        work(restored, 1, "kept")
        work(restored, 5, partitions=1)
        archive(restored, store)
        source = getattr(save_both(restored, store, tmp_path / "after"), kind)
    with pytest.raises(OffsetOutOfRange, match=r"lost the exported message 2 of queue 'jobs'.*other queues were"):
        export(source, root, **bounds)
    assert {key: len(rows) for key, rows in played(root).items()} == {("kept", 0): 2, ("jobs", 0): 3}
    report = export(source, root, allow_gaps=True, **bounds)
    assert (report.messages, len(report.warnings)) == (2, 1)
    assert export(source, root, **bounds).warnings == []


@pytest.mark.parametrize("change", ["cold storage", "no permission", "no body", "no last row", "no rows", "reordered"])
def test_an_export_continues_with_a_warning_after_a_file_that_cannot_be_compared(tmp_path, monkeypatch, change):
    store = MemoryStore()
    root = tmp_path / "export"
    with ServerCluster("n1", groups=1) as world:
        work(world, 3, partitions=1)
        archive(world, store)
        export(write_store(store, tmp_path / "before"), root)
        work(world, 2)
        archive(world, store)
    [file] = root.rglob("*.parquet")
    rows = pq.ParquetFile(file).read()
    refusals = {"cold storage": InvalidArgument("restore the object"), "no permission": PermissionError(13, "denied")}
    rewritten = {
        "no body": rows.drop_columns("body"),
        "no last row": rows[:-1],
        "no rows": rows[:0],
        "reordered": rows.take([2, 1, 0]),
    }
    if change in refusals:
        monkeypatch.setattr(pq, "ParquetFile", Mock(side_effect=refusals[change]))
    else:
        pq.write_table(rewritten[change], file)
    report = export(write_store(store, tmp_path / "after"), root)
    [warning] = report.warnings
    assert report.messages == 2
    assert warning.startswith("queue 'jobs' was not checked for a restore")


def test_an_archive_parts_from_a_log_whose_other_entries_are_older_than_its_own(tmp_path):
    store = MemoryStore()
    with ServerCluster("n1", groups=1) as restored:
        work(restored, 1, partitions=1)
        restored.run(50)
        work(restored, 5, size=40)
        archive(restored, store)
    unseen_time = contents(store).until // 1_000 / 1_000 + 1
    # The same seed gives a cluster with the same id, like the original that is put back to undo a restore.
    with ServerCluster("n1", groups=1) as original:
        work(original, 1, partitions=1)
        work(original, 2, size=80)
        original.run(100)
        work(original, 1)
        archive(original, store)
        source, directories, _ = save_both(original, store, tmp_path)
        with pytest.raises(MomentOutOfRange, match="another log"):
            finish(original, queue_at(Archive(store), "jobs", time=unseen_time))
    assert export(source, tmp_path / "export", allow_gaps=True).messages == 4
    export(directories, tmp_path / "reference")
    assert exported(tmp_path / "export") == exported(tmp_path / "reference")


def test_the_former_name_of_export_files_still_imports():
    from raftq.spark.pipeline.recordings.export_files import read_manifest

    assert read_manifest is export_files.read_manifest
