"""The commands that write to SeaweedFS, with a real node, and Spark's tasks run in this process."""

import asyncio
import io
import json
import os
import tempfile
from contextlib import nullcontext
from itertools import count

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

import pyarrow.parquet as pq
from spark_live import InProcess, live_cluster, rows_of
from support import seaweed
from typer.testing import CliRunner

from raftq.cli.main import app
from raftq.client.environment import real_outside
from raftq.copies.stores.opening import open_store
from raftq.copies.stores.s3_store import S3Store
from raftq.errors import AccessDenied, Busy, Corrupted, InvalidArgument, OffsetOutOfRange
from raftq.spark import task_runner as spark_tasks
from raftq.spark.pipeline.export import export
from raftq.spark.pipeline.recordings import export_files
from raftq.spark.pipeline.recordings.s3_files import LOCKS
from raftq.spark.pipeline.replay import replay
from raftq.spark.source import RaftqReader
from raftq.spark.table_schemas import schema_of


@pytest.fixture(scope="module")
def cluster(s3_endpoint, tmp_path_factory):
    with live_cluster(tmp_path_factory.mktemp("source")) as running:
        yield running


@pytest.fixture(autouse=True)
def _no_jvm(monkeypatch, tmp_path):
    monkeypatch.setattr(spark_tasks, "executors", lambda *_: nullcontext(InProcess()))
    monkeypatch.setattr(spark_tasks, "own_session", lambda *_: nullcontext())
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))


def run(*arguments):
    return CliRunner().invoke(app, list(map(str, arguments)), catch_exceptions=False)


def files(url):
    return sorted(name for name, _ in open_store(url).walk() if name.endswith(".parquet"))


def exported(url):
    tables = [pq.read_table(io.BytesIO(open_store(url).read(name)), use_threads=False) for name in files(url)]
    return sorted(int(body) for table in tables for body in table["body"].to_pylist())


def test_an_export_adds_what_is_new_and_is_replayed(cluster, s3, tmp_path):
    name, url = cluster.queue(50, partitions=2), f"{s3}/a b%"
    export(cluster.url, f"{url}2", queues=[name])
    assert run("export", cluster.url, "--to", url, "--queue", name).exit_code == 0
    cluster.fill(name, range(50, 60))
    report = export(cluster.url, url, queues=[name])
    assert (report.directory, report.messages, report.queues[0].total_messages) == (url, 10, 60)
    assert report.queues[0].bytes > 0
    assert exported(url) == list(range(60))
    assert replay(url, cluster.url, speed="max", prefix="copy-").verified
    assert sorted(cluster.numbers(f"copy-{name}")) == list(range(60))
    assert open_store(url).names(LOCKS) == list(tmp_path.iterdir()) == []


def test_a_log_archive_is_read_exported_and_replayed(cluster, s3):
    name, url = cluster.queue(20, partitions=2), f"{s3}/log"
    assert run("archive", url, "--url", cluster.url).exit_code == 0
    for table in ("events", "messages"):
        reader = RaftqReader({"path": url, "table": table, "queue": name}, schema_of(table))
        partitions = reader.partitions()
        assert len(rows_of(reader, partitions)) == 20
        assert os.environ["AWS_SECRET_ACCESS_KEY"] not in repr(partitions)
    assert export(url, f"{s3}/export", queues=[name]).messages == 20
    assert exported(f"{s3}/export") == list(range(20))
    assert replay(url, cluster.url, speed="max", queues=[name], prefix="archived-").verified
    assert sorted(cluster.numbers(f"archived-{name}")) == list(range(20))


def test_an_interrupted_export_continues_despite_its_lock(cluster, s3, s3_proxy, monkeypatch):
    name, uploads, is_down = cluster.queue(), count(1), False
    for number in range(5):
        cluster.fill(name, [number])
    monkeypatch.setattr("raftq.client.reading.queue_reads.READ_BYTES", 1)
    monkeypatch.setattr(export_files, "FILE_BYTES", 1)

    def failing(_method, path):
        nonlocal is_down
        is_down = is_down or (path.endswith(".parquet") and next(uploads) == 3)
        return seaweed.error(403, "AccessDenied") if is_down else None

    s3_proxy.fault = failing
    with pytest.raises(AccessDenied):
        export(cluster.url, s3, queues=[name])
    s3_proxy.fault = lambda *_: None
    assert (exported(s3), len(open_store(s3).names(LOCKS))) == ([0, 1], 1)
    assert export(cluster.url, s3, queues=[name]).messages == 3
    assert exported(s3) == list(range(5))


