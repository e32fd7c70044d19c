"""Summaries of intervals give the same verdict wherever the boundaries are, also after being stored."""

import weakref
from functools import partial
from itertools import pairwise
from random import Random
from typing import NamedTuple

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from spark_audits import audited, scanned
from spark_compacted import BODIES, PRODUCER, Leader, Replica
from spark_replicas import QUEUE, Author, write_ledger, write_replica

from raftq.broker.queue import commands
from raftq.broker.queue.ordering.ready_queue import FifoQueue
from raftq.broker.queue.state.partition import Partition
from raftq.errors import Corrupted, InvalidArgument
from raftq.log.log_replay import Replay
from raftq.log.raft.entry import Command
from raftq.past.log_events import LogEvent
from raftq.past.recorded_log import BEGINNING, Start
from raftq.spark.audit_report import AUDITS
from raftq.spark.audits import integrity, replica_spans, sequence_audit
from raftq.spark.audits.activity import HourlyActivity
from raftq.spark.audits.audit_html import render_html
from raftq.spark.audits.intervals import IntervalSummary, LedgerCheck, audit_intervals, check_interval
from raftq.spark.audits.lifecycle import EventSummary
from raftq.spark.audits.machine_audit import machine
from raftq.spark.audits.stored_entries import StoredSummary
from raftq.spark.audits.tally import EntryId
from raftq.spark.ledger import read_ledgers
from raftq.spark.logs import offset_buckets
from raftq.spark.logs.read_plan import plan
from raftq.spark.run import audit_with
from raftq.spark.shuffle import Shuffle
from raftq.spark.task_runner import IN_PROCESS, TaskRunner

COUNT = len(BODIES)
NAMES = ("deliveries", "settled", "transactions")


class Part(NamedTuple):
    leader: Leader
    after: int
    last: int
    group: int = 1

    @property
    def start(self):
        entry = self.leader.entries[self.after - 1]
        return Start(entry.index, entry.log_time, entry.chain) if self.after else BEGINNING

    def snapshot(self):
        return self.leader.snapshots[self.after]

    def entries(self):
        return iter(self.leader.entries[self.after : self.last])


class Jobs(Leader):
    """Entries 4 to 6 are the publish, delivery and ack of the first job, and so on."""

    def __init__(self, count):
        super().__init__(partitions=1)
        self.add(Command(commands.encode_open_session()))
        self.session, self.rows = self.replies[0].session, []
        for number in range(count):
            entry, start = self.send(), number * COUNT
            place = {"queue": QUEUE, "partition": 0, "base_offset": start, "count": COUNT}
            self.rows.append(place | {"index": entry.index, "chain": entry.chain.hex()})
            self.deliver(2 * number + 1)
            item = QUEUE, 0, "default", number + 1, start, start + COUNT
            request = self.session, 0, 2 * number + 2, 2 * number + 1
            self.add(Command(commands.encode_ack(request, [item])))

    def deliver(self, number):
        taker = commands.DeliverRequest(self.session, 0, number, number, QUEUE, "default", COUNT)
        self.add(Command(commands.encode_deliver([taker])))

    def parts(self, *boundaries):
        return [Part(self, *each) for each in pairwise((0, *boundaries, len(self.entries)))]


def join(parts, ledger=None):
    checked = [(each, IntervalSummary.decode(check_interval(each).encode())) for each in parts]
    ledgers = ledger and read_ledgers([ledger])
    joined = audit_intervals(checked, IN_PROCESS, list(AUDITS), ledgers and LedgerCheck(ledgers, is_complete=True))
    return {each.name: each for each in joined.audits}, joined.activity.rows({})


def failed(audits):
    return {name for name, each in audits.items() if each.violations}


def test_the_balance_heads_the_report_and_a_sole_replica_is_replayed_once(tmp_path, monkeypatch):
    Replica(tmp_path, Jobs(3)).end()
    monkeypatch.setattr("raftq.spark.audits.machine_audit._replay", None)
    report = audit_with(None, tmp_path, allow_partial=True)
    [row] = report.to_map()["balance"]
    assert report.verdict == "passed"
    assert (row["stored"], row["acknowledged"], row["waiting"]) == (3 * COUNT, 3 * COUNT, 0)
    page = render_html(report)
    assert page.index("<table") == page.index('<table class="balance"')


