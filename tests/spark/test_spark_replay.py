"""Export and replay between two real nodes, with their tasks run in this process."""

import json
import time
from contextlib import nullcontext
from itertools import count

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

import numpy as np
import pyarrow.dataset
from spark_live import KEY, InProcess, TaskKilled, live_cluster, read
from typer.testing import CliRunner

import raftq
from raftq.base import batch
from raftq.base.placement.partitioner import partition_for
from raftq.base.wire.read_requests import StoredBatch
from raftq.cli.main import app
from raftq.errors import Busy, ClusterMismatch, Corrupted
from raftq.spark import task_runner as spark_tasks
from raftq.spark.pipeline import blocks, live, replay_player
from raftq.spark.pipeline.export import export
from raftq.spark.pipeline.recordings import export_files
from raftq.spark.pipeline.replay import replay
from raftq.spark.pipeline.replay_report import LatencyHistogram


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    with live_cluster(tmp_path_factory.mktemp("source")) as running:
        yield running


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    with live_cluster(tmp_path_factory.mktemp("target")) as running:
        yield running


@pytest.fixture(autouse=True)
def no_jvm(monkeypatch):
    monkeypatch.setattr(spark_tasks, "executors", lambda *_: nullcontext(InProcess()))
    monkeypatch.setattr(spark_tasks, "own_session", lambda *_: nullcontext())


def contents(cluster, name):
    return [(each.partition, each.key, each.body, each.headers, each.timestamp) for each in cluster.messages(name)]


def exported(path):
    table = pyarrow.dataset.dataset(path, partitioning="hive").to_table()
    return sorted(map(int, table["body"].to_pylist()))


def kill_at(monkeypatch, owner, method, call):
    original, calls = getattr(owner, method), count(1)

    def dying(*arguments):
        if next(calls) == call:
            raise TaskKilled
        return original(*arguments)

    monkeypatch.setattr(owner, method, dying)
    return calls


def run(*arguments):
    return CliRunner().invoke(app, list(map(str, arguments)), catch_exceptions=False)


@pytest.mark.parametrize("kind", ["cluster", "directories", "export"])
def test_the_target_holds_what_the_source_held(source, target, tmp_path, kind):
    name = source.queue(300, partitions=3, compression="zstd", priorities=3, dedup_window=60, max_messages=9999)
    for _ in range(2):
        headers = {"bytes": b"\xff", "flag": True, "none": None}
        source.client.send(name, b"", headers=headers, priority=2, dedup_id="x", timestamp=5.0)
    export(source.data, tmp_path, queues=[name])
    origin = {"cluster": source.url, "directories": source.data, "export": tmp_path.as_uri()}[kind]
    report = replay(origin, target.url, speed="max", queues=[name])
    assert (report.messages, report.created, report.verified) == (301, [name], True)
    *given, duplicate = sorted(contents(source, name), key=lambda each: not each[2])
    assert sorted(contents(target, name), key=lambda each: not each[2]) == given
    assert duplicate == given[-1]
    made = target.client.describe_queue(name)
    assert (made.ready, made.config["compression"], made.config.get("max_messages")) == (301, "zstd", None)
    priorities = read(target.options(name), live.types.StructType().add("priority", "integer"))
    assert priorities.count({"priority": 2}) == 1


def test_three_replicas_that_stopped_abruptly_give_each_message_once(target, tmp_path):
    with live_cluster(tmp_path, nodes=3) as three:
        name = three.queue(50, partitions=2)
    assert replay(tmp_path, target.url, speed="max", prefix="three-").verified
    assert sorted(target.numbers(f"three-{name}")) == list(range(50))


def test_a_killed_task_resumes_into_a_used_queue_with_other_partitions(source, target, monkeypatch):
    name = source.queue(700, partitions=2)
    target.client.create_queue(name, partitions=5, max_messages=4000)
    target.client.send(name, b"-1")
    kill_at(monkeypatch, replay_player._FlowPublisher, "_send", 3)
    report = replay(source.url, target.url, speed="max", queues=[name], tasks=1)
    assert (report.messages, report.verified) == (700, True)
    assert report.resumed > 0
    messages = target.messages(name)
    for number in range(7):
        key = b"k%d" % number
        assert [(each.partition, int(each.body)) for each in messages if each.key == key] == [
            (partition_for(key, 5), each) for each in range(number, 700, 7)
        ]


