"""A report on a span of an archive reads little of the time before it, and loses nothing by that. No JVM starts."""

import asyncio
import random
import shutil
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

import numpy as np
import pyarrow as pa
from attempts_world import Workload, rare_cases
from support.archive_workload import counted, write_store
from support.archive_world import archiver, intervals
from support.server_moves import groups_of, move
from support.server_world import ServerCluster

from raftq.archive.group_writer import IntervalSizes
from raftq.archive.repository import ArchiveRepository, find_archive
from raftq.jobs.calls.format import Call, encode
from raftq.sim.backups.copy_sites import MemoryStore
from raftq.spark import datasets
from raftq.spark.analysis import analyze as analyze_module
from raftq.spark.analysis import look_back, scans, span_reading
from raftq.spark.analysis.analyze import analyze
from raftq.spark.analysis.look_back import ReadPurpose
from raftq.spark.analysis.read_plans import ArchiveReadPlan
from raftq.spark.archived_logs.part_selection import ArchivedLogs
from raftq.spark.time_span import TimeSpan

MAIL = encode(Call(task="mail"))
MONTH = 29 * 86_400
ROUNDS = 16


@pytest.fixture(autouse=True)
def _no_jvm(monkeypatch):
    monkeypatch.setattr(analyze_module, "_own_session", lambda _: nullcontext())


def in_full(monkeypatch, read):
    """The result if every interval up to the span's end is replayed, and nothing is looked up."""

    def whole_plan(repository, options, *others, **keywords):
        options = options._replace(span=TimeSpan(until=options.span.until))
        return ArchiveReadPlan(repository, options, *others, **keywords)

    with monkeypatch.context() as patch:
        patch.setattr(span_reading, "ArchiveReadPlan", whole_plan)
        return read()


def check_report(monkeypatch, root, **options):
    """Returns the report, and how many intervals it and a full replay took."""
    report = analyze(root, slo=2, **options)
    expected = in_full(monkeypatch, lambda: analyze(root, slo=2, **options))
    assert replace(report, intervals_replayed=expected.intervals_replayed).to_map() == expected.to_map()
    return report, report.intervals_replayed, expected.intervals_replayed


def periods_of(root, span, purpose):
    options = scans.reader_options(root, None, {})
    found = span_reading.read_periods(None, options, span, ExitStack(), purpose=purpose).periods
    rows = pa.concat_tables(found.collect()).to_pylist()
    return counted(row for row in rows if row["delivered_at"] or purpose is ReadPurpose.HISTORY)


def record(root, scenario, *, seed=1, groups=1, interval_entries=12):
    """An archive of the scenario, and the times of its first and last entry, in seconds."""
    store = MemoryStore()

    async def run(client):
        await scenario(client, world)
        await archiver(world, store, sizes=IntervalSizes(interval_entries=interval_entries)).run()

    with ServerCluster("n1", groups=groups, seed=seed) as world:
        world.carry_out(run, seconds=3_000)
    found = intervals(store, 1)
    return write_store(store, root), found[0].since / 1e6, found[-1].end.log_time / 1e6


async def nothing(_client, _name):
    pass


async def remind(client, name):
    await client.send(name, MAIL, key=b"k", delay=MONTH)


async def send(client, name):
    await client.send(name, MAIL, key=b"k")


async def reject(client, name):
    await send(client, name)
    await client.nack(await client.receive(name), reject=True, reason="bad")


async def hold(client, name):
    await send(client, name)
    await client.lease(name, visibility_timeout=3_000)


async def postpone(client, name):
    await client.nack(await client.receive(name), delay=3_000, reason="later")


async def redrive(client, name):
    await client.redrive(name)


async def purge_dead(client, name):
    await client.purge_dead(name)


class Past(NamedTuple):
    """What happens in a queue, and how many intervals before the span tell of it."""

    intervals: int
    first: Callable = nothing
    each_round: Callable = nothing
    halfway: Callable = nothing
    in_span: Callable = nothing