def test_a_saved_interval_that_loses_messages_is_replayed_with_the_earlier_books(monkeypatch):
    enqueue = FifoQueue.publish
    monkeypatch.setattr(FifoQueue, "publish", lambda own, start, stop: start or enqueue(own, start, stop))
    jobs = Jobs(1)
    jobs.send()
    jobs.send()
    whole = join(jobs.parts())[0]["balance"]
    assert whole.violations == 1
    for boundary in range(4, len(jobs.entries)):
        assert join(jobs.parts(boundary))[0]["balance"].findings == whole.findings


def test_a_task_that_fails_halfway_through_a_ledger_changes_no_figure(tmp_path, monkeypatch):
    jobs, try_rows, sent = Jobs(3), offset_buckets._try_rows, []
    ledger = write_ledger(tmp_path / "ledger", jobs.rows)
    expected = join(jobs.parts(), ledger)[0]["acknowledged"]

    def send_two(send, row, output):
        if len(sent) == 2:
            raise InvalidArgument("the ledger cannot be read")
        send(row, output)
        sent.append(row)

    def failing(send, split, output):
        assert try_rows(partial(send_two, send), split, output) is None
        assert output.count == 2

    monkeypatch.setattr(offset_buckets, "_try_rows", failing)
    found = join(jobs.parts(), ledger)[0]["acknowledged"]
    assert (found.checked, found.figures, found.violations) == (expected.checked, expected.figures, 0)
    assert len(sent) == 2


def test_boundaries_change_no_figure(tmp_path, monkeypatch):
    jobs = Jobs(3)
    ledger = write_ledger(tmp_path / "ledger", jobs.rows)
    whole, activity = join(jobs.parts(), ledger)
    monkeypatch.setattr("raftq.spark.logs.offset_buckets.BUCKET_OFFSETS", 4)
    divided, divided_activity = join(jobs.parts(*range(1, 12)), ledger)
    assert failed(whole) == failed(divided) == set()
    assert divided.pop("machine").figures == {"digests_compared": 11, "covered": 11, "unchecked": 1}
    for name, each in divided.items():
        assert (each.checked, each.figures) == (whole[name].checked, whole[name].figures)
    assert whole["settled"].checked == whole["acknowledged"].checked == 3 * COUNT
    assert activity[0]["time_in_queue_ms"]
    assert divided_activity == activity


def test_a_late_subscription_counts_for_the_time_in_queue():
    jobs = Jobs(0)
    jobs.send()
    jobs.deliver(1)
    by = jobs.session, 0, 2, 2
    jobs.add(Command(commands.encode_subscribe(by, queue=QUEUE, partition=0, subscription="late")))
    taker = commands.DeliverRequest(jobs.session, 0, 3, 3, QUEUE, "late", COUNT)
    jobs.add(Command(commands.encode_deliver([taker])))
    (whole,) = join(jobs.parts())[1]
    assert whole["time_in_queue_ms"]["max"] > whole["time_in_queue_ms"]["p50"]
    assert join(jobs.parts(5))[1] == (whole,)


def test_imported_messages_count_for_the_time_in_queue():
    imported = LogEvent("imported", QUEUE, 0, offset=0, count=5, index=1, log_time=9000, published_at=2000)
    delivered = imported._replace(
        event="delivered", index=3, log_time=10_000, subscription="default", delivery_count=1, published_at=None
    )
    joined = HourlyActivity()
    for event in imported, imported, delivered:
        part = HourlyActivity()
        part.add(event)
        part.finish(event.log_time, {(QUEUE, 0): 0})
        joined.merge(part)
    assert joined.waits == {(QUEUE, 0): {8000: 5}}


def test_the_publish_times_of_a_long_backlog_stay_few_and_precise():
    joined, step, count = HourlyActivity(), 10_000, 60_000
    for first in range(0, count, 200):
        part = HourlyActivity()
        for offset in range(first, first + 200):
            part.add(LogEvent("published", QUEUE, 0, offset, 1, offset, offset * step))
        part.finish(offset * step, {(QUEUE, 0): 0})
        joined.merge(part)
    ranges = joined.publishes[QUEUE, 0]
    assert len(ranges) < 10_000
    assert all(stop - 1 - time / step <= (count - stop) / 100 for _, stop, time in ranges)


def test_a_summary_does_not_grow_with_its_interval_and_shows_damage():
    short, long = (check_interval(*Jobs(count).parts()).encode() for count in (10, 100))
    assert len(long) < 1.1 * len(short)
    assert IntervalSummary.decode(long[:-1]) is None


