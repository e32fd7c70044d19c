"""`raftq analyze --tables`, tasks and completion times. Most tests run Spark's tasks in this process."""

import asyncio
import json
import os
import shutil
import stat
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, nullcontext
from datetime import UTC, datetime, timedelta
from functools import partial
from types import SimpleNamespace

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

import pyarrow.parquet as pq
from attempts_world import Workload, new_client, rare_cases
from support.archive_workload import counted, save_both, write_store
from support.archive_world import archive, archiver, intervals, work
from support.server_world import ServerCluster
from support.small_segments import SMALL
from typer.testing import CliRunner

from raftq import Client
from raftq.archive.group_writer import GroupWriter, IntervalSizes
from raftq.cli.main import app
from raftq.copies.stores.opening import open_store
from raftq.embedded import Node
from raftq.errors import InvalidArgument
from raftq.jobs.calls.format import Call, encode
from raftq.sim.backups.copy_sites import MemoryStore
from raftq.spark.analysis import analyze as analyze_module
from raftq.spark.analysis import event_tables, pairing, read_plans, scans, span_reading
from raftq.spark.analysis.analyze import analyze
from raftq.spark.analysis.frequent_values import error_group
from raftq.spark.analysis.history import read_history
from raftq.spark.analysis.saved_tables import SavedTables
from raftq.spark.analysis.span_reading import read_periods
from raftq.spark.java import SparkUnavailableError
from raftq.spark.time_span import ALL_TIME

FEW_ENTRIES = IntervalSizes(interval_entries=9)


@pytest.fixture(autouse=True)
def _no_jvm(monkeypatch):
    monkeypatch.setattr(analyze_module, "_own_session", lambda _: nullcontext())


def run(source, **options):
    """The report, and how many intervals it replayed."""
    report = analyze(source, **options).to_map()
    return report, report.pop("intervals_replayed")


def files_in(directory):
    return {path for path in directory.rglob("*") if path.is_file()}


@pytest.fixture(scope="module")
def varied(tmp_path_factory):
    """Two groups with delays, redrives, moves, late subscriptions and undelivered messages."""
    store = MemoryStore()

    async def scenario(client):
        await rare_cases(client, world)
        await Workload(world, 1).run(client)
        await archiver(world, store, sizes=IntervalSizes(interval_entries=50)).run()

    with ServerCluster("n1", groups=2, seed=1) as world:
        world.carry_out(scenario, seconds=3_000)
    root = write_store(store, tmp_path_factory.mktemp("varied"))
    return SimpleNamespace(root=root, end=intervals(store, 1)[-1].end.log_time / 1e6)


@pytest.fixture(scope="module")
def simple(tmp_path_factory):
    """An encrypted archive, the same after more work and a prune, and another of the same cluster."""
    store = MemoryStore()
    copies = {}
    with ServerCluster("n1", groups=1) as world:
        work(world, 10, partitions=1)
        for name, destination, options in (
            ("root", store, {"passphrase": "a long passphrase"}),
            ("other", MemoryStore(), {}),
            ("pruned", store, {"passphrase": "a long passphrase", "keep_for": 20}),
        ):
            work(world, 7)
            archive(world, destination, sizes=FEW_ENTRIES, **options)
            copies[name] = write_store(destination, tmp_path_factory.mktemp(name))
            world.run(30)
    return SimpleNamespace(**copies, kept={each.number for each in intervals(store, 1)})


def test_tables_serve_any_span_queue_and_slo(varied, tmp_path):
    _, replayed = run(varied.root, tables=tmp_path, queues="jobs")
    assert replayed > 4
    run(varied.root, tables=tmp_path)
    for options in ({"slo": 0.5}, {"slo": 3, "since": varied.end - 40, "until": varied.end - 12, "queues": "jobs"}):
        expected, _ = run(varied.root, **options)
        report, replayed = run(varied.root, tables=tmp_path, **options)
        assert report == expected
        assert replayed == 0


