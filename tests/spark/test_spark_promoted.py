"""Every Spark job finds the one history of a promoted log. The tasks run in this process."""

import asyncio
from contextlib import nullcontext

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

import pyarrow.dataset
from spark_live import InProcess, live_cluster, read, rows_of
from support.promotion_world import INDEXED, promote_beyond_cut, replace_subscriptions
from typer.testing import CliRunner

from raftq.base.jumps import FIRST_FLOOR
from raftq.base.limits import FEATURE_LEVEL, LOWEST_LIVE_LEVEL
from raftq.broker.server.standby_partitions import SkippedOffsets
from raftq.cli.main import app
from raftq.copies.backup.create import create
from raftq.copies.backup.repository import BackupRepository
from raftq.copies.stores.directory_store import DirectoryStore
from raftq.embedded import Node
from raftq.errors import OffsetOutOfRange
from raftq.federation.member_client import ClusterClient
from raftq.federation.mirrors.queue_mirror import Mirror
from raftq.log.host.tuning import Tuning
from raftq.log.storage.disk_space import Sizes
from raftq.spark import task_runner as spark_tasks
from raftq.spark.cluster_connection import Connection
from raftq.spark.logs import machine_replay
from raftq.spark.pipeline.export import export
from raftq.spark.pipeline.mirror_audit import MirrorReport, audit_mirror
from raftq.spark.pipeline.replay import replay
from raftq.spark.run import audit
from raftq.spark.source import RaftqReader
from raftq.spark.table_schemas import schema_of

NEW = 7
"""It stands for the first offset after the promotion, which is the floor from feature level 10."""
HISTORY = {0: b"placed", 1: b"placed", 2: b"paid", NEW: b"cancelled"}
SKIPPING = {"max_feature_level": LOWEST_LIVE_LEVEL}


@pytest.fixture(autouse=True)
def no_jvm(monkeypatch):
    monkeypatch.setattr(spark_tasks, "executors", lambda *_: nullcontext(InProcess()))
    monkeypatch.setattr(spark_tasks, "own_session", lambda *_: nullcontext())


@pytest.fixture(scope="module", params=[LOWEST_LIVE_LEVEL, FEATURE_LEVEL])
def level(request):
    return request.param


@pytest.fixture(scope="module")
def east(tmp_path_factory, level):
    with live_cluster(tmp_path_factory.mktemp("east"), max_feature_level=level) as running:
        yield running


@pytest.fixture(scope="module")
def sources(east, tmp_path_factory, level):
    """The promoted log "orders" as a URL, data directory, backup and log archive. East has its mirror "mirrored"."""
    backup = tmp_path_factory.mktemp("backup")

    async def promote(url):
        async with ClusterClient(east.url) as primary, ClusterClient(url) as standby:
            await promote_beyond_cut(primary, standby, **INDEXED)
            await replace_subscriptions(standby)
            await standby.send("orders", b"cancelled", key=b"a")
            await create(standby, BackupRepository(DirectoryStore(backup)))
            await Mirror(standby, primary, "orders", "mirrored").run(once=True)

    with live_cluster(tmp_path_factory.mktemp("west"), max_feature_level=level) as west:
        asyncio.run(promote(west.url))
        archive = tmp_path_factory.mktemp("archive")
        assert CliRunner().invoke(app, ["archive", str(archive), "--url", west.url]).exit_code == 0
        yield {"cluster": west.url, "directory": west.data, "backup": backup, "archive": archive}


def offset_of(row):
    return NEW if row["offset"] >= FIRST_FLOOR else row["offset"]


def history(rows):
    assert len({row["offset"] for row in rows}) == len(rows)
    return {offset_of(row): row["body"] for row in rows}


@pytest.mark.parametrize(
    ("options", "offsets"),
    [
        ({}, [0, 1, 2, 7]),
        ({"startingOffsets": '{"orders": {"0": 0}}', "minPartitions": "8"}, [0, 1, 2, 7]),
        ({"startingOffsets": '{"orders": {"0": 4}}'}, [7]),
        ({"startingOffsets": '{"orders": {"0": 2}}', "endingOffsets": '{"orders": {"0": 5}}'}, [2]),
    ],
    ids=["all", "split", "from inside", "to inside"],
)
def test_the_source_reports_no_data_loss(sources, level, options, offsets):
    options = {"servers": sources["cluster"], "queue": "orders", **options}
    if level == FEATURE_LEVEL and len(offsets) == 1:  # It names a lost offset.
        with pytest.raises(OffsetOutOfRange, match="lost history"):
            read(options)
        options["failOnDataLoss"] = "false"
    with pytest.warns(UserWarning, match="lost history") if "failOnDataLoss" in options else nullcontext():
        rows = read(options)
    assert history(rows) == {offset: HISTORY[offset] for offset in offsets}


@pytest.mark.parametrize("kind", ["directory", "backup", "archive"])
def test_the_tables_have_skipped_batches_only_among_all_copies(sources, kind):
    def table(name, columns, **more):
        options = {"path": str(sources[kind]), "table": name, "queue": "orders", **more}
        reader = RaftqReader(options, schema_of(name, columns))
        return rows_of(reader, reader.partitions())

    assert history(table("messages", ["offset", "body"])) == HISTORY
    assert len(table("batches", ["chosen"])) == 4
    chosen = [row["chosen"] for row in table("batches", ["chosen"], copies="all")]
    assert (chosen.count(True), chosen.count(False)) == (4, 4)


