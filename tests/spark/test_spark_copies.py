"""A copy gives its consumers what the source's got, or is refused: by replay from every source, and by the sink."""

import json
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

import pyarrow as pa
import pyarrow.dataset
from pyspark.sql.pandas.types import from_arrow_schema
from spark_live import InProcess, live_cluster, read, shipped
from support.waiting import until
from typer.testing import CliRunner

import raftq
from raftq.cli.main import app
from raftq.spark import task_runner as spark_tasks
from raftq.spark.export_audit.audit_tasks import audit_export
from raftq.spark.pipeline import live
from raftq.spark.pipeline.export import export
from raftq.spark.pipeline.recordings import export_files
from raftq.spark.pipeline.replay import replay
from raftq.spark.pipeline.writing.sink import QueueStreamWriter, QueueWriter
from raftq.spark.source import register

TYPED = {"n": 7, "flag": True, "bytes": b"\xff", "none": None, "text": "7"}
LATER = datetime.now(UTC).replace(microsecond=0) + timedelta(days=40)
SOURCES = ["cluster", "directories", "archive", "backup", "export"]


@pytest.fixture
def cluster(tmp_path):
    with live_cluster(tmp_path / "data") as running:
        yield running


@pytest.fixture(autouse=True)
def no_jvm(monkeypatch):
    monkeypatch.setattr(spark_tasks, "executors", lambda *_: nullcontext(InProcess()))


def run(*arguments):
    done = CliRunner().invoke(app, list(map(str, arguments)), catch_exceptions=False)
    assert done.exit_code == 0, done.output
    return done


def recorded(cluster, kind):
    """Record the cluster as it is now."""
    path = cluster.data.parent / kind
    match kind:
        case "cluster":
            return cluster.url
        case "directories":
            return cluster.data
        case "archive":
            run("archive", path, "--url", cluster.url)
        case "backup":
            run("backup", "create", path, "--url", cluster.url)
        case "export":
            export(cluster.url, path)
    return path


def with_options(cluster):
    name = cluster.queue(priorities=3)
    cluster.client.send(name, b"plain", headers=TYPED)
    cluster.client.send(name, b"urgent", priority=2)
    cluster.client.send(name, b"delayed", delay="30d")
    cluster.client.send(name, b"scheduled", deliver_at=LATER)
    return name


def received(cluster, name):
    return [bytes(each.body) for each in cluster.client.receive(name, max_messages=100, wait=5)]


def assert_copied(cluster, name, copy):
    def due(queue):
        return [row["deliver_at"] for row in read(cluster.options(queue))]

    [_, _, delayed, scheduled] = due(name)
    assert scheduled == LATER
    assert abs(delayed - datetime.now(UTC) - timedelta(days=30)) < timedelta(hours=1)
    assert due(copy) == [None, None, delayed, LATER]
    assert cluster.messages(copy)[0].headers == TYPED
    assert cluster.client.describe_queue(copy).delayed == 2
    assert received(cluster, copy) == [b"urgent", b"plain"]


def rows_of(cluster, name):
    reader = live.LiveReader(cluster.options(name), live.SCHEMA)
    return pa.concat_batches([rows for task in reader.partitions() for rows in reader.read(task)])


def write(cluster, name, rows, **options):
    writer = shipped(QueueWriter(cluster.options(name, writeId="job", **options), from_arrow_schema(rows.schema)))
    writer.commit([writer.write_task(iter([rows]), "job", 0, 0)])


def exported(root, *columns):
    rows = pyarrow.dataset.dataset(root, partitioning="hive").to_table().sort_by("offset")
    return [tuple(row.values()) for row in rows.select(columns).to_pylist()]


def with_hidden(cluster):
    """A log whose consumers get the offsets 1 and 4."""
    name, client = cluster.queue(retain="log", index_keys=True, dedup_window="1h"), cluster.client
    client.send(name, b"erased", key=b"erased")
    client.send_many(name, [b"1", b"duplicate"], dedup_id=["a", "a"])
    client.cancel(name, client.send(name, b"cancelled", delay="1d"))
    client.send_many(name, [b"4", b"duplicate"], dedup_id=["b", "b"])
    client.delete_key(name, b"erased")
    return name


