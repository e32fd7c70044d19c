"""Events, their audits, and reading by URL, on one real cluster. Only one test needs a JVM."""

import json
import pickle
import shutil
from collections import Counter
from dataclasses import replace
from unittest.mock import Mock

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from spark_compacted import Leader, Replica
from spark_replicas import QUEUE, Author, rows, write_replica
from support.replication import replicated

import raftq
from raftq.base.batch import encode_stamp
from raftq.broker.queue import commands
from raftq.broker.queue.commands.core import encode_commit
from raftq.broker.queue.consuming import deliver, settle
from raftq.broker.queue.structures.spans import MessageSpan
from raftq.embedded import Cluster
from raftq.errors import Busy, Corrupted, InvalidArgument, QueueNotFound
from raftq.log.raft.entry import Command
from raftq.past.inventory import scan, scan_all
from raftq.past.log_events import LogEvent
from raftq.past.replica_coverage import Coverage
from raftq.spark.audit_report import AUDITS, AuditReport
from raftq.spark.audits.activity import HourlyActivity
from raftq.spark.audits.audit_html import render_html
from raftq.spark.audits.scanned_logs import read_logs
from raftq.spark.cluster_connection import Connection, loop_thread
from raftq.spark.logs.node_source import remote_nodes, renewing_log_leases
from raftq.spark.logs.read_plan import plan
from raftq.spark.run import audit, audit_with
from raftq.spark.task_runner import IN_PROCESS

NAMES = ("deliveries", "settled", "transactions")


async def work(cluster):
    async with raftq.AsyncClient(cluster.url, ledger=cluster.data / "ledger") as client:

        async def take(**options):
            (message,) = await client.receive("orders", wait=60, **options)
            return message

        await client.create_queue("orders", visibility_timeout=600)
        await client.create_queue("bills", colocate_with="orders", compression="zstd")
        await client.send("orders", b"troubled")
        await (await take()).nack(reason="busy")
        await take(visibility_timeout=0.1)
        await (await take()).nack(reject=True)
        await client.redrive("orders")
        async with client.transaction() as transaction:
            await transaction.ack(await take())
            await transaction.send("bills", b"billed" * 100)
        await client.send_many("orders", [bytes(300_000)] * 4)
        await client.ack(await client.receive("orders", max_messages=2))
        await client.send_many("bills", [b"compressible" * 100] * 3)
        await client.delete_queue("bills", force=True)


@pytest.fixture(scope="module")
def thread():
    with loop_thread() as running:
        yield running


@pytest.fixture(scope="module")
def cluster(thread, tmp_path_factory):
    running = Cluster(3, data=tmp_path_factory.mktemp("events"), groups=1)
    thread.run(running.start())
    thread.run(work(running))
    thread.run(replicated(running.data))
    yield running
    thread.run(running.stop())


def test_events_tell_the_life_of_each_message_once(cluster):
    found = rows(cluster.data, "events", ["offset", "event", "delivery_count", "reason"], queue="orders")
    assert [row[1:] for row in found if row[0] == 0] == [
        ("published", None, None),
        ("delivered", 1, None),
        ("nacked", 1, "busy"),
        ("delivered", 2, None),
        ("expired", 2, None),
        ("delivered", 3, None),
        ("nacked", 3, None),
        ("dead", 3, "rejected"),
        ("redriven", None, None),
        ("delivered", 4, None),
        ("acked", 4, None),
    ]
    assert [row[0] for row in found if row[1] == "acked"] == [0, 1, 2]
    times = rows(cluster.data, "events", ["event", "offset", "log_time", "published_at"], queue="orders")
    published = {offset: at for event, offset, at, _ in times if event == "published"}
    assert all(at == published[offset] for _, offset, _, at in times)


def test_events_can_be_ranges_and_name_deleted_queues(cluster):
    columns = ["queue_name", "offset", "count"]
    assert rows(cluster.data, "events", columns, queue="bills") == [("bills", n, 1) for n in range(4)]
    assert rows(cluster.data, "events", columns, queue="bills", ranges="true") == [("bills", 0, 1), ("bills", 1, 3)]


def test_messages_are_selected_by_queue_name(cluster, tmp_path):
    names = rows(cluster.data, "messages", ["queue_name"], replicas="one")
    assert Counter(names) == {"orders": 5, "bills": 4}
    with pytest.raises(QueueNotFound, match="they have: bills, orders"):
        rows(cluster.data, "messages", queue="order")
    copy = shutil.copytree(cluster.data, tmp_path / "copy", ignore=shutil.ignore_patterns("group-1", "durable-*"))
    with pytest.raises(Corrupted, match="no replica of group 1"):
        rows(copy, "messages", queue="orders")


def test_tables_by_url_equal_those_from_files(cluster):
    for table, columns in (("events", ["event", "offset"]), ("batches", ["index", "digest"])):
        remote = rows("", table, columns, servers=cluster.url, replicas="one")
        assert remote == rows(cluster.data, table, columns, replicas="one") != []