@pytest.mark.parametrize(
    ("batch", "audits"),
    [({"producer": PRODUCER, "sequence": 0, "keys": [b"k"]}, {"duplicates", "order"}), ({"offset": 99}, {"offsets"})],
)
def test_a_wrong_batch_after_a_boundary_is_found(batch, audits, monkeypatch):
    jobs = Jobs(2)
    monkeypatch.setattr(Jobs, "add", Author.add)
    jobs.publish({"bodies": [b"x"], **batch})
    assert failed(join(jobs.parts(9))[0]) >= audits


def test_a_snapshot_that_forgot_an_ack_hides_no_second_delivery():
    jobs = Jobs(1)
    jobs.deliver(3)
    jobs.snapshots[6] = jobs.snapshots[4]
    assert failed(join(jobs.parts(6))[0]) == {"deliveries", "machine", "balance", "rules"}


def test_a_row_is_missing_only_if_its_entry_is_held(tmp_path):
    jobs = Jobs(4)
    jobs.rows[2]["chain"] = "00" * 16
    first, _, third, _ = jobs.parts(5, 8, 12)
    audits, _ = join([first, third], write_ledger(tmp_path / "ledger", jobs.rows))
    assert failed(audits) == {"acknowledged"}
    figures = audits["acknowledged"].figures
    assert [figures[name] / COUNT for name in ("present", "missing", "unchecked")] == [1, 1, 2]


def test_an_unreadable_interval_gets_no_summary(monkeypatch):
    def entries(_):
        raise Corrupted("torn")

    monkeypatch.setattr(Part, "entries", entries)
    with pytest.raises(Corrupted, match="torn"):
        check_interval(*Jobs(1).parts())


def test_a_replica_is_replayed_from_several_snapshots(tmp_path, monkeypatch):
    Replica(tmp_path, Jobs(17)).end()
    monkeypatch.setattr(replica_spans, "INTERVAL_ENTRIES", 5)
    assert len(replica_spans.cut_group(plan([tmp_path]), with_replays=True).replays) > 1
    found = audited(tmp_path, "settled")
    assert (found.checked, found.findings) == (17 * COUNT, ())


def test_a_node_may_delete_its_snapshots_after_the_scan(tmp_path, monkeypatch):
    Replica(tmp_path, Jobs(17)).end()
    monkeypatch.setattr(replica_spans, "INTERVAL_ENTRIES", 5)
    logs = scanned(tmp_path)
    for path in tmp_path.glob("group-1/snapshot-*"):
        path.unlink()
    found = audited(tmp_path, "settled", logs=logs)
    assert (found.checked, found.findings) == (17 * COUNT, ())


def results(audits):
    return {each.name: (each.checked, each.violations, each.figures, set(each.findings)) for each in audits}


@pytest.mark.parametrize("seed", range(6))
def test_cuts_change_no_duplicate_and_no_disorder(seed, tmp_path, monkeypatch):
    random, author, highest, late = Random(seed), Author(), {}, 0
    for sequence in (*range(0, 30, 3), *range(6, 18, 3), *random.choices(range(60), k=12)):
        keys = random.choices([b"a", b"b", b"c"], k=3)
        author.publish({"bodies": keys, "keys": keys, "producer": 5, "sequence": sequence})
        for number, key in enumerate(keys, sequence):
            late += number < highest.get(key, 0)
            highest[key] = max(number, highest.get(key, 0))
    write_replica(tmp_path, author.entries)
    whole = results(audit_with(None, tmp_path, only=sequence_audit.NAMES).audits)
    assert whole["duplicates"][1] >= 4
    assert whole["order"][1] == late
    monkeypatch.setattr(replica_spans, "INTERVAL_ENTRIES", seed + 1)
    monkeypatch.setattr("raftq.spark.logs.offset_buckets.BUCKET_OFFSETS", random.randint(1, 9))
    assert results(audit_with(None, tmp_path, only=sequence_audit.NAMES).audits) == whole