PASTS = {
    "reminder": Past(0, first=remind),
    "reminders": Past(0, each_round=remind),
    "log": Past(0, each_round=send),
    "dead": Past(0, first=reject),
    "purged": Past(0, first=reject, in_span=purge_dead),
    "redriven": Past(2, first=reject, in_span=redrive),
    "stuck": Past(1, first=send),
    "held": Past(2, first=hold),
    "failed-later": Past(3, first=send, halfway=postpone),
}


@pytest.fixture(scope="module")
def pasts(tmp_path_factory):
    """An archive with a queue for each of `PASTS`, and the start of a span at its end."""

    async def scenario(client, _world):
        for name, past in PASTS.items():
            options = {"retain": "log"} if name == "log" else {}
            await client.create_queue(name, partitions=1, **options)
            await past.first(client, name)
        await client.create_queue("jobs", partitions=1)
        for number in range(ROUNDS):
            for name, past in PASTS.items():
                await past.each_round(client, name)
                if number == ROUNDS // 2:
                    await past.halfway(client, name)
            # An interval goes on while its entries are smaller than a snapshot.
            for _ in range(4):
                await client.send("jobs", random.Random(number).randbytes(2_000))
                await client.ack(await client.receive("jobs"))
            await asyncio.sleep(5)
        for name, past in PASTS.items():
            await past.in_span(client, name)

    root, _, end = record(tmp_path_factory.mktemp("pasts"), scenario)
    return root, end - 1


@pytest.mark.parametrize("name", PASTS)
def test_a_short_report_replays_few_intervals(pasts, monkeypatch, name):
    root, since = pasts
    _, replayed, whole = check_report(monkeypatch, root, since=since, queues=name)
    assert whole >= ROUNDS
    intervals_in_span = 2
    assert replayed <= intervals_in_span + PASTS[name].intervals


def test_old_messages_count_and_only_idle_ones_lack_their_past(pasts):
    root, since = pasts
    queues = {each["name"]: each for each in analyze(root, since=since).to_map()["queues"]}
    assert queues["stuck"]["oldest_waiting_seconds"] > 5 * ROUNDS
    assert [task["name"] for task in queues["stuck"]["tasks"]] == ["mail"]
    assert queues["reminders"]["messages"] == queues["log"]["waiting"] == ROUNDS
    assert queues["reminders"]["tasks"] == queues["log"]["tasks"] == []
    assert queues["log"]["oldest_waiting_seconds"] < 5


@pytest.mark.parametrize("is_bounded", [False, True])
def test_scattered_delays_have_each_interval_read_only_once(tmp_path, monkeypatch, is_bounded):
    draw = random.Random(1)
    reads = Counter()
    entries = ArchiveRepository.entries

    def counted_entries(repository, interval):
        if interval.group == 1:
            reads[interval.number] += 1
        return entries(repository, interval)

    async def scenario(client, _world):
        await client.create_queue("jobs", partitions=1)
        await client.create_queue("padding", partitions=1)
        for _ in range(8):
            await client.send_many("jobs", [MAIL] * 8, delay=list(range(10, 26, 2)))
            await client.send("padding", draw.randbytes(20_000))
        await asyncio.sleep(11)
        for _ in range(8):
            await client.ack(await client.receive("jobs", max_messages=8))
            await client.send("padding", draw.randbytes(20_000))
            await asyncio.sleep(2)

    root, _, end = record(tmp_path, scenario, interval_entries=2)
    monkeypatch.setattr(ArchiveRepository, "entries", counted_entries)
    analyze(root, since=end - 9 if is_bounded else None, queues="jobs")
    assert len(reads) > 8
    assert set(reads.values()) == {1}