def test_idle_periods_do_not_split_a_segment_into_many_reads(cluster):
    for one in plan([cluster.data]):
        assert len(one.replica.ranges) == len({live.segment for live in one.replica.ranges})


def test_a_node_serves_only_log_files(cluster):
    directory = remote_nodes(Connection(cluster.url))[0].directory
    (cluster.data / "n1" / "notes.txt").write_text("private")
    assert directory.names() == ["group-0", "group-1", "node", "replicas"]
    for name in ("notes.txt", "../ledger", "group-1"):
        with pytest.raises(InvalidArgument, match="not a log file"):
            directory.call([{"do": "log_read", "file": name, "position": 0, "length": 9}])


def test_a_scan_by_url_can_be_divided(cluster, monkeypatch):
    def elsewhere(tasks):
        counts.append(len(tasks))
        return [pickle.loads(pickle.dumps(task))() for task in tasks]

    nodes, counts = remote_nodes(Connection(cluster.url)), []
    with renewing_log_leases(nodes):
        whole = scan(nodes[0], 1).replica
        monkeypatch.setattr("raftq.past.divided_jobs.TASK_BYTES", 1)
        [divided] = scan_all([(nodes[0], 1)], elsewhere, keep_snapshots=True)
    assert (divided.replica.ranges, divided.replica.problems) == (whole.ranges, ())
    assert max(counts) > 1


def test_reading_by_url_needs_the_audit_permission(thread, tmp_path):
    secured = Cluster(1, data=tmp_path, admin_password="admin-secret")
    thread.run(secured.start())
    try:
        address = secured.url.rpartition("/")[2].rpartition("@")[2]
        url = f"raftq://eve:auditor-secret@{address}"
        with raftq.Client(f"raftq://admin:admin-secret@{address}") as admin:
            admin.create_user("eve", "auditor-secret")
            with pytest.raises(raftq.AccessDenied):
                rows("", "entries", ["chain_ok"], servers=url)
            admin.grant("eve", ["audit"])
        assert set(rows("", "entries", ["chain_ok"], servers=url)) == {True}
        logs = read_logs(remote_nodes(Connection.resolve(url)), IN_PROCESS)
        assert logs.evidence.coverage == Coverage()
        assert "secret" not in repr(logs)
    finally:
        thread.run(secured.stop())


def test_an_audit_by_url_runs_few_tasks_and_reports_no_secret(spark, cluster):
    url = cluster.url.split(",")[0].replace("://", "://auditor:hunter2@")
    tracker, steps = spark.sparkContext.statusTracker(), []
    before = set(tracker.getJobIdsForGroup())
    spark.conf.set("spark.sql.shuffle.partitions", 200)
    try:
        report = audit_with(
            spark,
            url=url,
            ledger=cluster.data / "ledger",
            ledger_is_complete=True,
            progress=lambda step, *_: steps.append(step),
        )
        assert spark.conf.get("spark.sql.shuffle.partitions") == "200"
    finally:
        spark.conf.set("spark.sql.shuffle.partitions", 1)
    assert (report.verdict, report.engine) == ("passed", "spark"), report.finding_lines()
    assert (report.nodes, report.messages, report.copies) == (("n1", "n2", "n3"), 9, 27)
    assert steps == ["reading headers", *AUDITS, "done"]
    audits = {each.name: each for each in report.audits}
    assert [name for name, each in audits.items() if not each.checked] == ["released", "moves"]
    assert [audits[name].checked for name in NAMES] == [6, 6, 1]
    assert audits["acknowledged"].figures["bodies_compared"] == 9
    assert sum(row["redelivered"] for row in report.activity) == 3
    assert "hunter2" not in json.dumps(report.to_map()) + repr(report) + render_html(report)
    jobs = map(tracker.getJobInfo, set(tracker.getJobIdsForGroup()) - before)
    stages = [tracker.getStageInfo(stage) for job in jobs for stage in job.stageIds]
    assert 0 < sum(stage.numTasks for stage in stages if stage) < 200


def test_auto_measures_a_running_cluster(cluster, monkeypatch):
    monkeypatch.setattr("raftq.spark.run.session", Mock(side_effect=RuntimeError("Spark starts")))
    options = {"url": cluster.url, "ledger": cluster.data / "ledger", "machine_entries_max": 0}
    report = audit(**options)
    assert (report.verdict, report.engine, report.copies) == ("passed", "in-process", 27)
    monkeypatch.setattr("raftq.spark.audits.log_audit.SMALL_BYTES", 1_000_000)
    with pytest.raises(RuntimeError, match="Spark starts"):
        audit(**options)


def test_a_stopped_node_is_missing_evidence_and_never_damage(cluster, thread):
    connection = Connection(cluster.url, timeout=2)
    stopping = remote_nodes(connection)[2].directory
    thread.call(lambda: cluster.kill_node("n3"))
    try:
        with pytest.raises(Busy, match=r"node n3 .* stopped responding"):
            stopping.names()
        missing = read_logs(remote_nodes(connection), IN_PROCESS).evidence.coverage.missing
        assert "(node n3) did not serve" in missing[0]
        assert "group 1: no replica from n3" in missing[-1]
    finally:
        thread.run(cluster.start_node("n3"))