@pytest.mark.parametrize("seed", range(6))
def test_cuts_change_no_finding_of_a_replay(seed, tmp_path, monkeypatch):
    """Later jobs are reported with the offsets of the first ones, and some acks with another delivery."""
    random, jobs = Random(seed), Jobs(12)
    strays = random.sample(range(1, 13), 2)
    record = Partition.record

    def faulty(partition, kind, subscription, start, stop, reason="", attempt=(0, 0, 0), due=None):
        delivery, *others = attempt
        wrong = (delivery + 1 if kind == "acked" and delivery in strays else delivery, *others)
        first = start % (5 * COUNT)
        record(partition, kind, subscription, first, first + stop - start, reason, wrong, due)

    monkeypatch.setattr(Partition, "record", faulty)
    whole = results(map(join(jobs.parts())[0].get, NAMES))
    assert whole["deliveries"][1] >= 7
    assert whole["settled"][1]
    boundaries = sorted(random.sample(range(1, 39), 2 * seed + 1))
    assert results(map(join(jobs.parts(*boundaries))[0].get, NAMES)) == whole
    Replica(tmp_path, jobs, snapshots=[each - 39 for each in boundaries]).end()
    monkeypatch.setattr(replica_spans, "INTERVAL_ENTRIES", random.randint(1, 3))
    assert results(audit_with(None, tmp_path, only=NAMES).audits) == whole


@pytest.mark.parametrize("room", [1, replica_spans.SAVED_STATE_BYTES])
def test_a_replay_gives_the_same_report_whether_its_state_is_handed_over(room, tmp_path, monkeypatch):
    Replica(tmp_path, Jobs(9), snapshots=()).end()
    whole = audit_with(None, tmp_path, only=NAMES)
    monkeypatch.setattr(replica_spans, "INTERVAL_ENTRIES", 1)
    monkeypatch.setattr(replica_spans, "SAVED_STATE_BYTES", room)
    divided = audit_with(None, tmp_path, only=NAMES)
    assert (results(divided.audits), divided.activity) == (results(whole.audits), whole.activity)


def test_a_missing_row_marks_its_interval(tmp_path):
    jobs = Jobs(3)
    jobs.rows[1]["chain"] = "00" * 16
    ledgers = read_ledgers([write_ledger(tmp_path / "ledger", jobs.rows)])
    checked = ((each, check_interval(each)) for each in jobs.parts(5, 8))
    joined = audit_intervals(checked, IN_PROCESS, list(AUDITS), LedgerCheck(ledgers))
    assert joined.failed == {EntryId(group=1, index=8)}


def test_machines_are_not_replayed_from_a_distant_snapshot(tmp_path):
    jobs = Jobs(17)
    Replica(tmp_path / "n1", jobs).pack().end()
    Replica(tmp_path / "n2", jobs, snapshots=(-4,)).end()
    found = machine(plan([tmp_path]), entries_max=5)
    assert found.compared
    assert found.checked <= 2 * 2 * 5


@pytest.fixture
def peaks(monkeypatch):
    """The most entries that one task decoded or applied, and the most summaries alive at once."""
    found, entries, alive = {"entries": 0, "summaries": 0}, [], weakref.WeakValueDictionary()

    def spy(owner, name, before):
        original = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *a, **k: before(a[0]) or original(*a, **k))

    def read(_):
        entries.append(1)
        found["entries"] = max(found["entries"], len(entries))

    def created(summary):
        alive[id(summary)] = summary
        found["summaries"] = max(found["summaries"], len(alive))

    monkeypatch.setattr(TaskRunner, "run", lambda _, work: [entries.clear() or each() for each in work])
    monkeypatch.setattr("raftq.spark.task_runner.WINDOW_PER_SLOT", 2)
    spy(Shuffle, "map_here", lambda _: entries.clear())
    for each in (Replay, "steps"), (integrity, "decode"), (sequence_audit, "decode"):
        spy(*each, read)
    for each in StoredSummary, EventSummary:
        spy(each, "__init__", created)
    return found


@pytest.mark.parametrize("is_archive", [False, True])
def test_tasks_and_the_driver_do_not_grow_with_the_log(is_archive, peaks, tmp_path, monkeypatch):
    monkeypatch.setattr(replica_spans, "INTERVAL_ENTRIES", 4)
    seen = []
    for count in 12, 60:
        jobs, root = Jobs(count), tmp_path / str(count)
        Author.add(jobs, jobs.command([b"x"], producer=PRODUCER, sequence=0, keys=[b"k"]))
        if is_archive:
            parts = jobs.parts(*range(4, 3 * count, 4))
            checked = (IN_PROCESS.run([partial(check_interval, each)])[0] for each in parts)
            found = audit_intervals(zip(parts, checked, strict=True), IN_PROCESS, list(AUDITS))
        else:
            Replica(root, jobs).end()
            found = audit_with(None, root, machine_entries_max=0)
        assert "order" in {each.name for each in found.audits if each.violations}
        seen.append(dict(peaks))
    assert seen[0] == seen[1]
    assert 0 < peaks["entries"] <= 16