@pytest.mark.parametrize(("timing", "speed"), [("log-time", 0.5), ("timestamp", 100)])
def test_relative_timing_is_kept(source, target, timing, speed):
    name = source.queue(partitions=4)
    for number in range(4):
        source.client.send(name, b"%d" % number, key=b"%d" % number, timestamp=1.0 + 30 * number)
        time.sleep(0.15)
    report = replay(source.data, target.url, speed=speed, timing=timing, queues=[name])

    def elapsed(cluster, column):
        found = read(cluster.options(name), live.types.StructType().add(column, "timestamp"))
        times = np.sort([row[column].timestamp() for row in found])
        return times - times[0]

    slack = 0.05 + (report.lag_ms["max"] + report.latency_ms["max"]) / 1000
    wanted = elapsed(source, timing.replace("-", "_")) / speed
    assert elapsed(target, "log_time") == pytest.approx(wanted, abs=slack)


@pytest.mark.parametrize("field", ["bodies", "keys", "headers", "times"])
def test_verification_finds_a_planted_difference(source, target, monkeypatch, field):
    name, original = source.queue(5), replay_player._columns

    def changed(*arguments):
        columns = original(*arguments)
        return columns._replace(**{field: columns.bodies[::-1] if field == "bodies" else None})

    monkeypatch.setattr(replay_player, "_columns", changed)
    done = run("replay", source.url, "--to", target.url, "-q", name, "--speed", "max")
    assert done.exit_code == 1
    assert "differs from the source" in done.stderr


def test_messages_that_the_target_lost_fail_verification(source, target):
    name = source.queue(5, retain="log")

    def progress(text, *_):
        if text.startswith("verifying"):
            target.expire(name)

    report = replay(source.url, target.url, speed="max", queues=[name], progress=progress)
    assert report.verified is False
    assert "holds 0 replayed messages instead of 5; retention" in report.mismatches[0]


def test_encrypted_bodies_stay_encrypted_and_need_no_key(source, target, tmp_path):
    name = source.queue(encrypted=True)
    with raftq.Client(source.url, encryption_keys={name: KEY}) as client:
        client.send(name, b"confidential")
    export(source.url, tmp_path, queues=[name])
    assert b"confidential" not in pyarrow.dataset.dataset(tmp_path).to_table()["body"][0].as_py()
    replay(tmp_path, target.url, speed="max")
    assert [each.body for each in target.messages(name, {name: KEY})] == [b"confidential"]
    target.client.create_queue(f"plain-{name}")
    with pytest.raises(raftq.InvalidArgument, match="encrypted only in the source"):
        replay(tmp_path, target.url, prefix="plain-")


def test_an_export_is_incremental_and_outlives_retention(source, target, tmp_path):
    name = source.queue(20, partitions=2, retain="log")
    assert export(source.data, tmp_path, queues=[name]).messages == 20
    source.expire(name)
    source.fill(name, range(20, 30))
    assert [export(source.url, tmp_path, queues=[name]).messages for _ in "12"] == [10, 0]
    source.fill(name, range(30, 40))
    source.expire(name)
    source.fill(name, [40])
    with pytest.raises(raftq.OffsetOutOfRange, match="--allow-gaps"):
        export(source.url, tmp_path, queues=[name])
    assert export(source.url, tmp_path, queues=[name], allow_gaps=True).skipped == 10
    assert export(source.url, tmp_path, queues=[name]).messages == 0
    assert replay(tmp_path, target.url, speed="max", allow_gaps=True).skipped == 10
    assert exported(tmp_path) == sorted(target.numbers(name)) == [*range(30), 40]


def test_an_export_that_is_ahead_of_its_cluster_is_not_continued(source, tmp_path):
    name = source.queue(3)
    export(source.url, tmp_path, queues=[name])
    # As after a restore, the export has an offset that the cluster is yet to give out.
    [file] = tmp_path.rglob("*.parquet")
    file.rename(file.with_name(f"part-0-{0:020}-{4:020}.parquet"))
    with pytest.raises(raftq.errors.OffsetOutOfRange, match="has lost the exported message 3"):
        export(source.url, tmp_path, queues=[name])


def test_a_retried_export_task_counts_what_its_first_attempt_skipped(source, tmp_path, monkeypatch):
    def twice(executors, task, items):
        once(executors, task, items)
        return once(executors, task, items)

    once = InProcess.map
    monkeypatch.setattr(InProcess, "map", twice)
    name = source.queue(retain="log")
    for first in (0, 7):
        source.fill(name, range(first, first + 5))
        source.expire(name)
        source.fill(name, [first + 5, first + 6])
        report = export(source.url, tmp_path, queues=[name], allow_gaps=True)
        assert (report.messages, report.skipped) == (2, 5)
    assert exported(tmp_path) == [5, 6, 12, 13]


