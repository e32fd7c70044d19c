"""Spark jobs, audits and histories after a cluster has gone back, so that its partitions have jumped. No JVM runs."""

import asyncio
import json
import shutil
from contextlib import ExitStack, contextmanager, nullcontext
from types import SimpleNamespace

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

import numpy as np
import pyarrow.dataset
from pyspark.sql.types import StringType, StructField, StructType
from spark_incident_site import analyzed_without_spark
from spark_live import InProcess, live_cluster, read, rows_of
from typer.testing import CliRunner

import raftq
from raftq.base.jumps import FIRST_FLOOR, Jumps
from raftq.base.limits import MAX_PARTITIONS
from raftq.broker.queue.administration import jumping
from raftq.cli.main import app
from raftq.errors import ClusterMismatch, OffsetOutOfRange
from raftq.federation.member_client import ClusterClient
from raftq.federation.mirrors.queue_mirror import Mirror
from raftq.past.files import Files
from raftq.past.lives import history
from raftq.spark import task_runner as spark_tasks
from raftq.spark.audits import offset_audit
from raftq.spark.audits.tally import FindingTally
from raftq.spark.cluster_connection import Connection
from raftq.spark.pipeline import live
from raftq.spark.pipeline.export import export
from raftq.spark.pipeline.mirror_audit import MirrorReport, audit_mirror
from raftq.spark.pipeline.replay import replay
from raftq.spark.pipeline.writing import write_history
from raftq.spark.pipeline.writing.sink import QueueWriter
from raftq.spark.run import audit

OLD, LOST, NEW = range(5), range(5, 8), range(10, 14)
"""The numbers in the bodies that survive, that are lost, and that follow the jump."""
KINDS = ["cluster", "directory", "backup", "archive"]


@contextmanager
def without_jvm():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(spark_tasks, "executors", lambda *_: nullcontext(InProcess()))
        patch.setattr(spark_tasks, "own_session", lambda *_: nullcontext())
        yield


def command(*words):
    result = CliRunner().invoke(app, list(map(str, words)))
    assert result.exit_code == 0, result.output
    return result.output


def send(url, numbers, ledger, queue="orders"):
    with raftq.Client(url, ledger=ledger) as client:
        return [client.send(queue, b"%d" % number).offset for number in numbers]


def micro_batch(url, start=None, **options):
    """Start a stream at a checkpoint. Returns the next checkpoint, and the numbers that it has read."""
    reader = live.LiveStreamReader({"servers": url, "queue": "orders", **options}, live.SCHEMA)
    try:
        start = start or reader.initialOffset()
        end = json.loads(json.dumps(reader.latestOffset(start, reader.getDefaultReadLimit())))
        return end, [int(row["body"]) for row in rows_of(reader, reader.partitions(start, end))]
    finally:
        reader.stop()


def exported(root):
    rows = pyarrow.dataset.dataset(root).to_table().sort_by("offset")
    return list(map(int, rows["body"].to_pylist()))


def violations(report):
    return [each for summary in report.audits for each in summary.findings if not each.is_note]


@pytest.fixture(scope="module", params=["directories", "new cluster"])
def world(request, tmp_path_factory):
    """A cluster that has lost `LOST`, with the checkpoints and exports from before and from the lost time."""
    root = tmp_path_factory.mktemp("jumps")
    data = root / "data"
    found = SimpleNamespace(root=root, way=request.param, checkpoints={})

    def remember(name, url):
        found.checkpoints[name], _ = micro_batch(url)
        export(url, root / name)

    with without_jvm(), ExitStack() as stack:
        with live_cluster(data) as first:
            first.client.create_queue("orders", retain="log")
            first.client.subscribe("orders", "early")
            send(first.url, OLD[:3], root / "old.jsonl")
            remember("behind", first.url)
            send(first.url, OLD[3:], root / "old.jsonl")
            remember("at the end", first.url)
            command("backup", "create", root / "saved", "--url", first.url)
        shutil.copytree(data, root / "copy")
        with live_cluster(data) as second:
            send(second.url, LOST, root / "lost.jsonl")
            remember("lost", second.url)
        shutil.rmtree(data)
        if request.param == "directories":
            shutil.copytree(root / "copy", data)
            command("cluster", "restored", *data.iterdir())
        found.cluster = cluster = stack.enter_context(live_cluster(data))
        if request.param == "new cluster":
            command("backup", "restore", root / "saved", "--url", cluster.url)
        found.new = send(cluster.url, NEW, root / "new.jsonl")
        assert found.new[0] > FIRST_FLOOR
        cluster.client.subscribe("orders", "late", start="earliest")
        for name in "fresh", "deleted":
            cluster.client.create_queue(name)
            send(cluster.url, NEW, root / "new.jsonl", name)
        cluster.client.delete_queue("deleted", force=True)
        command("backup", "create", root / "backup", "--url", cluster.url)
        command("archive", root / "archive", "--url", cluster.url)
        found.url = cluster.url
        found.sources = dict(zip(KINDS, (cluster.url, data, root / "backup", root / "archive"), strict=True))
        yield found


