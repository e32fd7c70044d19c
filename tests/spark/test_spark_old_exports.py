"""An export of 0.9.0 continues and replays.

`tests/compat/export-1adfc8adc.tar.xz` has a node's data and its export, as that release wrote them.
The log `payments` holds:

    0 to 2   a, a, b      one dedup id, each after its window
    3        c            delayed, and cancelled
    4, 5     d, duplicate one dedup id within a longer window; d has priority 1

That release replays the export as d, a, a, b, c.
"""

import json
import tarfile
from contextlib import nullcontext
from pathlib import Path

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

import pyarrow.dataset
from spark_live import InProcess, live_cluster

import raftq
from raftq.spark import task_runner as spark_tasks
from raftq.spark.export_audit.audit_tasks import audit_export
from raftq.spark.pipeline.export import export
from raftq.spark.pipeline.recordings.export_files import MANIFEST, read_manifest
from raftq.spark.pipeline.replay import replay

REPLAYED = [b"d", b"a", b"a", b"b", b"c"]


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    monkeypatch.setattr(spark_tasks, "executors", lambda *_: nullcontext(InProcess()))
    with tarfile.open(Path(__file__).parents[1] / "compat" / "export-1adfc8adc.tar.xz") as packed:
        packed.extractall(tmp_path, filter="data")
    with live_cluster(tmp_path / "data") as running:
        yield running


def replayed(cluster, source, prefix, *, is_verified=True):
    assert replay(source, cluster.url, speed="max", prefix=prefix).verified is is_verified
    return [bytes(each.body) for each in cluster.client.receive(f"{prefix}payments", max_messages=99, wait=5)]


def edit_queue(root, change):
    manifest = json.loads((root / MANIFEST).read_text())
    change(manifest["queues"]["payments"])
    (root / MANIFEST).write_text(json.dumps(manifest))


@pytest.mark.parametrize("was_interrupted", [False, True])
def test_an_export_replays_as_it_did_and_continues_without_duplicates(cluster, tmp_path, was_interrupted):
    root, client = tmp_path / "export", cluster.client
    if was_interrupted:
        edit_queue(root, lambda queue: queue.update(offsets={}))
    assert replayed(cluster, root, "before-") == REPLAYED
    client.update_queue("payments", dedup_window="1d")
    for body in (b"e", b"duplicate"):
        client.send("payments", body, dedup_id="z")
    client.send("payments", b"later", delay="30d")
    [report] = export(cluster.url, root, queues=["payments"]).queues
    # What the interrupted run had not entered yet is judged by this one, which knows that c is cancelled.
    expected = [body for body in REPLAYED if not (was_interrupted and body == b"c")]
    assert (report.messages, report.total_messages) == (2, 6 if was_interrupted else 8)
    assert read_manifest(root).queues["payments"].unfiltered.ends == {0: 6}
    rows = pyarrow.dataset.dataset(root, partitioning="hive").to_table()
    assert sorted(rows["offset"].to_pylist()) == [0, 1, 2, 3, 4, 5, 6, 8]
    proof = audit_export(root, cluster.url)
    counts = [proof.figures[name] for name in ("matched", "duplicate", "cancelled")]
    assert (proof.verdict, proof.is_whole, counts) == ("passed", True, [6, 1, 1])
    export(root, tmp_path / "second")
    assert audit_export(tmp_path / "second", cluster.url).verdict == "passed"
    for source in (root, tmp_path / "second"):
        assert replayed(cluster, source, f"{source.name}-") == [*expected, b"e"]
        assert client.describe_queue(f"{source.name}-payments").delayed == 1
    with pytest.raises(raftq.InvalidArgument, match="does not tell what each of its rows is"):
        export(root, tmp_path / "physical", physical=True)


def test_spark_sees_the_due_times_of_a_continued_export(cluster, tmp_path, spark):
    cluster.client.send("payments", b"later", delay="30d")
    export(cluster.url, tmp_path / "export", queues=["payments"])
    rows = spark.read.parquet(str(tmp_path / "export"))
    assert [row.offset for row in rows.where("deliver_at IS NOT NULL").collect()] == [6]
    assert rows.where("queue_name = 'payments' AND body IS NOT NULL").count() == 7


def test_an_export_that_does_not_record_its_duplicates_is_not_verified(cluster, tmp_path):
    edit_queue(tmp_path / "export", lambda queue: [queue.pop(each) for each in ("discarded", "repeats")])
    assert set(replayed(cluster, tmp_path / "export", "copy-", is_verified=False)) >= set(REPLAYED)
