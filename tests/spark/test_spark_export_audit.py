"""`raftq audit --export`, with damage planted in the files that real exports and streams have written."""

import json
import random
import shutil
import time
from contextlib import nullcontext
from datetime import UTC, datetime
from types import SimpleNamespace
from unittest.mock import patch

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from spark_live import KEY, InProcess, live_cluster
from support.waiting import until
from typer.testing import CliRunner

import raftq
from raftq.cli.main import app
from raftq.copies.stores.opening import open_store
from raftq.errors import AccessDenied, InvalidArgument, QueueNotFound
from raftq.spark import task_runner as spark_tasks
from raftq.spark.cluster_connection import Connection
from raftq.spark.export_audit import audit_tasks as audit_module
from raftq.spark.export_audit import row_comparison
from raftq.spark.export_audit.audit_tasks import audit_export
from raftq.spark.export_audit.offset_runs import OffsetRuns
from raftq.spark.pipeline import live
from raftq.spark.pipeline.export import export
from raftq.spark.source import register
from raftq.spark.table_schemas import arrow_schema

MANIFEST = "_raftq_export.json"
PROVED = ("rows", "matched", "acknowledged", "confirmed")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with live_cluster(tmp_path_factory.mktemp("source")) as running:
        yield running


def run(*arguments):
    return CliRunner().invoke(app, list(map(str, arguments)), catch_exceptions=False)


def export_to(root, source, *queues, **options):
    with patch.object(spark_tasks, "executors", lambda *_: nullcontext(InProcess())):
        export(source, root, queues=queues, **options)
    return root


def archived(cluster, directory):
    assert run("archive", directory, "--url", cluster.url).exit_code == 0
    return directory


def send(client, name, numbers):
    bodies = [b"%s %d" % (name.encode(), number) for number in numbers]
    client.send_many(name, bodies, keys=[b"k%d" % n for n in numbers], headers=[{"n": n} for n in numbers])


@pytest.fixture(scope="module")
def world(cluster, tmp_path_factory):
    """Two queues of 30 messages, each exported in three files. `times` precede each ten messages."""
    root = tmp_path_factory.mktemp("world")
    names, times = [cluster.queue(partitions=1, retain="log") for _ in range(2)], []
    with raftq.Client(cluster.url, ledger=root / "ledger.jsonl") as client:
        for start in (0, 10, 20):
            times.append(time.time())
            for name in names:
                send(client, name, range(start, start + 10))
            export_to(root / "export", cluster.url, *names)
    sources = {"cluster": cluster.url, "archive": archived(cluster, root / "archive"), "directories": cluster.data}
    return SimpleNamespace(
        export=root / "export", ledger=root / "ledger.jsonl", name=names[0], other=names[1], times=times, **sources
    )


@pytest.fixture
def copy(world, tmp_path):
    return shutil.copytree(world.export, tmp_path / "copy")


def files(root, name):
    return sorted((root / f"queue_name={name}").rglob("*.parquet"), key=lambda path: path.name)


def rewrite(path, change):
    table = pq.ParquetFile(path).read()
    rows = table.to_pylist()
    change(rows)
    pq.write_table(pa.Table.from_pylist(rows, table.schema), path)


def found(report):
    return [(each.kind, each.offset, each.count) for each in report.findings]


def figures(report):
    return {name: count for name, count in report.figures.items() if count}


@pytest.mark.parametrize("source", ["cluster", "archive", "directories"])
def test_a_sound_export_passes(world, source):
    report = audit_export(world.export, getattr(world, source), ledger=world.ledger)
    assert (report.verdict, report.is_whole, report.finding_lines()) == ("passed", True, [])
    assert figures(report) == dict.fromkeys(PROVED, 60)


def move_to_another_day(path):
    (day := path.parent.with_name("date=2001-01-01")).mkdir()
    path.rename(day / path.name)


def flip_a_byte_of_a_body(path):
    names = pq.ParquetFile(path).schema.names
    column = pq.read_metadata(path).row_group(0).column(names.index("body"))
    data = bytearray(path.read_bytes())
    data[column.data_page_offset - 2] ^= 1
    path.write_bytes(data)