@pytest.mark.parametrize("kind", KINDS)
def test_the_audits_pass_and_count_only_messages(world, kind):
    source = {"url": world.url} if kind == "cluster" else {"directories": world.sources[kind]}
    report = audit(**source, ledger=world.root / "new.jsonl", engine="in-process")
    assert violations(report) == []
    stored = {(each.queue_name, each.subscription): each.stored for each in report.balance}
    if kind != "backup":
        assert stored["orders", "early"] == stored["orders", "late"] == len(OLD) + len(NEW)
        assert stored["fresh", "default"] == len(NEW)


@pytest.mark.parametrize("kind", KINDS[1:])
def test_a_receipt_from_the_lost_time_is_missing(world, kind):
    report = audit(world.sources[kind], ledger=world.root / "lost.jsonl", engine="in-process")
    assert report.verdict != "passed"
    if world.way == "directories":  # Otherwise the ledger is another cluster's.
        assert [(each.audit, each.offset) for each in violations(report)] == [("acknowledged", n) for n in LOST]


@pytest.mark.parametrize(("swallowed", "beyond", "finding"), [(1, 0, "gone without a reason"), (0, 1, "other jumps")])
def test_the_books_find_a_wrong_jump(tmp_path, monkeypatch, swallowed, beyond, finding):
    def wrong_jump(state, partition, floor):
        end = partition.next_offset
        jump(state, partition, floor + beyond)
        if swallowed:
            partition.subscriptions["default"].pass_jump(end - swallowed, end)

    jump = jumping.jump
    monkeypatch.setattr(jumping, "jump", wrong_jump)
    data = tmp_path / "data"
    with live_cluster(data) as cluster:
        cluster.client.create_queue("orders")
        send(cluster.url, OLD, tmp_path / "ledger.jsonl")
    command("cluster", "restored", *data.iterdir())
    with live_cluster(data) as cluster:
        send(cluster.url, NEW, tmp_path / "ledger.jsonl")
    report = audit(data, engine="in-process", only=["balance"])
    assert any(finding in each.detail for each in violations(report))


def test_an_analysis_counts_only_messages(world):
    report = analyzed_without_spark(world.sources["archive"])
    waiting = {(each.queue_name, each.subscription): each.waiting for each in report.balance}
    assert (waiting["orders", "early"], waiting["fresh", "default"]) == (len(OLD) + len(NEW), len(NEW))


def test_a_lost_offset_has_no_history(world):
    def events(offset):
        return asyncio.run(history(Files(world.sources["directory"]), "orders", offset))

    assert events(world.new[0])[0].what == "published"
    with pytest.raises(OffsetOutOfRange) as raised:
        events(LOST[0])
    assert raised.value.reason == "lost_history"


def test_a_batch_read_divides_messages_and_refuses_a_lost_start(world):
    def numbers(start, **more):
        options = world.cluster.options("orders", startingOffsets=json.dumps({"orders": {"0": start}}), **more)
        return [int(row["body"]) for row in read(options)]

    reader = live.LiveReader(world.cluster.options("orders", minPartitions="3"), live.SCHEMA)
    assert [len(rows_of(reader, [task])) for task in reader.partitions()] == [3, 3, 3]
    assert numbers(0) == [*OLD, *NEW]
    assert numbers(OLD.stop) == [*NEW]
    with pytest.raises(OffsetOutOfRange, match="lost history"):
        numbers(OLD.stop + 1)
    with pytest.warns(UserWarning, match="lost history"):
        assert numbers(OLD.stop + 1, failOnDataLoss="false") == [*NEW]