@pytest.mark.parametrize("kind", ["cluster", "directory", "backup", "archive"])
def test_an_export_and_its_replay_have_no_gap(sources, east, kind, tmp_path):
    report = export(sources[kind], tmp_path, queues=["orders"])
    assert (report.messages, report.skipped) == (4, 0)
    assert history(pyarrow.dataset.dataset(tmp_path).to_table().to_pylist()) == HISTORY
    assert export(sources[kind], tmp_path, queues=["orders"]).messages == 0
    for prefix, source in (f"{kind}.", sources[kind]), (f"exported-{kind}.", tmp_path):
        replayed = replay(source, east.url, speed="max", queues=["orders"], prefix=prefix)
        assert (replayed.messages, replayed.skipped) == (4, 0)
        assert [each.body for each in east.messages(f"{prefix}orders")] == [*HISTORY.values()]


@pytest.mark.parametrize("kind", ["cluster", "directory", "backup", "archive"])
def test_since_is_inclusive_and_until_is_exclusive(sources, kind):
    def offsets(**bounds):
        if kind == "cluster":
            rows = read({"servers": sources[kind], "queue": "orders", **bounds})
        else:
            rows = table(sources[kind], **bounds)
        return sorted(map(offset_of, rows))

    def table(path, **bounds):
        options = {"path": str(path), "queue": "orders", **bounds}
        reader = RaftqReader(options, schema_of("messages", ["offset", "log_time"]))
        return rows_of(reader, reader.partitions())

    [last] = (row["log_time"] for row in table(sources["directory"]) if offset_of(row) == NEW)
    assert offsets(since=last.isoformat()) == [7]
    assert offsets(since="1d", until=last.isoformat()) == [0, 1, 2]


def test_a_mirror_matches_its_promoted_source(sources, east):
    sides = Connection(sources["cluster"]), Connection(east.url)
    assert audit_mirror(*sides, "orders", "mirrored") == MirrorReport(matched=4)


@pytest.mark.parametrize("record", ["marker", "replay", "jump"])
def test_a_deleted_queue_keeps_its_one_history(tmp_path, monkeypatch, record):
    """Either record is enough: the log may no longer replay that far, and an older node wrote no marker."""

    async def promote_and_delete(url):
        async with ClusterClient(east.url) as primary, ClusterClient(url) as standby:
            await promote_beyond_cut(primary, standby, **INDEXED)
            await standby.send("orders", b"cancelled", key=b"a")
            for client in primary, standby:
                await client.delete_queue("orders", force=True)

    if record == "marker":
        monkeypatch.setattr(machine_replay, "starts", lambda *_: [])
    elif record == "replay":
        monkeypatch.setattr(SkippedOffsets, "record", lambda *_: None)
    options = {} if record == "jump" else SKIPPING
    with live_cluster(tmp_path / "east", **options) as east, live_cluster(tmp_path / "west", **options) as west:
        asyncio.run(promote_and_delete(west.url))
        options = {"path": str(west.data), "table": "messages"}
        reader = RaftqReader(options, schema_of("messages", ["offset", "body"]))
        assert history(rows_of(reader, reader.partitions())) == HISTORY


def test_a_backup_whose_record_an_older_node_has_lost_has_one_history(tmp_path, monkeypatch):
    backup = tmp_path / "backup"

    async def promote(url):
        async with ClusterClient(east.url) as primary, ClusterClient(url) as standby:
            await promote_beyond_cut(primary, standby, **INDEXED)
            await standby.send("orders", b"cancelled", key=b"a")
            await replace_subscriptions(standby)
            await create(standby, BackupRepository(DirectoryStore(backup)))

    monkeypatch.setattr(SkippedOffsets, "record", lambda *_: None)
    with live_cluster(tmp_path / "east", **SKIPPING) as east, live_cluster(tmp_path / "west", **SKIPPING) as west:
        asyncio.run(promote(west.url))
    options = {"path": str(backup), "table": "messages"}
    reader = RaftqReader(options, schema_of("messages", ["offset", "body"]))
    assert history(rows_of(reader, reader.partitions())) == HISTORY
    report = export(backup, tmp_path / "export", queues=["orders"])
    assert (report.messages, report.skipped) == (4, 0)


def test_the_audit_accepts_a_gap_whose_record_an_older_node_has_lost(tmp_path, monkeypatch, level):
    async def promote():
        async with ClusterClient(primary.url) as east, ClusterClient(standby.url) as west:
            await promote_beyond_cut(east, west, has_gap=True, audit_retention=0, **INDEXED)
            await replace_subscriptions(west)

    monkeypatch.setattr(SkippedOffsets, "record", lambda *_: None)
    tuning = Tuning(snapshot_entries=20, sizes=Sizes(segment_bytes_first=32_768, segment_bytes_max=32_768))
    monkeypatch.setattr("raftq.embedded.runtime.read_tuning", lambda *_: tuning)
    options = {"max_feature_level": level}
    with Node(data=tmp_path / "east", **options) as primary, Node(data=tmp_path / "west", **options) as standby:
        asyncio.run(promote())
    report = audit(tmp_path / "west", engine="in-process")
    assert report.verdict == "passed", report.findings