def drop_column(path, name):
    pq.write_table(pq.ParquetFile(path).read().drop_columns(name), path)


FILE_DAMAGE = {
    "first file deleted": (lambda own, _: own[0].unlink(), [("missing", 0, 10)]),
    "middle file deleted": (lambda own, _: own[1].unlink(), [("missing", 10, 10)]),
    "last file deleted": (lambda own, _: own[2].unlink(), [("missing", 20, 10)]),
    "queue deleted": (lambda own, _: shutil.rmtree(own[0].parents[1]), [("missing", 0, 30)]),
    "hidden": (lambda own, _: own[1].rename(own[1].with_name("_hidden.parquet")), [("missing", 10, 10)]),
    "doubled": (lambda own, _: shutil.copy(own[1], own[1].with_suffix(".bak")), [("extra", 10, 10)]),
    "overwritten": (lambda own, _: shutil.copy(own[0], own[1]), [("extra", 0, 10), ("missing", 10, 10)]),
    "of another queue": (lambda own, other: shutil.copy(other[1], own[1]), [("changed", 10, 10)]),
    "in another day": (lambda own, _: move_to_another_day(own[1]), [("changed", 10, 10)]),
    "cut short": (lambda own, _: own[1].write_bytes(own[1].read_bytes()[:-9]), [("missing", 10, 10)]),
    "bit flipped": (lambda own, _: flip_a_byte_of_a_body(own[1]), [("missing", 10, 10)]),
    "due times dropped": (lambda own, _: drop_column(own[1], "deliver_at"), []),
    "column dropped": (lambda own, _: drop_column(own[1], "key"), []),
}


@pytest.mark.parametrize("source", ["cluster", "archive"])
@pytest.mark.parametrize("damage", FILE_DAMAGE)
def test_damage_to_a_file_is_named(world, copy, source, damage):
    plant, expected = FILE_DAMAGE[damage]
    plant(files(copy, world.name), files(copy, world.other))
    report = audit_export(copy, getattr(world, source), allow_partial=True)
    assert (report.verdict, found(report)) == ("failed", expected)
    assert {(each.queue_name, each.partition) for each in report.findings} <= {(world.name, 0)}


LONG_AGO = datetime(2001, 1, 1, tzinfo=UTC)
CHANGES = [
    ("body", b"forged"),
    ("body", None),
    ("key", b"forged"),
    ("key", None),
    ("headers", [("n", "14")]),
    ("headers", []),
    ("raw_headers", None),
    ("timestamp", LONG_AGO),
    ("log_time", LONG_AGO),
    ("priority", 3),
    ("deliver_at", LONG_AGO),
    ("dedup_hash", b""),
]


@pytest.mark.parametrize(("column", "value"), CHANGES)
def test_a_changed_value_is_named_with_its_column_and_file(world, copy, column, value):
    path = files(copy, world.name)[1]
    rewrite(path, lambda rows: rows[3].update({column: value}))
    report = audit_export(copy, world.cluster, ledger=world.ledger)
    assert (report.verdict, found(report), report.violations) == ("failed", [("changed", 13, 1)], 1)
    assert report.findings[0].detail == f"another {column} than in the source, in {path.relative_to(copy)}"


ROW_DAMAGE = {
    "deleted": (lambda rows: rows.pop(3), [("missing", 13, 1)]),
    "doubled": (lambda rows: rows.append(rows[3]), [("extra", 13, 1)]),
    "invented": (lambda rows: rows.append(rows[3] | {"offset": 1 << 40}), [("extra", 1 << 40, 1)]),
    "in no partition": (lambda rows: rows.append(rows[3] | {"partition": 7}), [("extra", 13, 1)]),
    "without an offset": (lambda rows: rows.append(rows[3] | {"offset": None}), [("extra", None, 1)]),
    "with a negative offset": (lambda rows: rows.append(rows[3] | {"offset": -1}), [("extra", None, 1)]),
    "renumbered": (lambda rows: rows[3].update(offset=14), [("extra", 14, 1), ("changed", 14, 1), ("missing", 13, 1)]),
}