@pytest.mark.parametrize(("name", "unread"), [("behind", OLD[3:]), ("at the end", [])])
def test_a_stream_in_the_surviving_history_goes_on_with_full_micro_batches(world, name, unread):
    checkpoint, expected = world.checkpoints[name], [*unread, *NEW]
    for at in 0, 3, 6:
        checkpoint, found = micro_batch(world.url, checkpoint, maxOffsetsPerTrigger="3")
        assert found == expected[at : at + 3]


def test_a_stream_from_the_lost_time_fails_until_the_loss_is_accepted(world):
    lost = world.checkpoints["lost"]
    with pytest.raises(OffsetOutOfRange, match=r"lost history.*failOnDataLoss"):
        micro_batch(world.url, lost)
    with pytest.warns(UserWarning, match="lost history"):
        checkpoint, found = micro_batch(world.url, lost, failOnDataLoss="false")
    assert found == [*NEW]
    assert micro_batch(world.url, checkpoint) == (checkpoint, [])


def test_an_unfinished_micro_batch_from_the_lost_time_fails(world):
    reader = live.LiveStreamReader(world.cluster.options("orders"), live.SCHEMA)
    with pytest.raises(OffsetOutOfRange, match="lost history"):
        reader.partitions(world.checkpoints["behind"], world.checkpoints["lost"])
    reader.stop()


def test_the_queue_of_an_unrelated_cluster_is_not_continued_because_it_has_jumped(world, tmp_path):
    with live_cluster(tmp_path / "other") as other:
        other.client.create_queue("orders", retain="log")
        send(other.url, OLD[:3], tmp_path / "ledger.jsonl")
        checkpoint, _ = micro_batch(other.url)
        export(other.url, tmp_path / "export")
    with pytest.raises(OffsetOutOfRange, match="not the one in the checkpoint"):
        micro_batch(world.url, checkpoint)
    with pytest.raises(ClusterMismatch):
        export(world.url, tmp_path / "export", queues=["orders"])


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("name", ["new", "behind", "at the end"])
def test_an_export_in_the_surviving_history_goes_on(world, kind, name, tmp_path):
    if name != "new":
        shutil.copytree(world.root / name, tmp_path, dirs_exist_ok=True)
    report = export(world.sources[kind], tmp_path, queues=["orders"])
    assert (report.skipped, report.warnings, report.queues[0].total_messages) == (0, [], len(OLD) + len(NEW))
    assert exported(tmp_path) == [*OLD, *NEW]
    assert export(world.sources[kind], tmp_path, queues=["orders"]).messages == 0


@pytest.mark.parametrize("kind", KINDS)
def test_an_export_from_the_lost_time_fails_until_the_loss_is_accepted(world, kind, tmp_path):
    shutil.copytree(world.root / "lost", tmp_path, dirs_exist_ok=True)
    for _ in range(2):
        with pytest.raises(OffsetOutOfRange, match=r"back to offset 5.*--allow-gaps"):
            export(world.sources[kind], tmp_path, queues=["orders"])
    report = export(world.sources[kind], tmp_path, queues=["orders"], allow_gaps=True)
    assert (report.messages, report.skipped, len(report.warnings)) == (len(NEW), 0, 1)
    assert exported(tmp_path) == [*OLD, *LOST, *NEW]
    assert export(world.sources[kind], tmp_path, queues=["orders"]).warnings == []


@pytest.mark.parametrize("kind", KINDS)
def test_queues_that_began_at_the_floor_are_exported_and_replayed_whole(world, kind, tmp_path):
    report = export(world.sources[kind], tmp_path / "export")
    assert report.skipped == 0
    assert {each.total_messages for each in report.queues if each.name != "orders"} == {len(NEW)}
    with live_cluster(tmp_path / "target") as target:
        for prefix, source in ("a.", world.sources[kind]), ("b.", tmp_path / "export"):
            replayed = replay(source, target.url, speed="max", prefix=prefix)
            assert (replayed.messages, replayed.skipped) == (report.messages, 0)
            assert target.numbers(f"{prefix}orders") == [*OLD, *NEW]


