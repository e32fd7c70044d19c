"""The data source, the audit and an export on backups of the simulated cluster."""

import asyncio
import json
import shutil
from hashlib import sha256
from unittest.mock import Mock

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

import pyarrow as pa
from msgspec.structs import replace
from support.both_engines import on_both_engines
from support.server_world import ServerCluster

from raftq.base import batch
from raftq.broker.queue.moving import pieces
from raftq.client.ledger import digest_of
from raftq.copies.backup import repository as manifests
from raftq.copies.backup.create import create
from raftq.copies.backup.repository import BackupRepository, SavedPiece
from raftq.copies.backup.verify import ranges_of
from raftq.copies.stores.opening import open_store
from raftq.errors import Corrupted, InvalidArgument, QueueNotFound
from raftq.spark.backups import backup_shares
from raftq.spark.backups.backup_location import find_backup
from raftq.spark.files.table_reader import RaftqReader
from raftq.spark.pipeline.recordings.recording import RecordingCursor
from raftq.spark.pipeline.recordings.recording_sources import backup_at, open_recording
from raftq.spark.run import audit, audit_with
from raftq.spark.source import register
from raftq.spark.table_schemas import arrow_schema, columns_of, schema_of

ORDERS = [b"order %d" % number for number in range(30)]
EVENTS = [b"event %d " % number * 50 for number in range(8)]
SAVED = len(ORDERS) + len(EVENTS) + 2
SCANS = ["raftq.spark.backups.backup_checks.ScanPieces.run", "raftq.spark.backups.backup_checks.ScanState.run"]


class Backups:
    """Three backups. Each has added one piece with ten orders, and the first ten are settled."""

    def __init__(self, directory):
        self.path = directory / "backups"
        self.ledger = directory / "ledger.jsonl"
        self.repository = BackupRepository(open_store(self.path))

    @property
    def orders(self):
        return self.repository.manifest().queues[0].partitions[0]

    def rewrite(self, change):
        """Replace the pieces of the orders in a manifest whose checksum is right."""
        manifest = self.repository.manifest()
        saved = manifest.queues[0].partitions[0]
        saved.pieces = change(saved.pieces)
        self.repository.store.write(f"backups/{manifest.name}", manifests.encode(manifest))

    def replace_last(self, bodies, offset=20, **options):
        """With a piece whose checksums are right."""
        data = batch.encode(bodies, queue=self.repository.manifest().queues[0].id, partition=0, **options)
        piece = pieces.encode([pieces.CopiedBatch(offset, 1, data)])
        last = SavedPiece(ranges_of(piece, 0), len(piece), sha256(piece).hexdigest())
        self.file(last.digest).write_bytes(piece)
        self.rewrite(lambda saved: [*saved[:-1], last])

    def file(self, digest):
        return self.path / "objects" / digest

    def audit(self, **options):
        return audit(self.path, **{"ledger": self.ledger} | options)


@pytest.fixture(scope="module")
def recorded(tmp_path_factory):
    directory = tmp_path_factory.mktemp("recorded")
    made = Backups(directory)

    async def scenario(client):
        await client.create_queue("orders", partitions=1)
        await client.create_queue("events", partitions=2, compression="zstd")
        await client.create_queue("once", partitions=1, dedup_window=3_600)
        for number, body in enumerate(EVENTS):
            await client.send("events", body, key=b"k%d" % number, headers={"n": str(number)})
        for _ in range(2):
            await client.send("once", b"same", dedup_id="same")
        for first in 0, 10, 20:
            await client.send_many("orders", ORDERS[first : first + 5])
            await client.send_many("orders", ORDERS[first + 5 : first + 10])
            if first == 20:
                await client.ack(await client.receive("orders", max_messages=10))
            await create(client, made.repository)

    with ServerCluster("n1") as world:
        world.carry_out(scenario, ledger=made.ledger)
    return directory


@pytest.fixture
def backups(recorded, tmp_path):
    return Backups(shutil.copytree(recorded, tmp_path / "copy"))


def read(path, columns=None, table="messages", **options):
    schema = schema_of(table, columns or columns_of(table))
    reader = RaftqReader({"path": str(path), "table": table, **options}, schema)
    found = [rows for each in reader.partitions() for rows in reader.read(each)]
    return pa.Table.from_batches(found, arrow_schema(schema))


def bodies(path, **options):
    return read(path, ["body"], **options)["body"].to_pylist()