def with_deliveries():
    """A log in which deliveries 1 and 2 hold offsets 0 to 1 and 2 to 3; and their session."""
    leader = Leader(partitions=1)
    leader.send()
    leader.add(Command(commands.encode_open_session()))
    session = leader.replies[0].session
    for number in (1, 2):
        taker = commands.DeliverRequest(session, 0, number, 1, QUEUE, "default", 2)
        leader.add(Command(commands.encode_deliver([taker])))
    return leader, session


def violations(root):
    audits = audit_with(None, root, only=NAMES).audits
    return [(each.audit, each.offset, each.detail) for one in audits for each in one.findings]


def test_a_state_machine_that_delivers_twice_is_found(tmp_path, monkeypatch):
    write_replica(tmp_path, with_deliveries()[0].entries)
    assert violations(tmp_path) == []
    monkeypatch.setattr(deliver, "take_messages", lambda *_, **__: ([MessageSpan(0, 2, 1, 0, ())], 0, 0))
    ((audit, offset, detail),) = violations(tmp_path)
    assert (audit, offset) == ("deliveries", 0)
    assert detail.startswith("entry 6: 2 messages were delivered while an overlapping delivery")


def test_a_state_machine_that_accepts_any_ack_is_found(tmp_path, monkeypatch):
    leader, session = with_deliveries()
    leader.add(Command(commands.encode_ack((session, 0, 3, 1), [(QUEUE, 0, "default", 1, 5, 6)])))
    write_replica(tmp_path, leader.entries)
    assert violations(tmp_path) == [], "a refused ack settles nothing"
    monkeypatch.setattr(settle, "cut", lambda _, start, stop: [MessageSpan(start, stop, 1, 0, ())])
    assert violations(tmp_path) == [
        ("settled", 5, f"entry 7: 1 messages were {what}, but delivery 1 did not hold them (subscription default)")
        for what in ("confirmed to their consumer", "acked")
    ]


def test_a_transaction_without_one_of_its_publishes_is_found(tmp_path):
    leader, session = with_deliveries()
    first = leader.command([b"stored"])
    stamps = [first.header, encode_stamp(QUEUE, 0, 7, 1)]
    commit = encode_commit((session, 0, 3, 1), [(QUEUE, 0, "default", 1, 0, 2)], stamps)
    leader.add(Command(commit), first)
    write_replica(tmp_path, leader.entries)
    assert [each[:2] for each in violations(tmp_path)] == [("transactions", 7)]


def test_a_log_that_cannot_be_replayed_passes_no_audit(tmp_path):
    leader, session = with_deliveries()
    Author.add(leader, Command(encode_commit((session, 0, 3, 1), [(QUEUE, 0, "default", 9, 5, 6)], [])))
    write_replica(tmp_path, leader.entries)
    assert tuple(each[0] for each in violations(tmp_path)) == NAMES
    with pytest.raises(Corrupted, match="entry 7 cannot be applied"):
        rows(tmp_path, "events")
    assert "entry 7" in rows(tmp_path, "events", ["error"], onError="row")[-1]


def test_a_delivery_from_compacted_history_can_be_acked(tmp_path):
    leader, session = with_deliveries()
    for number in range(40):
        leader.settle() if number == 30 else leader.send()
    leader.add(Command(commands.encode_ack((session, 0, 3, 1), [(QUEUE, 0, "default", 1, 0, 2)])))
    Replica(tmp_path, leader).pack().end()
    outcome = audit_with(None, tmp_path, only=NAMES)
    assert (outcome.violations, outcome.audits[1].checked) == (0, 2)
    assert "earlier history was compacted" in outcome.audits[0].findings[0].detail


def test_activity_is_merged_by_hour_and_rendered_as_text():
    first = LogEvent("delivered", 1, 0, 0, 98, 1, 11_000, delivery_count=1, published_at=1_000)
    one, other = HourlyActivity(), HourlyActivity()
    one.add(first)
    other.add(first._replace(count=2, log_time=501_000))
    other.add(first._replace(count=7, log_time=9 * 3_600_000_000, delivery_count=2))
    one.merge(other)
    early, late = one.rows({1: "orders"})
    assert early["time_in_queue_ms"] == pytest.approx({"p50": 10, "p90": 10, "p99": 500, "max": 500}, rel=0.01)
    assert (late["hour"], late["redelivered"], late["time_in_queue_ms"]) == ("1970-01-01T09:00Z", 7, None)
    report = AuditReport(("<script>",), (), 1, 0, 0, 0.0, (), activity=(early, late))
    page = render_html(replace(report, coverage=Coverage(missing=("<script>",))))
    assert "<script" not in page
    assert "raftq audit: incomplete" in page
    assert "data:image/svg+xml" in page
