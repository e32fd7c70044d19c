"""The table `attempts` and the other tables of a `History`, against what the clients saw."""

import asyncio
import shutil
from collections import Counter, defaultdict
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from attempts_world import Workload, rare_cases
from support.archive_workload import Saved, counted, read, save_both, write_store
from support.archive_world import archive, archiver, intervals, work
from support.server_world import ServerCluster
from support.small_segments import SMALL

import raftq
from raftq.archive.group_writer import IntervalSizes
from raftq.base.failure_texts import without_ciphertext
from raftq.embedded import Cluster
from raftq.errors import Corrupted, InvalidArgument, QueueNotFound
from raftq.sim.backups.copy_sites import MemoryStore
from raftq.spark.analysis.attempts import attempts
from raftq.spark.analysis.history import read_history
from raftq.spark.cluster_connection import loop_thread

TOLERANCE = 0.15
"""The seconds by which a client's view of a time may differ from the log's."""
TABLES = ("attempts", "earlier_attempts", "waiting", "messages", "events")


class Recorded(NamedTuple):
    workload: Workload
    saved: Saved


def record(root, seed):
    store = MemoryStore()
    saved = []

    async def scenario(client):
        await rare_cases(client, world)
        await workload.run(client)
        await asyncio.sleep(1)
        # The client still holds some messages, which it would requeue as it closes.
        await archiver(world, store, sizes=IntervalSizes(interval_entries=50)).run()
        saved.append(save_both(world, store, root))

    with ServerCluster("n1", groups=2, seed=seed) as world:
        workload = Workload(world, seed)
        world.carry_out(scenario, seconds=3_000)
    return Recorded(workload, *saved)


@pytest.fixture(scope="module")
def recorded(tmp_path_factory):
    return record(tmp_path_factory.mktemp("attempts"), seed=1)


def in_seconds(row):
    return {name: value.timestamp() if isinstance(value, datetime) else value for name, value in row.items()}


def collected(frame):
    """The rows as dicts, with times in seconds since 1970."""
    return list(map(in_seconds, frame.toArrow().to_pylist()))


def tables_of(spark, source, names=TABLES, **options):
    with read_history(spark, source, **options) as history:
        return {
            **{name: collected(getattr(history, name)) for name in names},
            "gaps": history.gaps,
            "span": (history.since.timestamp(), history.until.timestamp()),
        }


@pytest.fixture(scope="module")
def tables(spark, recorded):
    return tables_of(spark, recorded.saved.archive)


def of_jobs(rows):
    return [row for row in rows if row["queue_name"] == "jobs"]


def place_of(row):
    return row["subscription"], row["partition"], row["offset"]


def near(seconds):
    return None if seconds is None else pytest.approx(seconds, abs=TOLERANCE, rel=0)


def test_each_delivery_is_one_row_with_what_its_consumer_saw(tables, recorded):
    assert tables["gaps"] == []
    check_attempts(tables, recorded)


def check_attempts(tables, recorded):
    rows = of_jobs(tables["attempts"])
    truth = recorded.workload.attempts
    assert Counter((*place_of(row), row["attempt"]) for row in rows) == Counter(truth.keys())
    for row in rows:
        noted = truth[*place_of(row), row["attempt"]]
        assert (row["key"], row["outcome"], row["error"]) == (noted.key, noted.outcome, noted.error)
        assert row["sent_at"] == near(noted.sent)
        assert noted.due_from - TOLERANCE <= row["due_at"] <= noted.due_to + TOLERANCE
        assert row["delivered_at"] == near(noted.delivered)
        assert row["ended_at"] == near(noted.ended)


def test_the_messages_that_still_wait_are_those_that_no_consumer_finished(tables, recorded):
    check_waiting(tables, recorded)


def check_waiting(tables, recorded):
    rows = of_jobs(tables["waiting"])
    lives = recorded.workload.lives
    expected = [place for place, life in lives.items() if life.state == "waiting"]
    assert Counter(map(place_of, rows)) == Counter(expected)
    for row in rows:
        life = lives[place_of(row)]
        assert (row["key"], row["outcome"], row["left_at"]) == (life.key, "waiting", None)
        assert life.due_from - TOLERANCE <= row["due_at"] <= life.due_to + TOLERANCE
    assert 2 * len(of_jobs(tables["messages"])) == len(lives)