def test_the_division_of_the_work_changes_nothing(varied, monkeypatch):
    expected = run(varied.root, slo=3)
    monkeypatch.setattr(event_tables, "_CHANGES_MAX", 7)
    monkeypatch.setattr(pairing, "_BLOCK_OFFSETS", 2)
    monkeypatch.setattr(pairing, "bucket_count", lambda *_: 5)
    assert run(varied.root, slo=3) == expected


@pytest.mark.parametrize("step", [None, "span", "past", "pairing"])
def test_spark_starts_only_for_a_large_step_and_changes_nothing(step, spark, varied, monkeypatch):
    def start(_master):
        starts.append(step)
        return nullcontext(spark)

    def is_large(work):
        return bool(work.reads) and step == ("span" if work.messages is None else "past")

    options = {"slo": 3, "since": varied.end - 40}
    expected = run(varied.root, **options)
    starts = []
    monkeypatch.setattr(analyze_module, "_own_session", start)
    if step == "pairing":
        monkeypatch.setattr(span_reading, "_IN_PROCESS_ROWS_MAX", 1)
    elif step is not None:
        monkeypatch.setattr(span_reading, "_is_large", is_large)
    assert run(varied.root, **options) == expected
    assert starts == ([step] if step else [])


def test_a_data_directory_needs_spark_only_if_it_is_large_or_a_cluster_is_named(tmp_path, monkeypatch):
    def lack_java(_master):
        raise SparkUnavailableError("no Java")

    with Node(data=tmp_path) as node, Client(node.url) as client:
        client.create_queue("jobs")
        client.send("jobs", b"job")
        client.ack(client.receive("jobs", wait=60))
    monkeypatch.setattr(analyze_module, "_own_session", lack_java)
    assert [queue["attempts"] for queue in run(tmp_path)[0]["queues"]] == [1]
    with pytest.raises(SparkUnavailableError):
        analyze(tmp_path, master="spark://127.0.0.1:7077")
    monkeypatch.setattr(span_reading, "_IN_PROCESS_BYTES_MAX", 100)
    with pytest.raises(SparkUnavailableError):
        analyze(tmp_path)


def test_excerpts_give_the_periods_of_a_history(spark, varied):
    options = scans.reader_options(varied.root, None, {})
    [periods] = read_periods(None, options, ALL_TIME, ExitStack()).periods.collect()
    with read_history(spark, varied.root) as history:
        expected = history.periods.toArrow()
    assert expected.column_names[-4:] == ["left_at", "reason", "task", "returned_to"]
    actual = periods.select(expected.column_names)
    assert counted(actual.to_pylist()) == counted(expected.to_pylist())


def test_spark_writes_tables_that_it_can_query(spark, simple, tmp_path, monkeypatch):
    expected = run(simple.root)
    monkeypatch.setattr(pairing, "bucket_count", lambda *_: 2)
    assert run(simple.root, tables=tmp_path, spark=spark) == expected
    acks = spark.read.parquet(str(tmp_path / "events")).where("event = 'acked'")
    messages = spark.read.parquet(str(tmp_path / "messages"))
    assert 13 <= acks.join(messages, ["queue_name", "partition", "offset"]).count() <= 17