def test_a_repeated_write_finds_its_rows_on_both_sides_of_a_jump(tmp_path):
    def write(cluster, tasks, version=1):
        schema = StructType([StructField("body", StringType())])
        writer = QueueWriter(cluster.options("orders", writeId="job"), schema)
        batches = [pyarrow.record_batch({"body": list(map(str, numbers))}) for numbers in tasks]
        return [writer.write_task(iter([batch]), "job", version, task) for task, batch in enumerate(batches)]

    with live_cluster(tmp_path) as cluster:
        cluster.client.create_queue("orders", retain="log")
        write(cluster, [[0]], version=0)
        write(cluster, [[1], [2]])
    command("cluster", "restored", *tmp_path.iterdir())
    with live_cluster(tmp_path) as cluster:
        write(cluster, [[2, 3], [1, 4]])
        write(cluster, [[4, 1], [3, 2, 5]])
        assert cluster.numbers("orders") == [0, 1, 2, 3, 4, 5]


def test_a_stream_and_an_export_that_read_nothing_between_two_restores_go_on(tmp_path):
    data = tmp_path / "data"
    with live_cluster(data) as cluster:
        cluster.client.create_queue("orders", retain="log")
        send(cluster.url, OLD, tmp_path / "ledger.jsonl")
    shutil.copytree(data, tmp_path / "copy")
    checkpoint, found = None, []
    for numbers in [], NEW:
        shutil.rmtree(data)
        shutil.copytree(tmp_path / "copy", data)
        command("cluster", "restored", *data.iterdir())
        with without_jvm(), live_cluster(data) as cluster:
            send(cluster.url, numbers, tmp_path / "ledger.jsonl")
            checkpoint, more = micro_batch(cluster.url, checkpoint)
            found += more
            assert export(cluster.url, tmp_path / "export").warnings == []
    assert found == exported(tmp_path / "export") == [*OLD, *NEW]


def test_a_mirror_matches_although_both_sides_have_jumped(world, tmp_path):
    async def mirror():
        async with ClusterClient(world.url) as source, ClusterClient(url) as target:
            await Mirror(source, target, "orders", "mirrored").run(once=True)

    with live_cluster(tmp_path):
        pass
    command("cluster", "restored", *tmp_path.iterdir())
    with live_cluster(tmp_path) as cluster:
        url = cluster.url
        asyncio.run(mirror())
        report = audit_mirror(Connection(world.url), Connection(url), "orders", "mirrored")
    assert report == MirrorReport(matched=len(OLD) + len(NEW))


@pytest.mark.parametrize(
    ("jump_index", "start", "missing_from"),
    [(15, FIRST_FLOOR, None), (15, FIRST_FLOOR + 2, FIRST_FLOOR), (5, FIRST_FLOOR, 3)],
    ids=["at the floor", "loss after the jump", "no jump between"],
)
def test_only_a_logged_floor_explains_a_gap(jump_index, start, missing_from):
    series = offset_audit.OffsetSeries(queue=1, partition=0, arrival=0, is_imported=False)
    spans = {series: offset_audit.BatchSpan(first_index=10, start=0, stop=3, last_index=10)}
    span = offset_audit.BatchSpan(first_index=20, start=start, stop=start + 1, last_index=20)
    tally = FindingTally()
    offset_audit.extend(1, spans, series, span, tally, floors=[offset_audit.LoggedFloor(jump_index, FIRST_FLOOR)])
    expected = [] if missing_from is None else [f"offsets {missing_from} to {start - 1} are missing"]
    assert [each.detail for each in tally.findings] == expected


def test_the_position_of_a_stored_row_holds_any_partition_and_offset():
    places = [(0, 2**53 - 2), (1, 0), (MAX_PARTITIONS - 1, 2**53 - 2)]
    positions = np.array([write_history.position(*place) for place in places], np.int64)
    restored = write_history.from_runs(write_history.to_runs(positions))
    assert list(write_history.spans(restored)) == [(number, range(at, at + 1)) for number, at in places]


def test_advancing_counts_only_messages():
    jumps = Jumps.of([(3, 10), (10, 20), (22, 30)])
    assert [jumps.advance(1, count) for count in range(6)] == [1, 2, 3, 21, 22, 31]
    assert [jumps.advance(5, count) for count in range(2)] == [5, 21]