@pytest.mark.parametrize("damage", ROW_DAMAGE)
def test_damage_to_a_row_is_named(world, copy, damage):
    plant, expected = ROW_DAMAGE[damage]
    rewrite(files(copy, world.name)[1], plant)
    report = audit_export(copy, world.cluster)
    assert (report.verdict, found(report), report.violations) == ("failed", expected, len(expected))


def test_rows_of_a_queue_that_was_not_exported_are_extra(world, copy):
    shutil.copytree(copy / f"queue_name={world.name}", copy / "queue_name=stranger")
    report = audit_export(copy, world.cluster)
    assert (report.verdict, report.figures["extra"]) == ("failed", 30)
    assert audit_export(copy, world.cluster, queues=[world.other]).verdict == "passed"


def test_rows_may_be_in_any_files_and_any_order(world, copy, monkeypatch):
    monkeypatch.setattr(audit_module, "_PIECE_MESSAGES", 7)
    own = files(copy, world.name)
    table = pa.concat_tables(pq.ParquetFile(path).read() for path in own)
    shuffled = table.take(np.random.default_rng(1).permutation(len(table)))
    for number, path in enumerate(own):
        path.unlink()
        pq.write_table(shuffled[10 * number : 10 * number + 10], path.with_name(str(number)), row_group_size=4)
    report = audit_export(copy, world.cluster, ledger=world.ledger)
    assert (report.verdict, report.figures["matched"], report.figures["confirmed"]) == ("passed", 60, 60)


def edit_manifest(root, name, **fields):
    manifest = json.loads((root / MANIFEST).read_text())
    manifest["queues"][name] |= fields
    (root / MANIFEST).write_text(json.dumps(manifest))


def test_the_manifest_excuses_no_message_that_the_source_has(world, copy):
    files(copy, world.name)[1].unlink()
    edit_manifest(copy, world.name, removed={"0": [[10, 20]]})
    assert found(audit_export(copy, world.cluster)) == [("missing", 10, 10)]


def test_times_replace_the_range_of_the_manifest(world, copy):
    first, _, last = files(copy, world.name)
    first.unlink()
    last.unlink()
    assert audit_export(copy, world.cluster, since=world.times[1], until=world.times[2]).verdict == "passed"
    edit_manifest(copy, world.name, offsets={"0": [10, 20]})
    report = audit_export(copy, world.cluster)
    assert (report.verdict, report.figures["outside"]) == ("passed", 20)
    assert "20 messages outside the range" in report.summary_line()
    assert found(audit_export(copy, world.cluster, since=world.times[0])) == [("missing", 0, 10)]
    assert found(audit_export(copy, world.cluster, until=time.time())) == [("missing", 20, 10)]


def test_files_that_nothing_lists_need_times_unless_they_have_everything(world, copy):
    (copy / MANIFEST).unlink()
    assert audit_export(copy, world.cluster).verdict == "passed"
    files(copy, world.name)[0].unlink()
    assert audit_export(copy, world.cluster).verdict == "incomplete"
    assert audit_export(copy, world.cluster, since=world.times[1]).verdict == "passed"


def test_an_older_archive_does_not_prove_newer_rows(cluster, tmp_path):
    name = cluster.queue(5, partitions=1, retain="log")
    archive = archived(cluster, tmp_path / "archive")
    cluster.fill(name, range(5, 8))
    report = audit_export(export_to(tmp_path / "export", cluster.url, name), archive)
    assert (report.verdict, found(report)) == ("incomplete", [("unchecked", 5, 3)])


def test_an_archive_must_reach_the_given_time(world):
    report = audit_export(world.export, world.archive, until=time.time())
    assert (report.verdict, report.figures["matched"]) == ("incomplete", 60)
    report = audit_export(world.export, world.archive, until=world.times[2])
    assert (report.verdict, report.figures["matched"]) == ("passed", 40)