def stories(tables, rows, columns):
    """By queue name, these columns of each row. Times are in whole seconds since the message's send."""
    sent = {(row["queue"], row["offset"]): row["sent_at"] for row in tables["messages"]}
    by_queue = defaultdict(Counter)
    for row in rows:
        if row["queue_name"] != "jobs":
            start = sent[row["queue"], row["offset"]]
            values = [row[name] for name in columns]
            story = [round(each - start) if isinstance(each, float) else each for each in values]
            by_queue[row["queue_name"]][tuple(story)] += 1
    return {name: sorted(found.elements(), key=str) for name, found in by_queue.items()}


def test_rare_attempts(tables):
    columns = ("attempt", "due_at", "delivered_at", "ended_at", "outcome", "error")
    assert stories(tables, tables["attempts"], columns) == {
        "delayed": [(1, 3, 3, 4, "acked", None)],
        "closed": [(1, 0, 1, 3, "requeued", None), (2, 3, 4, 5, "acked", None)],
        "joined": [(1, 1, 3, 4, "requeued", None), (1, 5, 5, 6, "acked", None)],
        "recreated": [(1, 0, 1, 2, "acked", None), (1, 0, 1, 2, "requeued", None)],
        "leased": [(1, 0, 1, 2, "expired", None), (2, 2, 3, 4, "dead", None)],
        "hidden": [(1, 0, 1, 2, "expired", None), (1, 2, 3, 4, "expired", None)],
        "fifo": [(1, 4, 4, 4, "acked", None)],
        "overdue": [(1, 0, 1, 3, "dead", "slow")],
        "secret": [(1, 0, 0, 0, "dead", "[encrypted]")],
    }
    assert {row["key"] for row in tables["attempts"] if row["queue_name"] != "jobs"} == {b"k"}


def test_rare_waits(tables):
    columns = ("subscription", "offset", "due_at", "left_at", "outcome", "reason")
    assert stories(tables, tables["waiting"], columns) == {
        "joined": [
            ("default", 0, 0, 6, "discarded", "purged"),
            ("default", 1, 0, 6, "discarded", "purged"),
            ("late", 1, 1, 4, "discarded", "unsubscribed"),
            ("late", 1, 5, None, "waiting", None),
        ],
        "dropped": [("default", 0, 0, 2, "dead", "expired"), ("default", 2, 60, 3, "discarded", "cancelled")],
        "recreated": [("default", 1, 0, 2, "discarded", "queue_deleted")],
        "hidden": [("default", 0, 4, 5, "discarded", "acked_late")],
        "letters": [("default", 0, 0, None, "waiting", None)],
    }


def test_a_history_has_the_rows_of_the_table_events(tables, recorded):
    columns = [name for name in tables["events"][0] if name != "is_given_back"]
    expected = read(recorded.saved.archive, "events", columns)
    # The table has an encrypted error as it is stored; a history shows what a reader without the key may know.
    expected = [row | {"reason": row["reason"] and without_ciphertext(row["reason"])} for row in expected]
    actual = [{name: row[name] for name in columns} for row in tables["events"]]
    assert counted(actual) == counted(map(in_seconds, expected))


def as_of(attempt, until):
    """The row if the log ended at `until`."""
    if attempt["ended_at"] is None or attempt["ended_at"] < until:
        return attempt
    return {**attempt, "ended_at": None, "outcome": "open", "error": None}