def violated(report):
    return {each.name for each in report.audits if each.violations}


def figures(report):
    (found,) = (each.figures for each in report.audits if each.name == "acknowledged")
    return {name: count for name, count in found.items() if count}


def test_messages_have_the_columns_that_logs_give_them(backups):
    rows = read(backups.path, view="physical").to_pylist()
    assert len(rows) == SAVED
    assert bodies(backups.path) == [row["body"] for row in rows if row["kind"] == "message"]
    assert [(r["offset"], r["body"]) for r in rows if r["queue_name"] == "orders"] == [*enumerate(ORDERS)]
    events = sorted((r for r in rows if r["queue_name"] == "events"), key=lambda r: r["log_time"])
    assert [(r["body"], r["key"], r["headers"]) for r in events] == [
        (body, b"k%d" % number, [("n", str(number))]) for number, body in enumerate(EVENTS)
    ]
    assert {(r["node"], r["index"], r["marked"], r["error"]) for r in rows} == {(None, None, True, None)}
    assert len(read(backups.path, ["node"])) == SAVED - 1  # One is a duplicate.


def test_an_intact_backup_passes_and_says_what_it_cannot_prove(backups):
    report = backups.audit(ledger_is_complete=True, ledger_is_before_cut=True)
    assert (report.verdict, report.messages) == ("passed", SAVED)
    assert figures(report) == {"present": SAVED, "bodies_compared": SAVED}
    assert report.to_map()["backup"] == backups.repository.backups()[-1]
    assert "cannot show" in report.coverage.notes[0]
    assert "without a ledger" in backups.audit(ledger=None).coverage.notes[1]


def test_batches_match_the_ledger(backups):
    names = ["queue", "partition", "base_offset", "count", "digest"]
    told = map(json.loads, backups.ledger.read_text().splitlines()[1:])
    found = read(backups.path, table="batches").to_pylist()
    assert sorted([r[n] for n in names] for r in found) == sorted([r[n] for n in names] for r in told)


def test_an_earlier_backup_is_chosen_by_its_id_or_its_path(backups):
    first = backups.repository.backups()[0]
    assert bodies(backups.path, queue="orders", backup=first) == ORDERS[:10]
    assert bodies(backups.path / "backups" / first, queue="orders") == ORDERS[:10]
    assert bodies(backups.path.as_uri(), queue="orders") == ORDERS


def test_only_the_selected_pieces_are_read(backups):
    backups.file(backups.orders.pieces[1].digest).unlink()
    parts = [bodies(backups.path, queue="events", partition=str(number)) for number in (0, 1)]
    assert all(parts)
    assert sorted(parts[0] + parts[1]) == EVENTS
    assert bodies(backups.path, group="99") == []
    with pytest.raises(Corrupted, match=r"queue 'orders'.*is missing"):
        bodies(backups.path)
    rows = read(backups.path, ["body", "error"], queue="orders", onError="row")
    assert rows["body"].to_pylist() == [*ORDERS[:10], None, *ORDERS[20:]]
    assert "is missing" in rows["error"][10].as_py()


def test_a_partition_is_split_among_tasks(backups, monkeypatch):
    monkeypatch.setattr(backup_shares, "TASK_BYTES", 1)
    reader = RaftqReader({"path": str(backups.path), "queue": "orders"}, schema_of("messages"))
    assert len(reader.partitions()) == 3
    assert bodies(backups.path, queue="orders") == ORDERS
    assert figures(backups.audit()) == {"present": SAVED, "bodies_compared": SAVED}


@pytest.mark.parametrize(
    ("options", "error", "text"),
    [
        ({"table": "events"}, InvalidArgument, "has no log"),
        ({"node": "n1"}, InvalidArgument, "does not apply"),
        ({"queue": "order"}, QueueNotFound, "it has: events, once, orders"),
        ({"backup": "yesterday"}, InvalidArgument, "has no backup"),
        ({"backup": ""}, InvalidArgument, "by its id"),
        ({"paths": "other"}, InvalidArgument, "by itself"),
    ],
)
def test_what_a_backup_does_not_have_is_an_error(backups, options, error, text):
    with pytest.raises(error, match=text):
        read(backups.path, **options)


def test_data_directories_are_not_taken_for_a_backup(backups):
    assert find_backup([str(backups.path.parent)]) is None
    (backups.path / "n1" / "group-0").mkdir(parents=True)
    assert find_backup([str(backups.path)]) is None