@pytest.fixture
def outlived(cluster, tmp_path):
    """An export of three files, whose messages retention has removed."""
    name, root, ledger = cluster.queue(partitions=1, retain="log"), tmp_path / "export", tmp_path / "ledger.jsonl"
    with raftq.Client(cluster.url, ledger=ledger) as client:
        for start in (0, 5, 10):
            send(client, name, range(start, start + 5))
            export_to(root, cluster.url, name)
    cluster.expire(name)
    return name, root, ledger


def test_an_audit_that_compares_nothing_never_passes(cluster, outlived):
    name, root, _ = outlived
    report = audit_export(root, cluster.url, allow_partial=True)
    assert (report.verdict, found(report)) == ("incomplete", [("unchecked", 0, 15)])
    cluster.client.delete_queue(name)
    report = audit_export(root, cluster.url, allow_partial=True)
    assert (report.verdict, found(report)) == ("incomplete", [("unchecked", 0, 15)])


def test_the_ledger_checks_what_the_source_has_lost(cluster, outlived):
    name, root, ledger = outlived
    cluster.fill(name, [15])
    export_to(root, cluster.url, name)
    report = audit_export(root, cluster.url, ledger=ledger)
    assert report.summary_line().startswith(
        "passed as far as history is held: 1 of 16 rows matched, 15 unchecked, 15 of 15 confirmed by the ledger"
    )
    first, second, *_ = files(root, name)
    rewrite(first, lambda rows: rows[2].update(body=b"forged"))
    second.unlink()
    assert audit_export(root, cluster.url).verdict == "incomplete"
    report = audit_export(root, cluster.url, ledger=ledger)
    assert (report.verdict, found(report)) == ("failed", [("changed", 0, 5), ("missing", 5, 5), ("unchecked", 10, 5)])


def test_a_ledger_that_confirms_nothing_is_no_proof(cluster, world, outlived):
    _, _, ledger = outlived
    assert audit_export(world.export, cluster.url, ledger=ledger, allow_partial=True).verdict == "incomplete"
    ledger.write_text(world.ledger.read_text().replace(cluster.client.status()["cluster"], "ab" * 16))
    assert audit_export(world.export, cluster.url, ledger=ledger).verdict == "failed"


@pytest.mark.parametrize("source", ["cluster", "archive"])
def test_what_was_cancelled_or_erased_since_is_counted_apart(cluster, tmp_path, source):
    client = cluster.client
    name, keyed = (
        cluster.queue(partitions=1, dedup_window="1h"),
        cluster.queue(partitions=1, retain="log", index_keys=True, keep_last=1),
    )
    for body in (b"a", b"a", b"b"):
        client.send(name, body, dedup_id=body.decode())
    before, since = (client.send(name, b"later", delay="1d") for _ in range(2))
    client.cancel(name, [before])
    for key in (b"stays", b"erased before", b"erased since"):
        client.send(keyed, b"value", key=key)
    client.delete_key(keyed, b"erased before")
    root = export_to(tmp_path / "export", cluster.url, name, keyed)
    client.cancel(name, [since])
    client.delete_key(keyed, b"erased since")
    report = audit_export(root, cluster.url if source == "cluster" else archived(cluster, tmp_path / "archive"))
    assert (report.verdict, report.finding_lines()) == ("passed", [])
    assert (report.figures["cancelled"], report.figures["erased"], report.figures["duplicate"]) == (1, 1, 0)


