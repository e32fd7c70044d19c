"""`audit` as a whole, the audit of machines, and the data source inside Spark."""

import json

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from pyspark.sql import functions as F  # noqa: N812
from spark_audits import scanned
from spark_replicas import QUEUE, Author, flip, segments, write_cluster, write_replica

from raftq.broker.queue import commands
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.machine import QueueMachine
from raftq.errors import InvalidArgument
from raftq.log.raft.entry import Command
from raftq.past.verify import read_directory
from raftq.spark import run
from raftq.spark.audits import machine_audit, tally
from raftq.spark.audits.machine_audit import machine
from raftq.spark.logs import machine_replay
from raftq.spark.logs.read_plan import plan
from raftq.spark.run import audit_with
from raftq.spark.source import FORMAT, read_table, register


def build_author(entries=30):
    """What the machine of a queue would really be given."""
    author = Author()
    author.noop()
    config = commands.encode_configure(QUEUE, 0, 1, QueueConfig())
    author.add(Command(config), Command(commands.encode_open_session()))
    for number in range(entries):
        author.publish({"bodies": [b"m"] * 10, "keys": [b"k"] * 10, "producer": 5, "sequence": 10 * number})
    author.add(Command(commands.encode_tick()))
    return author


def ledger_of(author, path):
    lines = [{"format": "raftq-ledger", "version": 1, "cluster": ""}]
    for number, entry in enumerate(author.entries[2:-1]):
        place = {"queue": QUEUE, "partition": 0, "base_offset": 10 * number, "count": 10}
        lines.append(place | {"index": entry.index, "chain": entry.chain.hex(), "producer": 5})
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))
    return path


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    root = tmp_path_factory.mktemp("cluster")
    write_cluster(root, build_author())
    return root


# --- Machines --------------------------------------------------------------------------------------


def test_machines_of_all_replicas_come_to_the_same_state(cluster):
    answer = machine(plan([cluster]), entries_max=1_000, every=10)
    assert (answer.findings, answer.checked, answer.compared) == ([], 3 * 33, 4)
    answer = machine(plan([cluster]), entries_max=7, every=10)
    assert answer[1:] == (21, 1, 7, 26)
    assert [(each.is_note, each.detail[:27]) for each in answer.findings] == [(True, "covers entries 1 to 7 of 33")]


def test_a_replayed_digest_is_that_of_the_machine(cluster):
    directory = cluster / "n1" / "group-1"
    found = list(
        machine_replay.digests(directory, read_directory(directory).replica, start=0, common=0, stop=33, every=1)
    )
    assert [index for index, _ in found] == list(range(1, 34))
    assert len({digest for _, digest in found[1:-1]}) == 31
    assert found[0][1] == QueueMachine().digest().hex()


def test_machine_finds_a_replica_whose_log_leads_elsewhere(tmp_path):
    """Seeded by another log on one node: the machines cannot agree, and say from where on."""
    author, other = build_author(), build_author()
    other.entries[20:] = []
    other.offsets[QUEUE, 0] = 180
    while len(other.entries) < len(author.entries):
        other.publish({"bodies": [b"m"] * 9})
    write_cluster(tmp_path, author, nodes=2)
    write_replica(tmp_path / "n3", other.entries)
    answer = machine(plan([tmp_path]), entries_max=1_000, every=5)
    (finding,) = answer.findings
    assert (finding.node, finding.group) == (None, 1)
    assert finding.detail.startswith("the state machines differ at entry 25, or before: n1 has ")


def test_machine_finds_a_state_that_depends_on_the_hash_seed(cluster, monkeypatch):
    """Seeded by a replay that iterates a set of texts, in processes of different hash seeds."""
    seeded = (
        "import sys, json\n"
        "work = json.load(sys.stdin)\n"
        "order = ''.join(name for name in {'a', 'b', 'c', 'd', 'e', 'f', 'g', 'h'})\n"
        "for item in work:\n"
        "    print(json.dumps({'group': 1, 'index': item['stop'], 'digest': order}))\n"
    )
    monkeypatch.setattr(machine_audit, "REPLAY", ("-c", seeded))
    (finding,) = machine(plan([cluster]), entries_max=1_000).findings
    assert "the state machines differ at entry 33" in finding.detail