def test_a_late_file_of_an_abandoned_executor_is_removed(source, tmp_path, monkeypatch):
    def with_late_file(executors, task, items):
        once(executors, task, items)
        [path] = tmp_path.rglob("*.parquet")
        unfinished = path.rename(tmp_path / ".late")
        source.client.trim(name, before=2, partition=0)
        results = once(executors, task, items)
        unfinished.rename(path)
        return results

    once = InProcess.map
    monkeypatch.setattr(InProcess, "map", with_late_file)
    name = source.queue(5, retain="log")
    report = export(source.url, tmp_path, queues=[name])
    assert (report.messages, report.skipped) == (3, 2)
    assert exported(tmp_path) == [2, 3, 4]


@pytest.mark.parametrize(("step", "expected"), [("starting Spark", [5, 6]), ("exporting", [])])
def test_a_first_export_starts_at_what_is_retained_when_it_reads(source, tmp_path, step, expected):
    name = source.queue(5, retain="log")

    def progress(text, *_):
        if text == step:
            source.expire(name)
            source.fill(name, [5, 6])

    report = export(source.url, tmp_path, queues=[name], progress=progress)
    assert (report.messages, report.skipped) == (len(expected), 5)
    assert export(source.url, tmp_path, queues=[name]).skipped == 0
    assert exported(tmp_path) == [5, 6]


def test_a_retried_replay_never_skips_other_messages_than_it_stored(source, target, monkeypatch):
    name = source.queue(9)
    played, run = [], replay_player._ReplayPublisher.run

    async def killed_once(self):
        played.append(await run(self))
        if len(played) == 1:
            # As if retention had removed the first five.
            monkeypatch.setattr(blocks, "trim", lambda block, _: block[5:])
            raise TaskKilled
        return played[-1]

    monkeypatch.setattr(replay_player._ReplayPublisher, "run", killed_once)
    with pytest.raises(raftq.OffsetOutOfRange, match="cannot tell where to continue"):
        replay(source.url, target.url, speed="max", queues=[name], allow_gaps=True)


def test_a_killed_export_continues(source, tmp_path, monkeypatch):
    name = source.queue()
    for number in range(5):
        source.fill(name, [number])
    monkeypatch.setattr("raftq.client.reading.queue_reads.READ_BYTES", 1)
    monkeypatch.setattr(export_files, "FILE_BYTES", 1)
    calls = kill_at(monkeypatch, export_files, "_commit", 4)
    assert export(source.url, tmp_path, queues=[name]).messages == 5
    assert next(calls) > 5
    assert exported(tmp_path) == list(range(5))
    assert not list(tmp_path.glob(".raftq-unfinished*"))


def test_files_are_partitioned_by_day(tmp_path):
    data, day = batch.encode([b"1"], queue=1, partition=0), 86_400_000_000
    [block] = blocks.decode([StoredBatch(0, 0, day - 1, data), StoredBatch(0, 1, day, data)])
    writer = export_files.PartWriter(tmp_path, ("q", 0))
    writer.write(block)
    writer.close()
    days = sorted(path.parent.name for path in tmp_path.rglob("*.parquet"))
    assert days == ["date=1970-01-01", "date=1970-01-02"]


@pytest.mark.parametrize("lost", [0, 1, 2])
def test_a_damaged_export_is_never_a_short_replay(source, target, tmp_path, lost):
    name = source.queue()
    for number in range(3):
        source.fill(name, [number])
        export(source.url, tmp_path, queues=[name])
    path = sorted(tmp_path.rglob("*.parquet"))[lost]
    path.write_bytes(path.read_bytes()[:-9])
    with pytest.raises(Corrupted, match=path.name):
        replay(tmp_path, target.url, speed="max")
    path.unlink()
    with pytest.raises(raftq.OffsetOutOfRange, match=f"offsets {lost} to {lost}"):
        replay(tmp_path, target.url, speed="max", prefix="untouched-")
    assert f"untouched-{name}" not in [each.name for each in target.client.list_queues()]


def test_an_export_fits_on_a_fresh_volume(source, target, tmp_path):
    (tmp_path / "lost+found").mkdir(mode=0)
    name = source.queue(1)
    assert export(source.url, tmp_path, queues=[name]).messages == 1
    assert replay(tmp_path, target.url).messages == 1