def test_a_row_of_a_key_that_was_erased_before_is_extra_unless_an_interrupted_run_wrote_it(cluster, tmp_path):
    name = cluster.queue(partitions=1, retain="log", index_keys=True)
    for key in (b"first", b"erased", b"last"):
        cluster.client.send(name, b"value", key=key)
    interrupted = export_to(tmp_path / "interrupted", cluster.url, name)
    edit_manifest(interrupted, name, offsets={})
    cluster.client.delete_key(name, b"erased")
    export_to(interrupted, cluster.url, name)
    assert figures(audit_export(interrupted, cluster.url)) == {"rows": 3, "matched": 2, "erased": 1}
    forged = export_to(tmp_path / "forged", cluster.url, name)
    rewrite(files(forged, name)[0], lambda rows: rows.insert(1, rows[0] | {"offset": 1}))
    report = audit_export(forged, cluster.url)
    assert (found(report), figures(report)) == ([("extra", 1, 1)], {"rows": 3, "matched": 2, "extra": 1})


def test_an_archive_without_a_file_of_entries_is_a_gap(world, tmp_path):
    archive = shutil.copytree(world.archive, tmp_path / "archive")
    for path in archive.glob("log-[1-9]*/*.entries"):
        path.unlink()
    assert audit_export(world.export, archive).verdict == "incomplete"


def test_an_archive_keeps_what_was_superseded_and_an_export_need_not(cluster, tmp_path):
    name = cluster.queue(partitions=1, retain="log", index_keys=True, keep_last=1)
    for key in (b"a", b"b", b"b", b"b"):
        cluster.client.send(name, b"value", key=key)
    until(lambda: len(cluster.messages(name)) == 2, every=0.02)
    archive = archived(cluster, tmp_path / "archive")
    of_cluster, of_archive = export_to(tmp_path / "a", cluster.url, name), export_to(tmp_path / "b", archive, name)
    assert figures(audit_export(of_cluster, archive)) == {"rows": 2, "matched": 2}
    assert figures(audit_export(of_archive, archive)) == {"rows": 4, "matched": 4}
    assert figures(audit_export(of_archive, cluster.url)) == {"rows": 4, "matched": 2, "erased": 2}


def write_as_read(cluster, name, path, **options):
    """Write what the source gives to a file, without Spark."""
    schema = live.default_schema(options)
    reader = live.LiveReader(cluster.options(name, **options), schema)
    batches = [batch for task in reader.partitions() for batch in reader.read(task)]
    path.parent.mkdir(exist_ok=True)
    pq.write_table(pa.Table.from_batches(batches, arrow_schema(schema)), path, use_deprecated_int96_timestamps=True)
    return path.parent


def test_a_duplicate_is_extra_unless_its_row_says_so_or_is_old(cluster, tmp_path):
    name = cluster.queue(partitions=1, retain="log", dedup_window="1h")
    for _ in range(3):
        cluster.client.send(name, b"once", dedup_id="1", timestamp=datetime(2500, 1, 1, tzinfo=UTC))
    root = write_as_read(cluster, name, tmp_path / "out" / "part", view="physical")
    assert audit_export(root, cluster.url).verdict == "passed"
    physical = pq.read_table(root / "part", coerce_int96_timestamp_unit="us")
    for table in (physical, physical.drop_columns(["kind", "deliver_at"])):
        pq.write_table(table, root / "part")
        report = audit_export(root, cluster.url)
        assert (report.verdict, figures(report)) == ("passed", {"rows": 3, "matched": 1, "duplicate": 2})
    unmarked = physical.drop_columns("kind")
    pq.write_table(unmarked, root / "part")
    report = audit_export(root, cluster.url)
    assert (found(report), figures(report)) == ([("extra", 1, 2)], {"rows": 3, "matched": 1, "extra": 2})
    pq.write_table(unmarked.append_column("kind", [["duplicate", "duplicate", "message"]]), root / "part")
    assert found(audit_export(root, cluster.url)) == [("extra", 2, 1), ("changed", 0, 1)]


def test_the_ledger_confirms_a_batch_whose_duplicate_was_left_out(cluster, tmp_path):
    name, ledger = cluster.queue(partitions=1, retain="log", dedup_window="1h"), tmp_path / "ledger"
    with raftq.Client(cluster.url, ledger=ledger) as client:
        client.send_many(name, [b"a", b"a", b"b"], dedup_id=["a", "a", "b"])
    root = export_to(tmp_path / "export", cluster.url, name)
    report = audit_export(root, cluster.url, ledger=ledger)
    assert (report.verdict, figures(report)) == ("passed", dict.fromkeys(PROVED, 2))
    report = audit_export(export_to(tmp_path / "physical", cluster.url, name, physical=True), cluster.url)
    assert (report.verdict, figures(report)) == ("passed", {"rows": 3, "matched": 2, "duplicate": 1})