async def slow_lives(client, seed):
    """Messages whose few events lie far apart, while other queues fill the intervals between them."""
    draw = random.Random(seed)
    await client.create_queue("slow", partitions=2, delivery_limit=3, on_expiry="dead_letter")
    await client.create_queue("results", partitions=1, retain="log")
    await client.subscribe("results", "reader")
    for step in range(50):
        name = draw.choice(["slow", "slow", "results"])
        subscription = "reader" if name == "results" and step < 40 else "default"
        action = draw.choice(["send", "send", "fail", "fail", "finish", "operate"])
        if action == "send":
            options = draw.choice([{}, {}, {"delay": 20}, {"delay": MONTH}, {"ttl": 4}])
            await client.send_many(name, [MAIL] * 2, keys=b"%d" % draw.randrange(4), **options)
        elif action == "operate":
            await operate(client, draw, step)
        elif messages := await client.receive(name, subscription=subscription):
            if action == "finish":
                await client.ack(messages)
            else:
                options = draw.choice([{"count": False}, {"delay": 15}, {"reject": True}, {}])
                await client.nack(messages, **options)
        await asyncio.sleep(draw.uniform(1, 3))


async def operate(client, draw, step):
    action = draw.choice(["redrive", "move", "pause", "subscribe"])
    if action == "redrive":
        await client.redrive("slow")
    elif action == "move":
        await move(client, "slow", 0, group=3 - (await groups_of(client, "slow"))[0])
    elif action == "pause":
        await client.update_queue("slow", paused=True)
        await asyncio.sleep(6)
        await client.update_queue("slow", paused=False)
    else:
        await client.subscribe("slow", f"late-{step}")


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(1, 9))
def test_any_span_equals_that_of_a_full_replay(tmp_path, monkeypatch, seed):
    async def scenario(client, world):
        await rare_cases(client, world)
        await asyncio.gather(Workload(world, seed).run(client, 80), slow_lives(client, seed))

    root, start, end = record(tmp_path, scenario, seed=seed, groups=2)
    draw = random.Random(seed)
    saved_intervals = 0
    for number in range(4):
        since = draw.uniform(start, end - 1)
        until = draw.choice([None, min(since + draw.uniform(1, 20), end)])
        monkeypatch.setattr(look_back, "_RANGES_MAX", 2 if number == 0 else 1_024)
        _, replayed, whole = check_report(monkeypatch, root, since=since, until=until)
        saved_intervals += whole - replayed
        span = TimeSpan.parse(since, until)
        purpose = ReadPurpose.HISTORY if number % 2 else ReadPurpose.ATTEMPTS
        expected = in_full(monkeypatch, partial(periods_of, root, span, purpose))
        assert periods_of(root, span, purpose) == expected
    assert saved_intervals > 0


def test_damage_that_hides_the_past_of_a_message_is_one_gap(pasts, tmp_path):
    root = shutil.copytree(pasts[0], tmp_path / "archive")
    [_, *earlier, _, _] = ArchivedLogs(find_archive([str(root)])).parts[1]
    for part in earlier:
        (root / part.interval.snapshot.name).write_bytes(b"altered")
    report = analyze(root, since=pasts[1], queues="stuck")
    [gap] = report.gaps
    assert gap.startswith("older messages may have waited longer")
    assert analyze(root, since=pasts[1], queues="reminder").gaps == []
    assert [each.totals.waiting for each in report.queues] == [1]


def test_ranges_beyond_the_limit_keep_their_widest_holes():
    starts, stops = np.array([[50, 0, 3, 4, 10], [51, 1, 6, 5, 12]])
    assert look_back.covering(starts, stops, limit=9).tolist() == [[0, 1], [3, 6], [10, 12], [50, 51]]
    assert look_back.covering(starts, stops, limit=2).tolist() == [[0, 12], [50, 51]]


def test_packed_periods_are_small_and_unchanged(tmp_path):
    async def scenario(client, _world):
        await client.create_queue("jobs", partitions=1)
        for _ in range(20):
            await client.send_many("jobs", [MAIL] * 100, keys=b"k")
            await client.ack(await client.receive("jobs", max_messages=90))

    root, _, _ = record(tmp_path, scenario)
    options = scans.reader_options(root, None, {})
    [periods] = span_reading.read_periods(None, options, TimeSpan(), ExitStack()).periods.collect()
    for table in (periods, periods[7:9], periods[:0]):
        assert datasets.unpack_tables(datasets.pack_tables(table)) == table
    assert len(datasets.pack_tables(periods)) < 10 * len(periods)