def test_one_export_writes_at_a_time(cluster, s3):
    name, store = cluster.queue(1), open_store(s3)

    def second(*_):
        with pytest.raises(Busy, match="is running"):
            export(cluster.url, s3, queues=[name])

    def take_lock(phase, *_):
        if phase == "exporting":
            store.delete_all([f"{LOCKS}/{each}" for each in store.names(LOCKS)])

    with pytest.raises(Busy, match="lost its lock"):
        export(cluster.url, s3, queues=[name], progress=take_lock)
    assert files(s3) == []
    elsewhere = f"{LOCKS}/export-{'0' * 32}"
    store.write(elsewhere, b"%d" % real_outside().clock.wall())
    second()
    store.write(elsewhere, b"0")
    assert export(cluster.url, s3, queues=[name], progress=second).messages == 1


def test_exports_need_no_permission_to_delete(cluster, s3, s3_proxy):
    refusal, name = seaweed.error(403, "AccessDenied"), cluster.queue(1)
    s3_proxy.needs_md5 = True
    s3_proxy.fault = lambda method, _: refusal if method == "DELETE" else None
    for _ in range(2):
        done = run("export", cluster.url, "--to", s3, "--queue", name)
        assert (done.exit_code, "stays behind" in " ".join(done.stderr.split())) == (0, True)
    assert exported(s3) == [0]
    s3_proxy.fault = lambda *_: None
    assert export(cluster.url, s3, queues=[name]).warnings == []
    assert open_store(s3).names(LOCKS) == []


def test_a_prefix_with_other_files_is_refused(cluster, s3):
    open_store(s3).write("photos/a.jpg", b"1")
    with pytest.raises(InvalidArgument, match="neither empty"):
        export(cluster.url, s3, queues=[cluster.queue(1)])


def test_a_damaged_export_is_never_a_short_replay(cluster, s3):
    name, store = cluster.queue(3), open_store(s3)
    export(cluster.url, s3, queues=[name])
    for part in files(s3):
        store.write(part, store.read(part)[:-9])
    with pytest.raises(Corrupted, match="parquet"):
        replay(s3, cluster.url, speed="max", prefix="damaged-")
    store.delete_all(files(s3))
    with pytest.raises(OffsetOutOfRange):
        replay(s3, cluster.url, speed="max", prefix="missing-")


def test_the_backup_commands_never_call_s3_on_the_loop(cluster, s3, monkeypatch):
    name, request = cluster.queue(5), S3Store._request

    def off_the_loop(*arguments):
        assert asyncio._get_running_loop() is None
        return request(*arguments)

    def result(*arguments):
        done = run("backup", arguments[0], s3, *arguments[1:], "--json")
        assert done.exit_code == 0, done.stderr
        return json.loads(done.stdout)

    with monkeypatch.context() as patch:
        patch.setattr(S3Store, "_request", off_the_loop)
        first, second = (result("create", "--url", cluster.url)["backup"] for _ in range(2))
        assert result("prune", "--keep", 1)["deleted"] == [first]
        assert result("list")["backup"] == result("verify")["backup"] == second
        result("restore", "--to", cluster.url, "--queue", name, "--as", "restored")
    assert sorted(cluster.numbers("restored")) == list(range(5))
    assert export(s3, f"{s3}-export", queues=[name]).messages == 5


def test_a_failure_of_s3_does_not_blame_the_cluster(cluster, s3, s3_proxy, monkeypatch):
    s3_proxy.fault = lambda *_: "close"
    monkeypatch.setenv("RAFTQ_S3_TIMEOUT", "0.2")
    done = run("backup", "create", s3, "--url", cluster.url)
    assert (done.exit_code, s3 in done.stderr, "raftq dev" in done.stderr) == (1, True, False)
    assert seaweed.SECRET not in done.output