def test_the_ledger_finds_bodies_that_source_and_export_both_have_wrong(world, tmp_path):
    header, first, *rest = world.ledger.read_text().splitlines()
    forged = json.loads(first) | {"digest": 1}
    (ledger := tmp_path / "ledger").write_text("\n".join([header, json.dumps(forged), *rest, ""]))
    report = audit_export(world.export, world.cluster, ledger=ledger)
    assert (report.verdict, found(report), report.figures["confirmed"]) == ("failed", [("changed", 0, 10)], 50)


def test_the_source_is_read_only_in_the_range(world, copy, monkeypatch):
    def compare(settings, tasks):
        read.extend(each.split.held for each in tasks)
        return row_comparison.compare(settings, tasks)

    first, _, last = files(copy, world.name)
    first.unlink()
    last.unlink()
    edit_manifest(copy, world.name, offsets={"0": [10, 20]})
    read = []
    monkeypatch.setattr(audit_module, "_PIECE_MESSAGES", 10)
    monkeypatch.setattr(audit_module, "compare", compare)
    report = audit_export(copy, world.cluster, queues=[world.name])
    assert (report.verdict, report.figures["outside"], read) == ("passed", 20, [range(10, 20)])


def test_an_export_needs_no_key_and_decrypted_rows_do(cluster, tmp_path):
    name = cluster.queue(partitions=1, retain="log", encrypted=True)
    with raftq.Client(cluster.url, encryption_keys={name: KEY}, ledger=tmp_path / "ledger") as client:
        send(client, name, range(3))
    root = export_to(tmp_path / "export", cluster.url, name)
    assert audit_export(root, cluster.url, ledger=tmp_path / "ledger").verdict == "passed"
    root = write_as_read(cluster, name, tmp_path / "out" / "part", encryptionKeys=f"{name}={KEY.hex()}")
    with pytest.raises(AccessDenied):
        audit_export(root, cluster.url)
    with_key = Connection.resolve(cluster.url, encryption_keys={name: KEY})
    assert audit_export(root, with_key).verdict == "passed"
    rewrite(root / "part", lambda rows: rows[1].update(body=b"forged"))
    assert found(audit_export(root, with_key)) == [("changed", 1, 1)]


def test_a_stream_that_has_left_out_a_partition_does_not_pass(cluster, tmp_path):
    name = cluster.queue(40, partitions=2, retain="log")
    part = write_as_read(cluster, name, tmp_path / "out" / "part") / "part"
    pq.write_table(pq.read_table(part, filters=[("partition", "=", 0)]), part)
    (log := part.with_name("_spark_metadata")).mkdir()
    (log / "0").write_text("v1\n" + json.dumps({"path": part.as_uri(), "size": part.stat().st_size}))
    assert audit_export(part.parent, cluster.url).verdict == "incomplete"
    report = audit_export(part.parent, cluster.url, until=time.time())
    assert [(each.kind, each.partition, each.offset) for each in report.findings] == [("missing", 1, 0)]