@pytest.mark.parametrize("kind", SOURCES)
def test_exports_and_replays_have_only_what_consumers_get(cluster, tmp_path, kind):
    name, root = with_hidden(cluster), tmp_path / "out"
    source = recorded(cluster, kind)
    report = export(source, root)
    assert (report.messages, report.queues[0].files, report.skipped, report.warnings) == (2, 1, 0, [])
    assert exported(root, "offset", "body") == [(1, b"1"), (4, b"4")]
    assert export(source, root).messages == 0
    for prefix, origin in (("direct-", source), ("exported-", root)):
        report = replay(origin, cluster.url, speed="max", queues=[name], prefix=prefix)
        assert (report.messages, report.skipped, report.verified) == (2, 0, True)
        assert cluster.numbers(prefix + name) == [1, 4]
    cluster.client.send(name, b"6")
    assert export(cluster.url, root, queues=[name]).queues[0].total_messages == 3


@pytest.mark.parametrize("kind", ["cluster", "archive"])
def test_a_physical_export_says_what_each_row_is_and_stays_physical(cluster, tmp_path, kind):
    with_hidden(cluster)
    source, root = recorded(cluster, kind), tmp_path / "out"
    run("export", source, "--to", root, "--physical")
    kinds = ["erased", "message", "duplicate", "cancelled", "message", "duplicate"]
    assert exported(root, "offset", "kind") == list(enumerate(kinds))[kind == "cluster" :]
    with pytest.raises(raftq.InvalidArgument, match="exported with --physical"):
        export(source, root)
    with pytest.raises(raftq.InvalidArgument, match="is a physical export"):
        replay(root, cluster.url, prefix="copy-")


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_an_archive_gives_superseded_values_but_none_of_an_erased_key(cluster, tmp_path, monkeypatch, is_interrupted):
    name, root = cluster.queue(retain="log", index_keys=True, keep_last=1), tmp_path / "out"
    for number, key in enumerate(b"kekek"):
        cluster.client.send(name, b"%d" % number, key=bytes([key]))
    until(lambda: cluster.numbers(name) == [3, 4])
    cluster.client.delete_key(name, b"e")
    source = recorded(cluster, "archive")
    if is_interrupted:
        with monkeypatch.context() as patch:
            write = export_files.write_manifest
            # The run ends before it has noted what its tasks left out.
            patch.setattr(export_files, "write_manifest", lambda *args: any(root.rglob("*.parquet")) or write(*args))
            export(source, root)
    assert export(source, root).queues[0].total_messages == 3
    assert exported(root, "body") == [(b"0",), (b"2",), (b"4",)]
    for prefix, origin in (("direct-", source), ("exported-", root)):
        cluster.client.create_queue(prefix + name)
        assert replay(origin, cluster.url, speed="max", queues=[name], prefix=prefix).verified
        assert cluster.numbers(prefix + name) == [0, 2, 4]


@pytest.mark.parametrize("kind", SOURCES)
def test_a_replay_keeps_due_times_priorities_and_the_types_of_headers(cluster, kind):
    name = with_options(cluster)
    assert replay(recorded(cluster, kind), cluster.url, speed="max", prefix="copy-").verified
    assert_copied(cluster, name, f"copy-{name}")


@pytest.mark.parametrize(
    ("options", "lost"), [({"priorities": 2}, "priority 2"), ({"ordering": "timestamp"}, "not due yet")]
)
def test_a_replay_publishes_nothing_to_a_queue_that_would_lose_an_option(cluster, options, lost):
    name = cluster.queue(5, priorities=3)
    cluster.client.create_queue(f"copy-{name}", **options)
    cluster.client.send(name, b"5", delay=0.001)
    replay(cluster.url, cluster.url, speed="max", queues=[name], prefix="copy-", verify=False)
    cluster.client.send(name, b"6", **({"priority": 2} if "priorities" in options else {"delay": "1d"}))
    with pytest.raises(raftq.InvalidArgument, match=lost):
        replay(cluster.url, cluster.url, speed="max", queues=[name], prefix="copy-")
    assert cluster.numbers(f"copy-{name}") == list(range(6))


def test_a_replay_keeps_the_delay_of_a_queue_in_one_that_has_none(cluster):
    name = cluster.queue(3, delay="1d")
    cluster.client.create_queue(f"copy-{name}")
    assert replay(cluster.url, cluster.url, speed="max", queues=[name], prefix="copy-").verified
    assert cluster.client.describe_queue(f"copy-{name}").delayed == 3


def with_changing_delay(cluster):
    """A queue whose messages are due after 30, 2, 0, 10 and 0 days."""
    name, client = cluster.queue(partitions=1, delay="30d"), cluster.client
    client.send_many(name, [b"0", b"1"], delay=[0, "2d"])
    for delay in (0, "10d", 0):
        client.update_queue(name, delay=delay)
        client.send(name, b"2")
    return name