def flip_a_bit(path, _other):
    data = bytearray(path.read_bytes())
    data[len(data) // 3] ^= 1
    path.write_bytes(data)


HARMS = {
    "flipped": flip_a_bit,
    "half": lambda path, _: path.write_bytes(path.read_bytes()[:100]),
    "missing": lambda path, _: path.unlink(),
    "of another interval": lambda path, other: shutil.copy(other, path),
}


@pytest.mark.parametrize("harm", HARMS)
def test_a_harmed_interval_is_replayed_and_saved_again(simple, tmp_path, harm):
    expected, _ = run(simple.root, tables=tmp_path)
    for patterns in (["events/*"], ["messages/*"], ["*/*.sha256"], ["ev*/*", "me*/*", "*/*.sha256"]):
        for pattern in patterns:
            HARMS[harm](*sorted(tmp_path.glob(pattern))[1:3])
        assert run(simple.root, tables=tmp_path) == (expected, 1)
    assert run(simple.root, tables=tmp_path) == (expected, 0)


def test_tables_of_another_version_are_replaced(simple, tmp_path, monkeypatch):
    expected = run(simple.root, tables=tmp_path)
    before = set(tmp_path.glob("*/*.parquet"))
    monkeypatch.setattr(read_plans, "SavedTables", partial(SavedTables, version=0))
    assert run(simple.root, tables=tmp_path) == expected
    assert not before & files_in(tmp_path)


def test_a_prune_deletes_only_the_tables_of_its_intervals(simple, tmp_path):
    run(simple.other, tables=tmp_path)
    foreign = files_in(tmp_path)
    assert run(simple.root, tables=tmp_path) == run(simple.root)
    oldest = min(set(tmp_path.glob("messages/*")) - foreign)
    for name in ("notes.txt", "mine.parquet", f"{oldest.name}.bak", f"{oldest.stem}-copy.parquet"):
        foreign.add(shutil.copy(oldest, oldest.with_name(name)))
    shutil.copy(oldest, oldest.with_name(f".{oldest.stem}.k1ll3d.unfinished"))
    assert run(simple.pruned, tables=tmp_path)[0] == run(simple.pruned)[0]
    assert foreign <= files_in(tmp_path)
    assert not oldest.exists()
    numbers = {int(path.name.split("-")[3]) for path in files_in(tmp_path) - foreign if path.suffix}
    assert numbers
    assert numbers <= simple.kept


def test_analyses_may_share_a_directory_even_across_a_prune(simple, tmp_path):
    roots = [simple.root, simple.root, simple.pruned, simple.pruned]
    with ThreadPoolExecutor(len(roots)) as threads:
        reports = list(threads.map(lambda root: run(root, tables=tmp_path)[0], roots))
    assert reports == [run(root)[0] for root in roots]


@pytest.mark.parametrize("number", [1, 2, 3])
def test_a_damaged_interval_is_a_gap_and_is_not_saved(tmp_path, number):
    """A job has three entries, so one of these intervals has the ack of an earlier delivery."""
    with ServerCluster("n1", groups=1) as world:
        work(world, 20, partitions=1)
        world.run(60)
        archive(world, store := MemoryStore(), sizes=IntervalSizes(interval_entries=10))
    root = write_store(store, tmp_path / "archive")
    (root / intervals(store, 1)[number].chunks[0].name).write_bytes(b"altered")
    for _ in range(2):
        report, _ = run(root, tables=tmp_path / "tables")
        assert len(report["gaps"]) == 1
        [jobs] = report["queues"]
        assert (jobs["waiting"], jobs["late"]) == (0, 0)


@pytest.fixture(scope="module")
def growing(tmp_path_factory):
    """Three copies of an archive, in whose only interval 5, 10 and 15 messages have been acknowledged."""
    store = MemoryStore()
    copies = []

    async def scenario(client):
        await client.create_queue("jobs", partitions=1)
        running = archiver(world, store)
        for _ in range(3):
            await client.send_many("jobs", [b"x"] * 5)
            await client.ack(await client.receive("jobs", max_messages=5))
            await running.run()
            copies.append(write_store(store, tmp_path_factory.mktemp("growing")))

    with ServerCluster("n1", groups=1) as world, pytest.MonkeyPatch.context() as patch:
        # Each run would begin an interval, whereas `--follow` goes on with the open one.
        never = property(lambda _: False, lambda *_: None)
        patch.setattr(GroupWriter, "_is_interval_from_earlier_run", never, raising=False)
        world.carry_out(scenario)
    assert len(intervals(store, 1)) == 1
    return copies


def acks_in(tables):
    events = pq.read_table(tables / "events", filters=[("event", "=", "acked")])
    return sum(events["count"].to_pylist())


def test_a_query_counts_the_newest_interval_once_as_it_grows(growing, tmp_path):
    for number, root in enumerate(growing, 1):
        run(root, tables=tmp_path)
        assert acks_in(tmp_path) == len(pq.read_table(tmp_path / "messages")) == 5 * number


def test_a_slower_analysis_leaves_no_second_version_of_an_interval(growing, tmp_path, monkeypatch):
    def save_after_a_later_analysis(*arguments):
        monkeypatch.setattr(SavedTables, "save", save)
        run(growing[1], tables=tmp_path)
        save(*arguments)

    save = SavedTables.save
    monkeypatch.setattr(SavedTables, "save", save_after_a_later_analysis)
    run(growing[0], tables=tmp_path)
    assert acks_in(tmp_path) == len(pq.read_table(tmp_path / "messages")) == 10
    assert run(growing[1], tables=tmp_path)[1] == 0


def access_in(directory):
    """The permissions of the group and of others that any file or folder has."""
    return {(path.is_dir(), stat.S_IMODE(path.stat().st_mode) & 0o077) for path in directory.rglob("*")}


PRIVATE = {(True, 0), (False, 0)}
SHARED = {(True, 0o070), (False, 0o060)}


@pytest.mark.parametrize(
    ("mode", "umask", "access"), [(None, 0o000, PRIVATE), (0o755, 0o000, PRIVATE), (0o770, 0o077, SHARED)]
)
def test_only_a_group_writable_directory_shares_its_tables(simple, tmp_path, mode, umask, access):
    tables = tmp_path / "tables"
    if mode is not None:
        tables.mkdir()
        tables.chmod(mode)
    own_umask = os.umask(umask)
    try:
        for _ in range(2):
            run(simple.root, tables=tables)
            assert access_in(tables) == access
    finally:
        os.umask(own_umask)


def test_tables_follow_a_directory_that_is_shared_later(simple, tmp_path):
    tables = tmp_path / "tables"
    run(simple.root, tables=tables)
    # Only root, or a user with a second group, can show that the directory's group is taken.
    group = 4_321 if os.geteuid() == 0 else max([os.getegid(), *os.getgroups()])
    os.chown(tables, -1, group)
    tables.chmod(0o770)
    replaced = min(tables.glob("events/*"))
    own = replaced.rename(tmp_path / "own")
    replaced.symlink_to(own)
    min(tables.glob("_checksums/*.sha256")).unlink()
    assert run(simple.root, tables=tables)[1] == 1
    assert access_in(tables) == SHARED
    assert {path.stat().st_gid for path in tables.rglob("*")} == {group}
    assert stat.S_IMODE(own.stat().st_mode) == 0o600, "a link is not followed"


def test_tables_are_private_again_once_their_directory_is_not_group_writable(simple, tmp_path):
    for mode, access in ((0o770, SHARED), (0o750, PRIVATE)):
        tmp_path.chmod(mode)
        run(simple.root, tables=tmp_path)
        assert access_in(tmp_path) == access


def test_tables_in_s3(simple, s3):
    expected, replayed = run(simple.root, tables=s3)
    result = CliRunner().invoke(app, ["analyze", str(simple.root), "--tables", s3, "--json"])
    report = json.loads(result.stdout)
    assert report.pop("intervals_replayed") == 0 < replayed
    assert report == expected
    oldest = min(open_store(s3).names("events"))
    run(simple.pruned, tables=s3)
    assert oldest not in open_store(s3).names("events")


def test_wrong_places_are_refused(simple, tmp_path, monkeypatch):
    for source, tables, advice in (
        (tmp_path, tmp_path, "needs a log archive"),
        (simple.root, "hdfs://tables", "--tables takes a directory"),
        (simple.root, __file__, "not a writable directory"),
    ):
        with pytest.raises(InvalidArgument, match=advice):
            run(source, tables=tables)
    monkeypatch.setattr(SavedTables, "prepare", lambda *_: None)
    with pytest.raises(InvalidArgument, match="an executor does not see"):
        run(simple.root, tables=tmp_path)
    assert not files_in(tmp_path)


@pytest.mark.parametrize("interval_entries", [3, 1_000])
def test_a_log_whose_consumer_died_before_the_span_is_a_finding(tmp_path, interval_entries):
    async def scenario(client):
        for name in ("abandoned", "results"):
            await client.create_queue(name, partitions=1, retain="log")
        await client.send("abandoned", b"x")
        await client.ack(await client.receive("abandoned"))
        for _ in range(20):
            await asyncio.sleep(5)
            await client.send("abandoned", b"x")
            await client.send("results", b"x")

    with ServerCluster("n1", groups=1) as world:
        world.carry_out(scenario, seconds=300)
        archive(world, store := MemoryStore(), sizes=IntervalSizes(interval_entries=interval_entries))
    end = datetime.fromtimestamp(intervals(store, 1)[-1].end.log_time / 1e6, UTC)
    report = analyze(write_store(store, tmp_path), slo=5, since=end - timedelta(seconds=60))
    assert [problem.name for problem in report.findings] == ["abandoned"]


def test_tasks_completion_pauses_and_logs(tmp_path):
    celery = b'{"headers":{"task":"resize"},"delivery_info":{}}\n[]'
    mail = encode(Call(task="mail", args=["private" * 500]))

    async def scenario(client):
        await client.create_queue("jobs", partitions=1, compression="zstd")
        await client.create_queue("log", partitions=1, retain="log")
        await client.create_queue("secret", partitions=1, encrypted=True)
        await client.send("log", b"x")
        async with new_client(world, encryption_keys={"secret": bytes(32)}) as other:
            await other.send("secret", mail)
        await client.send("jobs", mail, delay=5)
        await asyncio.sleep(6)
        await client.nack(await client.receive("jobs"), delay=4, reason="HTTP 429")
        retried = await client.receive("jobs", wait=10)
        await asyncio.sleep(2)
        await client.ack(retried)
        await client.send_many("jobs", [celery, b'\xff"task"', encode(Call(task="\ud800"))])
        await client.update_queue("jobs", paused=True)
        await asyncio.sleep(3)
        await client.update_queue("jobs", paused=False)
        await client.ack(await client.receive("jobs", max_messages=3))

    with ServerCluster("n1", groups=1) as world:
        world.carry_out(scenario)
        archive(world, store := MemoryStore(), sizes=IntervalSizes(interval_entries=3))
    report = analyze(write_store(store, tmp_path / "archive"), slo=5, tables=tmp_path / "tables")
    queues = {each.totals.name: each for each in report.queues}
    jobs = queues["jobs"]
    completions = {task.name: round(task.completion.max) for task in jobs.totals.tasks}
    assert completions == {"mail": 7, "resize": 3, "\\ud800": 3}
    assert (jobs.totals.messages, jobs.totals.late, jobs.totals.missed) == (4, 1, 0)
    assert [round(stop - start) for start, stop in jobs.details.pauses] == [3]
    assert [name for name, each in queues.items() if each.totals.is_unconsumed_log] == ["log"]
    assert queues["secret"].totals.tasks == ()
    assert "private" not in str(pq.read_table(tmp_path / "tables" / "messages").to_pylist())


def test_a_compacted_log_has_the_keys_and_tasks_of_older_messages(tmp_path):
    async def send(client):
        await client.create_queue("old", partitions=1, audit_retention=0)
        await client.send("old", encode(Call(task="mail")), key=b"k")

    async def finish(client):
        await client.lease("old", visibility_timeout=3_000)

    with ServerCluster("n1", groups=1, tuning=SMALL) as world:
        world.carry_out(send)
        work(world, 60, size=4_000, audit_retention=0)
        world.run(20)
        world.carry_out(finish)
        world.run(1)
        saved = save_both(world, MemoryStore(), tmp_path)
    [old] = analyze(saved.directories, queues="old").queues
    assert (old.details.keys[0].key, old.totals.tasks[0].name) == (b"k", "mail")
    assert sum(each.totals.messages for each in analyze(saved.directories).queues) < 60


@pytest.mark.parametrize(
    ("error", "group"),
    [
        ("HTTP 429 for order 500", "HTTP 429 for order #"),
        ("HTTPError: HTTP Error 503: try in 120 s", "HTTPError: HTTP Error 503: try in # s"),
        ("404 Client Error: for url /orders/404", "404 Client Error: for url /orders/#"),
        ("Server error '502 Bad Gateway' for 7", "Server error '502 Bad Gateway' for #"),
        ("status_code=500, status 5001", "status_code=500, status #"),
        ("HTTP/1.1 500 from http://192.0.2.1:443", "HTTP/# 500 from http://#"),
        ("order 404 not found", "order # not found"),
    ],
)
def test_only_an_http_status_is_kept(error, group):
    assert error_group(error) == group