@pytest.mark.spark
def test_what_a_stream_has_committed_is_audited_on_spark(cluster, spark, tmp_path, request):
    name, root = cluster.queue(12, partitions=1, retain="log"), tmp_path / "out put"
    register(spark)
    setting = "spark.sql.streaming.fileSink.log.compactInterval"
    spark.conf.set(setting, "2")
    request.addfinalizer(lambda: spark.conf.unset(setting))
    rows = spark.readStream.format("raftq").options(**cluster.options(name, maxOffsetsPerTrigger="4")).load()
    writer = rows.writeStream.partitionBy("queue_name").trigger(availableNow=True)
    writer.start(str(root), "parquet", checkpointLocation=str(tmp_path / "checkpoint")).awaitTermination()
    first, _, last = sorted(files(root, name), key=lambda path: pq.ParquetFile(path).read()["offset"][0].as_py())
    # A failed task leaves a whole file, or the start of one.
    shutil.copy(first, first.with_name("part-whole.parquet"))
    first.with_name("part-begun.parquet").write_bytes(b"PAR1")
    cluster.fill(name, [12])
    report = audit_export(root, cluster.url, spark=spark)
    assert (report.verdict, report.engine) == ("passed", "spark")
    assert figures(report) == {"rows": 12, "matched": 12, "outside": 1}
    [note] = report.coverage.notes
    assert "has not committed 2 files" in note
    for number, gone in enumerate([first, last, root / "_spark_metadata" / "1.compact"]):
        damaged = shutil.copytree(root, tmp_path / str(number))
        assert audit_export(damaged, cluster.url).verdict == "passed"
        (damaged / gone.relative_to(root)).unlink()
        assert audit_export(damaged, cluster.url).verdict == "failed"


def test_an_export_in_s3(world, s3):
    store = open_store(s3)
    for path in filter(lambda path: path.is_file(), world.export.rglob("*")):
        store.write(path.relative_to(world.export).as_posix(), path.read_bytes())
    assert audit_export(s3, world.cluster, ledger=world.ledger).verdict == "passed"
    store.delete(files(world.export, world.name)[2].relative_to(world.export).as_posix())
    assert found(audit_export(s3, world.archive)) == [("missing", 20, 10)]


def test_the_command(world, copy):
    passed = run("audit", "--export", copy, "--url", world.cluster, "--ledger", world.ledger)
    assert (passed.exit_code, passed.stdout.splitlines()[-1][:30]) == (0, "passed: 60 of 60 rows matched,")
    files(copy, world.name)[1].unlink()
    failed = run("audit", world.archive, "--export", copy)
    assert failed.exit_code == 1
    assert f"VIOLATION (missing) queue {world.name}, partition 0, offsets 10 to 19: " in failed.stdout
    result = json.loads(run("audit", world.archive, "--export", copy, "--json").stdout)
    assert (result["verdict"], result["violations"], result["findings"][0]["offset"]) == ("failed", 10, 10)
    assert run("audit", world.archive, "--export", copy, "--queue", world.other).exit_code == 0
    assert run("audit", world.archive, "--export", copy, "--only", "order").exit_code == 2


def test_what_cannot_be_audited_is_refused(world, copy, tmp_path):
    with pytest.raises(InvalidArgument, match="is no directory"):
        audit_export(tmp_path / "typo", world.cluster)
    with pytest.raises(InvalidArgument, match="is an export, which proves nothing"):
        audit_export(copy, world.export)
    with pytest.raises(QueueNotFound):
        audit_export(copy, world.cluster, queues=["typo"])
    folder = copy / f"queue_name={world.name}"
    with pytest.raises(InvalidArgument, match="name their queue with --queue"):
        audit_export(folder, world.cluster)
    assert audit_export(folder, world.cluster, queues=[world.name]).verdict == "passed"


def test_runs_behave_like_sets():
    def offsets(runs):
        assert (np.diff(runs.edges) > 0).all()
        return {offset for each in runs for offset in each}

    choices = random.Random(1)
    for _ in range(300):
        one, other = (sorted(choices.choices(range(12), k=choices.randrange(12))) for _ in range(2))
        first, second = OffsetRuns.of(np.array(one, np.int64)), OffsetRuns.of(np.array(other, np.int64))
        assert (offsets(first), len(first)) == ({*one}, len({*one}))
        assert offsets(first | second) == {*one} | {*other}
        assert offsets(first - second) == {*one} - {*other}
        assert offsets(first & second) == offsets(OffsetRuns.united([first, second], times=2)) == {*one} & {*other}
        assert first.overlaps(range(4, 7)) == bool({*one} & {4, 5, 6})