def due_times(cluster, name):
    return [row["deliver_at"] for row in read(cluster.options(name))]


def test_the_sink_keeps_the_delay_that_a_queue_gave_each_message(cluster):
    name, copy = with_changing_delay(cluster), cluster.queue(partitions=1)
    write(cluster, copy, rows_of(cluster, name))
    assert cluster.client.describe_queue(copy).delayed == 3
    days = [each and round((each - LATER) / timedelta(days=1)) + 40 for each in due_times(cluster, copy)]
    assert days == [30, 2, None, 10, None]


@pytest.mark.parametrize("kind", SOURCES)
def test_exports_and_replays_keep_the_delay_that_a_queue_gave_each_message(cluster, tmp_path, kind):
    name = with_changing_delay(cluster)
    source = recorded(cluster, kind)
    assert replay(source, cluster.url, speed="max", queues=[name], prefix="copy-").verified
    assert cluster.client.describe_queue(f"copy-{name}").delayed == 3
    assert due_times(cluster, f"copy-{name}") == due_times(cluster, name)
    export(source, tmp_path / "out", queues=[name])
    assert [due for (due,) in exported(tmp_path / "out", "deliver_at")] == due_times(cluster, name)
    assert audit_export(tmp_path / "out", cluster.url).verdict == "passed"


@pytest.mark.parametrize("kind", SOURCES)
def test_a_replay_does_not_delay_what_was_sent_before_the_queue_had_a_delay(cluster, kind):
    name = cluster.queue(1, partitions=1)
    cluster.client.update_queue(name, delay="30d")
    cluster.client.send(name, b"1")
    assert replay(recorded(cluster, kind), cluster.url, speed="max", queues=[name], prefix="copy-").verified
    copy = cluster.client.describe_queue(f"copy-{name}")
    assert (copy.ready, copy.delayed) == (1, 1)


@pytest.mark.parametrize("kind", SOURCES)
def test_a_replay_runs_into_its_own_source_only_if_asked(cluster, kind):
    name = cluster.queue(3)
    source = recorded(cluster, kind)
    with pytest.raises(raftq.InvalidArgument, match="into itself"):
        replay(source, cluster.url, speed="max", into_source=kind == "cluster")
    assert cluster.numbers(name) == [0, 1, 2]
    if kind in {"export", "archive", "backup"}:
        run("replay", source, "--to", cluster.url, "--speed", "max", "--into-source")
        assert cluster.numbers(name) == [0, 1, 2] * 2


@pytest.mark.parametrize("kind", ["cluster", "archive", "export"])
def test_a_replay_does_not_run_into_a_restored_copy_of_its_source(cluster, tmp_path, kind):
    name, other = cluster.queue(3, retain="log"), cluster.queue(retain="log")
    cluster.fill(other, [7, 8])
    backup, source = recorded(cluster, "backup"), recorded(cluster, kind)
    with live_cluster(tmp_path / "restored") as restored:
        run("backup", "restore", backup, "--url", restored.url)
        with pytest.raises(raftq.InvalidArgument, match="restored copy of the source"):
            replay(source, restored.url, speed="max", queues=[name])
        assert restored.numbers(name) == [0, 1, 2]
        cluster.client.delete_queue(other, force=True)
        cluster.client.create_queue(other)
        cluster.fill(other, [9])
        assert replay(cluster.url, restored.url, speed="max", queues=[other]).verified


@pytest.mark.parametrize("kind", ["cluster", "directories", "backup"])
def test_replays_and_exports_leave_out_what_was_trimmed(cluster, tmp_path, kind):
    name = cluster.queue(partitions=1, retain="log")
    cluster.client.send(name, b"0")
    cluster.client.send_many(name, [b"1", b"2"])
    cluster.client.trim(name, 2, force=True)
    source = recorded(cluster, kind)
    report = replay(source, cluster.url, speed="max", queues=[name], prefix="copy-")
    assert (report.messages, report.skipped, report.verified) == (1, 2, True)
    assert cluster.numbers(f"copy-{name}") == [2]
    export(source, tmp_path / "out", queues=[name])
    assert exported(tmp_path / "out", "offset") == [(2,)]