def test_an_interrupted_first_backup_is_refused(backups):
    shutil.rmtree(backups.path / "backups")
    for attempt in backups.audit, lambda: read(backups.path), lambda: open_recording(backups.path):
        with pytest.raises(InvalidArgument, match="no complete backup"):
            attempt()


def truncate(path):
    path.write_bytes(path.read_bytes()[:-10])


def flip(path):
    path.write_bytes(path.read_bytes().replace(b"order 12", b"order 13"))


def repeat_sequence(backups):
    first = json.loads(next(r for r in backups.ledger.read_text().splitlines() if '"count": 5' in r))
    backups.replace_last(ORDERS[20:], producer=first["producer"], epoch=first["epoch"], sequence=7)


LOST = {"needed", "acknowledged"}
DAMAGE = {
    "missing piece": (lambda b: b.file(b.orders.pieces[1].digest).unlink(), {"integrity", *LOST}),
    "missing settled piece": (lambda b: b.file(b.orders.pieces[0].digest).unlink(), {"integrity"}),
    "altered body": (lambda b: flip(b.file(b.orders.pieces[1].digest)), {"integrity", *LOST}),
    "truncated state": (lambda b: truncate(b.file(b.orders.state[0])), {"integrity"}),
    "truncated manifest": (lambda b: truncate(max((b.path / "backups").iterdir())), {"integrity"}),
    "missing users": (lambda b: b.file(b.repository.manifest().users).unlink(), {"integrity"}),
    "unlisted piece": (lambda b: b.rewrite(lambda p: [p[0], p[2]]), {"offsets", *LOST}),
    "unlisted last piece": (lambda b: b.rewrite(lambda p: p[:2]), {"offsets", *LOST}),
    "repeated piece": (lambda b: b.rewrite(lambda p: [*p, p[1]]), {"offsets", "duplicates"}),
    "misplaced piece": (
        lambda b: b.rewrite(lambda p: [p[0], replace(p[1], digest=p[2].digest), p[2]]),
        {"integrity", *LOST},
    ),
    "beyond the state": (lambda b: b.replace_last([*ORDERS[20:], b"more"]), {"offsets"}),
    "other bodies": (lambda b: b.replace_last([*ORDERS[20:29], b"other"]), {"acknowledged"}),
    "duplicate": (repeat_sequence, {"duplicates"}),
}


@pytest.mark.parametrize("name", DAMAGE)
def test_planted_damage_is_convicted(backups, name):
    plant, audits = DAMAGE[name]
    plant(backups)
    report = backups.audit(allow_partial=True)
    assert (report.verdict, violated(report)) == ("failed", audits)


def test_damage_is_not_hidden_by_choosing_another_audit(backups):
    truncate(max((backups.path / "backups").iterdir()))
    assert backups.audit(only=["offsets"]).verdict == "incomplete"
    with pytest.raises(InvalidArgument, match="replicas needs logs"):
        backups.audit(only=["replicas"])


def test_settled_messages_need_not_be_saved(backups):
    backups.rewrite(lambda saved: saved[1:])
    report = backups.audit()
    assert (report.verdict, figures(report)["released"]) == ("passed", 10)


def test_later_sends_are_violations_only_if_the_ledger_is_said_to_be_older(backups):
    first = backups.repository.backups()[0]
    report = backups.audit(backup=first)
    assert (report.verdict, figures(report)["after_cut"]) == ("passed", 20)
    assert report.summary_line().endswith("rows of the ledger (20 messages) could not be checked")
    assert "20 acknowledged messages have offsets after the cut" in report.coverage.notes[1]
    report = backups.audit(backup=first, ledger_is_before_cut=True)
    assert (report.verdict, figures(report)["missing"]) == ("failed", 20)


def test_a_queue_that_the_backup_lacks_is_missing_evidence(backups):
    manifest = backups.repository.manifest()
    name = manifest.queues.pop().name
    backups.repository.commit(manifest)
    assert "2 acknowledged messages were not checked" in backups.audit().coverage.notes[1]
    assert backups.audit().unchecked.messages == 2
    assert backups.audit(ledger_is_before_cut=True).verdict == "incomplete"
    backups.repository.commit(replace(manifest, incomplete=[name]))
    assert backups.audit(ledger=None).verdict == "incomplete"
    with pytest.raises(QueueNotFound, match="lacks the messages"):
        read(backups.path, queue=name)