def check_span(spark, tables, source):
    whole = of_jobs(tables["attempts"])
    times = sorted(row["delivered_at"] for row in whole)
    since = times[len(times) * 3 // 5]
    until = times[len(times) * 4 // 5]
    names = ("attempts", "earlier_attempts", "waiting", "events")
    cut = tables_of(spark, source, names, queues=["jobs"], since=since, until=until)
    assert cut["span"] == (since, until)
    begun = [as_of(row, until) for row in whole if row["delivered_at"] < until]
    inside = [row for row in begun if row["delivered_at"] >= since]
    assert any(row["sent_at"] < since for row in inside)
    assert counted(cut["attempts"]) == counted(inside)
    earlier = [row for row in begun if row["delivered_at"] < since <= (row["ended_at"] or until)]
    assert counted(cut["earlier_attempts"]) == counted(earlier)
    events = [row for row in of_jobs(tables["events"]) if since <= row["log_time"] < until]
    assert counted(cut["events"]) == counted(events)
    assert all(row["due_at"] and row["key"] and not row["left_at"] for row in cut["waiting"])
    served_later = {place_of(row) for row in whole if row["due_at"] < until <= row["delivered_at"]}
    assert served_later <= set(map(place_of, cut["waiting"]))


def test_a_span_has_the_keys_and_times_of_messages_that_were_sent_before_it(spark, tables, recorded):
    check_span(spark, tables, recorded.saved.archive)


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(2, 8))
def test_the_tables_are_right_for_other_seeds_and_for_data_directories(spark, tmp_path, seed):
    recorded = record(tmp_path, seed)
    source = recorded.saved.archive if seed % 2 else recorded.saved.directories
    tables = tables_of(spark, source, ("attempts", "waiting", "messages", "events"))
    check_attempts(tables, recorded)
    check_waiting(tables, recorded)
    check_span(spark, tables, source)


def archive_with_gap(root, monkeypatch):
    """Each queue has one message, and is named for what it did before, in and after the gap."""
    monkeypatch.setattr("raftq.archive.archiver.LEASE_SECONDS", 10)
    store = MemoryStore()
    handles = {}

    async def lease(client, name):
        (leased,) = await client.lease(name, visibility_timeout=3_000)
        handles[name] = [leased.handle]

    async def before(client):
        for name in ("held", "held-ended", "waited", "waited-ended", "waited-held", "unseen"):
            await client.create_queue(name, partitions=1, audit_retention=0)
            if name != "unseen":
                await client.send(name, b"x", key=b"k")
            if name.startswith("held"):
                await lease(client, name)

    async def during(client):
        await client.send("unseen", b"x", key=b"k")
        await lease(client, "waited-held")
        await lease(client, "waited-ended")
        for name in ("held-ended", "waited-ended"):
            await client.ack_leases(name, handles[name])

    async def after(client):
        await lease(client, "unseen")
        await client.ack_leases("held", handles["held"])

    with ServerCluster("n1", groups=1, tuning=SMALL) as world:
        work(world, 0, audit_retention=0)
        world.carry_out(before)
        archive(world, store)
        world.carry_out(during)
        work(world, 60, size=4_000)
        world.run(20)
        world.carry_out(after)
        world.run(1)
        archive(world, store)
    assert any(interval.after for interval in intervals(store, 1))
    return write_store(store, root), intervals(store, 1)[-1].end.log_time / 1e6


def test_a_gap_is_refused_or_leaves_unknown_what_happened_in_it(spark, tmp_path, monkeypatch):
    root, _ = archive_with_gap(tmp_path, monkeypatch)
    with pytest.raises(Corrupted, match=r"gap from .* \(allow gaps"):
        attempts(spark, root)
    tables = tables_of(spark, root, ("attempts", "waiting", "events"), allow_gaps=True)
    [gap] = tables["gaps"]
    assert gap.startswith("group 1: gap from")
    known = [
        (row["queue_name"], row["outcome"], row["key"], bool(row["due_at"]), bool(row["ended_at"]))
        for row in tables["attempts"]
        if row["queue_name"] != "jobs"
    ]
    assert sorted(known) == [
        ("held", "acked", b"k", True, True),
        ("held-ended", "open", b"k", True, False),
        ("unseen", "open", None, False, False),
        ("waited-held", "open", b"k", True, False),
    ]
    assert [(row["queue_name"], bool(row["due_at"])) for row in tables["waiting"]] == [("waited", True)]
    held = [row["event"] for row in tables["events"] if row["queue_name"] == "held"]
    assert sorted(held) == ["acked", "delivered", "published"]


@pytest.mark.soak
def test_a_delivery_that_ended_in_a_gap_is_not_open_in_a_later_span(spark, tmp_path, monkeypatch):
    root, end = archive_with_gap(tmp_path, monkeypatch)
    tables = tables_of(spark, root, ("earlier_attempts", "periods"), since=end)
    assert tables["gaps"] == []
    still_open = sorted((row["queue_name"], row["key"]) for row in tables["earlier_attempts"])
    assert still_open == [("unseen", None), ("waited-held", b"k")]
    assert "held-ended" not in {row["queue_name"] for row in tables["periods"]}


@pytest.mark.soak
def test_a_span_looks_back_only_as_far_as_its_tables_need(spark, tmp_path):
    async def begin(client):
        for name in ("forgotten", "joined", "held"):
            await client.create_queue(name, partitions=1)
            await client.send(name, b"x", key=b"k")
        await client.lease("held", visibility_timeout=3_000)

    async def join(client):
        await client.ack(await client.receive("joined"))
        await client.subscribe("joined", "late")

    with ServerCluster("n1", groups=1) as world:
        world.carry_out(begin)
        work(world, 12, partitions=1)
        world.run(1)
        since = world.machines["n1"].clock.wall() / 1e6
        work(world, 2)
        world.carry_out(join)
        archive(world, store := MemoryStore(), sizes=IntervalSizes(interval_entries=9))
    root = write_store(store, tmp_path)
    tables = tables_of(spark, root, ("earlier_attempts",), queues=["held"], since=since)
    [held] = tables["earlier_attempts"]
    assert (held["key"], held["due_at"]) == (b"k", held["sent_at"])
    with read_history(spark, root, queues=["forgotten", "jobs"], since=since, only_attempts=True) as history:
        assert [bool(row.due_at and row.sent_at) for row in history.attempts.collect()] == [True] * 2
        assert [row.key for row in history.waiting.collect()] == [None]


@pytest.mark.soak
def test_damage_is_an_error_or_a_warning_unless_the_span_avoids_it(spark, recorded, tmp_path):
    root = Path(shutil.copytree(recorded.saved.archive, tmp_path / "archive"))
    _, damaged, following, *_ = intervals(recorded.saved.store, 1)
    (root / damaged.chunks[0].name).write_bytes(b"altered")
    with pytest.raises(Corrupted, match="gap from"):
        attempts(spark, root)
    with pytest.warns(UserWarning, match="incomplete: group 1: gap from"):
        assert attempts(spark, root, allow_gaps=True).count()
    assert attempts(spark, root, since=following.first_time / 1e6).count()


@pytest.mark.soak
def test_messages_wait_in_a_span_without_any_entry(spark, tmp_path):
    async def send(client):
        await client.create_queue("q", partitions=1)
        await client.send("q", b"x", key=b"k", delay=5)

    with ServerCluster("n1", groups=1) as world:
        world.carry_out(send)
        world.run(30)
        archive(world, store := MemoryStore())
    last_entry_at = intervals(store, 1)[-1].end.log_time / 1e6
    tables = tables_of(spark, write_store(store, tmp_path), since=last_entry_at + 5)
    [row] = tables["waiting"]
    assert (row["key"], row["due_at"]) == (b"k", near(last_entry_at))
    assert tables["attempts"] == tables["messages"] == tables["events"] == []
    assert tables["span"][1] > last_entry_at + 20


@pytest.mark.soak
def test_a_cluster_needs_no_encryption_keys_and_is_left_without_log_leases(spark, tmp_path):
    with loop_thread() as thread:
        cluster = Cluster(1, data=tmp_path, groups=1)
        thread.run(cluster.start())
        try:
            with raftq.Client(cluster.url, encryption_keys={"cards": bytes(32)}) as client:
                client.create_queue("cards", encrypted=True)
                assert attempts(spark, cluster.url).count() == 0
                client.send("cards", b"4111", key=b"k")
                client.ack(client.receive("cards", wait=30))
                client.delete_queue("cards")
                with read_history(spark, cluster.url):
                    assert client.cluster.log_leases()["leases"]
                frame = attempts(spark, cluster.url, queues="cards", since="1h")
                assert client.cluster.log_leases()["leases"] == []
        finally:
            thread.run(cluster.stop())
    [row] = frame.collect()
    assert (row.queue_name, row.key, row.attempt, row.outcome) == ("cards", b"k", 1, "acked")


@pytest.mark.parametrize(
    ("options", "error", "text"),
    [
        ({"queues": ["typo"]}, QueueNotFound, "no queue 'typo'"),
        ({"queues": []}, InvalidArgument, "queue is empty"),
        ({"since": "soon"}, InvalidArgument, "since: 'soon' is not a timestamp"),
        ({"until": "2999-01-01"}, Corrupted, "the archive ends at"),
        ({"ranges": "true"}, InvalidArgument, "ranges does not apply"),
        ({"source": []}, InvalidArgument, "give a source"),
        ({"source": ["raftq://n1", "data"]}, InvalidArgument, "read by itself"),
    ],
)
def test_bad_arguments_are_refused_before_spark_runs(recorded, options, error, text):
    with pytest.raises(error, match=text):
        attempts(None, **{"source": recorded.saved.archive, **options})