@pytest.mark.parametrize("deleted", [None, b"0", b"3"])
def test_a_trim_inside_a_batch_is_a_loss_to_whoever_wants_what_it_has_passed(cluster, deleted):
    name, client = cluster.queue(partitions=1, retain="log", index_keys=True), cluster.client
    keys = [b"0", b"1", b"2", b"3", b"4"]
    client.send_many(name, keys, keys=keys)
    if deleted:
        client.delete_key(name, deleted)
    client.trim(name, 2, force=True)
    left = [key for key in keys[2:] if key != deleted]
    options = cluster.options(name, startingOffsets=json.dumps({name: {"0": 0}}))
    with pytest.raises(raftq.OffsetOutOfRange, match="offsets 0 to 1 "):
        read(options)
    with pytest.warns(UserWarning, match="offsets 0 to 1 "):
        assert [row["body"] for row in read(options | {"failOnDataLoss": "false"})] == left
    assert [row["body"] for row in read(cluster.options(name))] == left


def test_a_prefix_does_not_lead_a_replay_into_another_queue_of_its_source(cluster):
    name = cluster.queue(3)
    cluster.client.create_queue(f"copy-{name}")
    with pytest.raises(raftq.InvalidArgument, match=f"'copy-{name}' would be replayed into itself"):
        replay(cluster.url, cluster.url, speed="max", prefix="copy-")


def test_spark_copies_a_queue_with_the_default_columns(cluster, spark):
    register(spark)
    name, copy = with_options(cluster), cluster.queue(priorities=3)
    rows = spark.read.format("raftq").load(**cluster.options(name))
    rows.write.save(format="raftq", mode="append", **cluster.options(copy))
    assert_copied(cluster, name, copy)


@pytest.mark.parametrize(
    ("options", "dropped", "lost"),
    [({}, "deliver_at", "priority 2"), ({"ordering": "timestamp"}, "priority", "not due")],
)
def test_the_sink_refuses_a_queue_that_would_lose_an_option(cluster, options, dropped, lost):
    rows, copy = rows_of(cluster, with_options(cluster)), cluster.queue(**options)
    with pytest.raises(raftq.InvalidArgument, match=lost):
        write(cluster, copy, rows.drop_columns(dropped))
    assert cluster.messages(copy) == []
    write(cluster, copy, rows.drop_columns(["priority", "deliver_at"]))
    assert len(cluster.messages(copy)) == 4


def test_only_unchanged_headers_get_their_types_back(cluster):
    rows = rows_of(cluster, with_options(cluster))[:1]
    changed = pa.array([{"n": "8", "flag": "true", "new": "1"}], rows["headers"].type)
    cases = [
        (rows.drop_columns("headers").append_column("headers", changed), {"n": "8", "flag": True, "new": "1"}),
        (rows.drop_columns("headers"), {}),
    ]
    for given, expected in cases:
        write(cluster, copy := cluster.queue(), given)
        assert dict(cluster.messages(copy)[0].headers) == expected


def test_the_sink_refuses_text_that_a_filter_wants_with_its_type(cluster):
    rows, copy = rows_of(cluster, with_options(cluster)).select(["body", "headers"]), cluster.queue()
    cluster.client.subscribe(copy, "sevens", filter={"n": 7})
    with pytest.raises(raftq.InvalidArgument, match="keep the source's column raw_headers"):
        write(cluster, copy, rows)
    assert cluster.messages(copy) == []


def test_a_repeated_write_tells_rows_apart_by_their_options(cluster):
    def rows(*options):
        priorities, times = zip(*options, strict=True)
        due = pa.array(times, pa.timestamp("us", tz="UTC"))
        return pa.record_batch({"body": ["same"] * len(options), "priority": priorities, "deliver_at": due})

    name, options = cluster.queue(priorities=2), [(0, None), (1, None), (0, LATER)]
    write(cluster, name, rows(*options[:1]))
    for _ in range(2):
        write(cluster, name, rows(*reversed(options)))
    stored = [(row["priority"], row["deliver_at"]) for row in read(cluster.options(name))]
    assert stored == [options[0], options[2], options[1]]


def test_a_due_time_in_1970_is_no_delay(cluster):
    name, due = cluster.queue(), pa.array([86_400 * 10**6], pa.timestamp("us", tz="UTC"))
    write(cluster, name, pa.record_batch({"body": ["old"], "deliver_at": due, "priority": ["ignored"]}))
    assert received(cluster, name) == [b"old"]


@pytest.mark.parametrize("writer", [QueueWriter, QueueStreamWriter])
def test_the_sink_refuses_an_unknown_option(cluster, writer):
    with pytest.raises(raftq.InvalidArgument, match=r"'idempotant'.*'idempotent'"):
        writer(cluster.options(cluster.queue(), idempotant="false"), live.SCHEMA)