def test_a_row_may_span_batches_and_a_missing_row_is_a_phantom(backups):
    header, *lines = backups.ledger.read_text().splitlines()
    *rows, first, second = map(json.loads, lines)
    backups.ledger.write_text("\n".join([header, *map(json.dumps, [*rows, first])]))
    assert backups.audit().verdict == "passed"
    assert "phantom: 5 messages" in backups.audit(ledger_is_complete=True).finding_lines()[-1]
    both = first | {"count": 10, "digest": digest_of(ORDERS[20:])}
    backups.ledger.write_text("\n".join([header, *map(json.dumps, [*rows, both, second, second])]))
    assert figures(backups.audit(ledger_is_complete=True))["bodies_compared"] == SAVED + 5


def test_splits_and_buckets_of_a_ledger_change_no_result(backups, monkeypatch):
    backups.replace_last([*ORDERS[20:29], b"other"])
    twice = [backups.ledger, shutil.copy(backups.ledger, backups.path.parent / "again")]
    whole = backups.audit(ledger_is_complete=True)
    monkeypatch.setattr(backup_shares, "TASK_BYTES", 1)
    monkeypatch.setattr("raftq.spark.ledger.SPLIT_BYTES", 300)
    monkeypatch.setattr("raftq.spark.logs.offset_buckets.BUCKET_OFFSETS", 3)
    divided = audit_with(None, backups.path, ledger=twice, ledger_is_complete=True)
    assert (divided.audits, figures(divided)["missing"]) == (whole.audits, 5)


def test_a_ledger_of_another_cluster_fails(backups):
    backups.ledger.write_text(backups.ledger.read_text().replace(backups.repository.manifest().cluster, "1"))
    assert "the backup from cluster" in backups.audit().coverage.conflicts[0]


def test_a_backup_is_a_source_of_exports_and_replays(backups):
    async def recorded_bodies(recording, resume):
        cursor = RecordingCursor(recording, None, resume)
        return [
            body
            async for window in cursor.read(recording.splits[0])
            for block in window["orders", 0]
            for body in block["body"].to_pylist()
        ]

    recording = open_recording(backups.path, ["orders"])
    assert asyncio.run(recorded_bodies(recording, {("orders", 0): 12})) == ORDERS[12:]
    earlier = backup_at([backups.path], backups.repository.backups()[0])
    assert asyncio.run(recorded_bodies(open_recording(earlier, ["orders"]), {})) == ORDERS[:10]
    assert list(open_recording(backups.path).filtered().absent_in(("once", 0)).around(range(2))) == [range(1)]


def test_spark_reads_and_audits_a_backup(backups, spark):
    register(spark)
    rows = spark.read.load(str(backups.path), "raftq", queue="orders", payload="binary")
    assert sorted((r.offset, bytes(r.body)) for r in rows.collect()) == [*enumerate(ORDERS)]
    backups.file(backups.orders.pieces[1].digest).unlink()
    report = on_both_engines(spark, SCANS, backups.path, ledger=backups.ledger)
    assert (violated(report), figures(report)["missing"]) == ({"integrity", *LOST}, 10)


def test_auto_starts_spark_only_for_a_large_backup(backups, monkeypatch):
    monkeypatch.setattr("raftq.spark.run.session", Mock(side_effect=RuntimeError("Spark starts")))
    assert backups.audit().engine == "in-process"
    monkeypatch.setattr("raftq.spark.backups.backup_audit.SMALL_BYTES", 100)
    with pytest.raises(RuntimeError, match="Spark starts"):
        backups.audit()


def test_a_backup_in_s3_is_read_and_audited(backups, s3, spark):
    store = open_store(s3)
    for path in backups.path.glob("*/*"):
        store.write(str(path.relative_to(backups.path)), path.read_bytes())
    first = backups.repository.backups()[0]
    assert bodies(s3, queue="orders") == ORDERS
    assert bodies(f"{s3}/backups/{first}", queue="orders") == ORDERS[:10]
    assert open_recording(s3).messages == SAVED
    store.delete(f"objects/{backups.orders.pieces[1].digest}")
    open_store(f"{s3}-ledgers").write("ledger.jsonl", backups.ledger.read_bytes())
    report = on_both_engines(spark, SCANS, s3, ledger=f"{s3}-ledgers/ledger.jsonl")
    assert (report.directories, violated(report)) == ((s3,), {"integrity", *LOST})