def test_refusals(source, target, tmp_path):
    name = source.queue(1)
    with pytest.raises(Busy):
        export(source.url, tmp_path, queues=[name], progress=lambda *_: export(source.url, tmp_path))
    for origin in (source.url, source.data, tmp_path):
        with pytest.raises(raftq.QueueNotFound, match="absent"):
            replay(origin, target.url, queues=["absent"])
    with pytest.raises(raftq.InvalidArgument, match="into itself"):
        replay(source.url, source.url, queues=[name])
    with pytest.raises(raftq.InvalidArgument, match="neither empty nor an export"):
        export(source.url, source.data)
    for origin in ("ada:hunter2@a:1", "rafqt://ada:hunter2@a:1"):
        done = run("replay", origin, "--to", target.url, "--tls-ca", "unused.pem")
        assert done.exit_code == 1
        assert "hunter2" not in done.output
    for speed in ("0", "nan", "fast"):
        assert run("replay", tmp_path, "--to", target.url, "--speed", speed).exit_code == 2
    source.client.delete_queue(name, force=True)
    source.client.create_queue(name)
    with pytest.raises(ClusterMismatch, match="recreated"):
        export(source.url, tmp_path, queues=[name])


def test_commands(source, target, tmp_path):
    name, history, plot = source.queue(9), tmp_path / "history", tmp_path / "replay.svg"
    assert "exported 9" in run("export", "--url", source.url, "--to", history, "-q", name).stdout
    url = target.url.replace("//", "//ada:hunter2@")
    report = json.loads(run("replay", history, "--to", url, "--plot", plot, "--json").stdout)
    assert (report["messages"], report["verified"], report["target"]) == (9, True, target.url)
    assert "Behind schedule" in plot.read_text()
    before = target.client.list_queues()
    row = json.loads(run("bench", "--replay", history, "--url", target.url, "--json").stdout)
    assert (row["case"], row["messages"]) == ("replay", 9)
    assert target.client.list_queues() == before


def test_percentiles_are_within_one_percent():
    histogram = LatencyHistogram()
    histogram.record(np.arange(1, 1001) / 1000)
    expected = {"p50": 500, "p90": 900, "p99": 990, "p999": 999, "max": 1000}
    assert histogram.percentiles_ms() == pytest.approx(expected, rel=0.01)


def recreate(cluster, name):
    cluster.client.delete_queue(name, force=True)
    cluster.client.create_queue(name)
    cluster.client.send(name, b"9")


def test_queues_that_disappear_during_an_export_are_warnings(tmp_path):
    def progress(step, *_):
        deleted, recreated = names[:2] if step == "exporting" else names[2:]
        cluster.client.delete_queue(deleted, force=True)
        recreate(cluster, recreated)

    with live_cluster(tmp_path / "data") as cluster:
        names, _ = [cluster.queue(1) for _ in range(4)], cluster.queue(3)
        report = export(cluster.url, tmp_path / "out", progress=progress)
        assert sorted(each.split("'")[1] for each in report.warnings) == sorted(names[:3])
        assert exported(tmp_path / "out") == [0, 1, 2, 9]
        assert export(cluster.url, tmp_path / "out").messages == 1
        recreate(cluster, names[1])
        with pytest.raises(ClusterMismatch, match="moved elsewhere"):
            export(cluster.url, tmp_path / "out")
        (tmp_path / "out" / f"queue_name={names[1]}").rename(tmp_path / "old")
        assert export(cluster.url, tmp_path / "out").messages == 1


@pytest.mark.parametrize(
    ("change", "error", "origin"),
    [
        (recreate, ClusterMismatch, "url"),
        (recreate, ClusterMismatch, "data"),
        (lambda cluster, name: cluster.expire(name), raftq.OffsetOutOfRange, "url"),
        (lambda cluster, name: cluster.client.delete_queue(name, force=True), raftq.QueueNotFound, "url"),
    ],
)
def test_one_queue_fails_after_the_others_are_exported(source, tmp_path, change, error, origin):
    names = bad, good = source.queue(1, retain="log"), source.queue(1)
    out, origin = tmp_path / "out", getattr(source, origin)
    export(origin, out, queues=names)
    source.fill(bad, [5])
    source.fill(good, [1])
    change(source, bad)
    with pytest.raises(error, match=f"{bad}.*other queues were exported"):
        export(origin, out, queues=names)
    assert exported(out) == [0, 0, 1]