def test_machine_says_when_a_log_cannot_be_replayed(tmp_path):
    author = build_author()
    write_cluster(tmp_path, author, unit=1)
    flip(segments(tmp_path / "n2")[0], b"mmmmmmmm")
    findings = machine(plan([tmp_path]), entries_max=1_000).findings
    assert [finding.node for finding in findings] == ["n2"]
    assert "missing or damaged" in findings[0].detail


# --- In Spark --------------------------------------------------------------------------------------


def test_spark_reads_what_the_reader_gives(spark, cluster):
    register(spark)
    frame = read_table(spark, [cluster], "messages", ["node", "queue", "offset", "size"], replicas="all")
    assert frame.where(F.col("node") == "n2").agg(F.sum("size"), F.max("offset")).first() == (300, 299)
    assert frame.where(F.col("queue") == 99).count() == 0
    # A filter must not affect other queries on the same load().
    assert frame.count() == 900
    both = frame.where("node = 'n1'").union(frame.where("node = 'n2'"))
    assert {row.node for row in both.collect()} == {"n1", "n2"}
    loaded = spark.read.format(FORMAT).option("table", "entries")
    paths = [(cluster / "n1").as_uri(), str(cluster / "n2")]
    assert loaded.load(paths).where("kind = 'noop'").count() == 2


@pytest.mark.end_to_end
def test_the_whole_audit_fails_with_the_place_of_what_is_wrong(spark, tmp_path, monkeypatch):
    """One missing acknowledgement, one producer's key out of order. Findings are cut, not their count."""
    monkeypatch.setattr(tally, "FINDINGS_MAX", 2)
    author = build_author(5)
    for sequence in (90, 80, 70, 60):
        author.publish({"bodies": [b"m"], "keys": [b"k"], "producer": 6, "sequence": sequence})
    ledger = ledger_of(build_author(6), tmp_path / "ledger")
    data = tmp_path / "data"
    write_cluster(data, author, nodes=1)
    report = audit_with(
        spark,
        [str(data)],
        logs=scanned(data),
        ledger=ledger,
        only=["acknowledged", "order"],
        # Now only the driver has the ledger, as on a cluster without shared files.
        progress=lambda *_: ledger.unlink(missing_ok=True),
    )
    assert report.verdict == "failed"
    acknowledged, order = report.audits
    assert (acknowledged.violations, acknowledged.figures["missing"]) == (1, 10)
    assert str(acknowledged.findings[0]).startswith(
        "queue 7, partition 0, offset 50: missing: 10 messages from here on"
    )
    assert (order.violations, len(order.findings)) == (3, 2)


def test_the_report_lists_skipped_audits_with_their_reasons(cluster):
    only = ["machine", "acknowledged"]
    report = audit_with(None, [str(cluster)], logs=scanned(cluster), only=only, machine_entries_max=0)
    assert {audit.name: audit.skipped for audit in report.audits} == {
        "acknowledged": "no ledger was given",
        "machine": "left out by request",
    }
    assert report.verdict == "incomplete", "these replicas have no node files"


def test_an_unknown_audit_is_refused():
    with pytest.raises(InvalidArgument, match="no audit nonsense"):
        run.audit(["/nowhere"], only=["nonsense"])
    with pytest.raises(InvalidArgument, match="needs a ledger"):
        run.audit(["/nowhere"], only=["acknowledged"])


def test_directories_without_data_are_refused_before_spark_starts(tmp_path):
    with pytest.raises(InvalidArgument, match="contains none"):
        run.audit([tmp_path])
