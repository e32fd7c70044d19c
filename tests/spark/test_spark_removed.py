"""Spark's live source, exports, replays and the mirror audit, on logs with removed offsets."""

import asyncio
import json
from contextlib import nullcontext
from functools import partial
from itertools import chain
from types import SimpleNamespace
from unittest.mock import patch

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

import pyarrow as pa
from support.sparse_world import END, GONE, LEFT, LOG, SIZES, WHOLE, SparseWorld, fill, overwrite

from raftq.client.reading import queue_reads
from raftq.client.reading.absent_offsets import OffsetSet
from raftq.errors import OffsetOutOfRange
from raftq.federation.mirrors.mirror_comparison import CopiedRun, MirrorComparison
from raftq.federation.mirrors.queue_mirror import Mirror, producer_name
from raftq.log.storage.group_log import GroupLog
from raftq.spark.cluster_connection import Connection, PipelineClient, producer_id
from raftq.spark.pipeline import blocks, export, live, mirror_audit
from raftq.spark.pipeline.recordings import export_files
from raftq.spark.pipeline.recordings.recording import Recording, RecordingCursor
from raftq.spark.pipeline.recordings.recording_sources import _open_cluster
from raftq.spark.pipeline.writing import input_rows, sink, write_history
from raftq.spark.pipeline.writing.write_fencing import take_token
from raftq.spark.pipeline.writing.write_history import WriteRun

KEYS = [b"%d" % number for number in range(8)]
KEY = ("log", 0)
AUDITED_LOG = LOG | {"audit_retention": 3_600}
"""Its removed messages stay stored."""


@pytest.fixture
def world():
    with SparseWorld() as world:
        yield world


async def query(world, client, **options):
    """The offsets of each record batch of a batch read."""
    reader = live.LiveReader({"servers": world.url, "queue": "log", **options}, live.SCHEMA)
    [task] = await reader._plan(client)
    batches = [rows async for rows in reader._read_range(client, task)]
    for rows in batches:
        assert list(map(int, rows["body"].to_pylist())) == rows["offset"].to_pylist()
    return [rows["offset"].to_pylist() for rows in batches]


def at(offset):
    return json.dumps({"log": {"0": offset}})


def test_a_query_has_any_bounds(world, monkeypatch):
    async def check(client):
        for start in range(END + 1):
            for stop in min(start + 3, END), END:
                rows = await query(world, client, startingOffsets=at(start), endingOffsets=at(stop))
                assert list(chain(*rows)) == [offset for offset in LEFT if start <= offset < stop]

    async def scenario(client):
        await client.create_queue("log", compression="zstd", **LOG)
        await fill(client, *SIZES, body_bytes=200)
        await world.remove(GONE)
        assert await query(world, client) == [LEFT]
        await world.compact(client, WHOLE)
        assert await query(world, client) == [LEFT]
        await check(client)
        monkeypatch.setattr(queue_reads, "READ_BYTES", 1)
        await check(client)

    world.play(scenario, PipelineClient)


def test_a_query_reports_a_loss_beside_removed_offsets(world):
    batches = GroupLog.batches

    def without_offset_2(*arguments, **options):
        return [each for each in batches(*arguments, **options) if each.base_offset != 2]

    async def scenario(client):
        await client.create_queue("log", **LOG)
        await fill(client, 2, 1, 2)
        await world.remove([1, 3])
        with patch.object(GroupLog, "batches", without_offset_2):
            with pytest.raises(OffsetOutOfRange, match="2 to 2"):
                await query(world, client, startingOffsets=at(0))
            with pytest.raises(OffsetOutOfRange, match="2 to 2"):  # The log should have it.
                await query(world, client)
            with pytest.warns(UserWarning, match="2 to 2"):
                assert await query(world, client, failOnDataLoss="false") == [[0], [4]]

    world.play(scenario, PipelineClient)


async def tasks_of(world, client, **options):
    """For each task of a batch read, a function that runs it and yields its rows."""
    reader = live.LiveReader({"servers": world.url, "queue": "log", **options}, live.SCHEMA)
    ranges = await reader._plan(client)
    with patch.object(Connection, "call", lambda *_: ranges):
        tasks = reader.partitions()

    async def run(task):
        with patch.object(Connection, "client", lambda _: nullcontext(client)):
            async for rows in reader._read(task):
                for row in rows.select(["key", "offset"]).to_pylist():
                    yield row

    return [partial(run, task) for task in tasks]


@pytest.mark.parametrize("options", [{}, {"minPartitions": "3"}, {"until": "2200-01-01"}], ids=str)
def test_a_query_has_every_key_whenever_its_tasks_run(world, options, monkeypatch):
    monkeypatch.setattr(queue_reads, "READ_BYTES", 1)

    async def keys_of(client, task):
        keys = []
        async for row in task():
            keys.append(row["key"])
            await overwrite(world, client, KEYS)
            assert len(keys) <= 2 * len(KEYS)
        return set(keys)

    async def scenario(client):
        await client.create_queue("log", **LOG)
        await overwrite(world, client, [*KEYS, b"deleted"])
        await client.delete_key("log", b"deleted")
        tasks = await tasks_of(world, client, **options)
        assert len(tasks) == int(options.get("minPartitions", 1))
        shares = [await keys_of(client, task) for task in reversed(tasks)]
        assert sorted(chain(*shares)) == KEYS
        assert await keys_of(client, tasks[-1]) == shares[0]  # Spark repeats a task.

    world.play(scenario, PipelineClient)


def test_a_log_that_only_grows_is_divided_by_offsets(world):
    async def scenario(client):
        await client.create_queue("log", **LOG)
        await fill(client, 12)
        tasks = await tasks_of(world, client, minPartitions="12")
        shares = [[row["offset"] async for row in task()] for task in tasks]
        assert shares == [[offset] for offset in range(12)]
        lenient = await tasks_of(world, client, minPartitions="12", failOnDataLoss="false")
        await overwrite(world, client, [b"0"])
        with pytest.raises(OffsetOutOfRange, match="load it again"):
            await anext(tasks[0]())
        with pytest.warns(UserWarning, match="load it again"):
            assert [row async for row in lenient[0]()] == []

    world.play(scenario, PipelineClient)


def test_retention_between_two_tasks_of_a_partition_is_a_loss(world):
    async def scenario(client):
        await client.create_queue("log", partitions=1, retain="log")
        await client.send_many("log", [b"x"] * 12)
        first, second, _ = await tasks_of(world, client, minPartitions="3")
        *_, lenient, _ = await tasks_of(world, client, minPartitions="3", failOnDataLoss="false")
        await client.trim("log", 1, partition=0, force=True)
        assert [row["offset"] async for row in first()] == [1, 2, 3]
        await client.trim("log", 6, partition=0, force=True)
        with pytest.raises(OffsetOutOfRange, match=r"offsets 4 to 5 .* load it again"):
            await anext(second())
        with pytest.warns(UserWarning, match="offsets 4 to 5"):
            assert [row["offset"] async for row in lenient()] == [6, 7]

    world.play(scenario, PipelineClient)


def test_only_the_first_piece_of_a_micro_batch_moves_on_with_retention():
    whole = live.LiveOffsetRange(None, 0, range(3, 12), from_earliest=True)
    assert [each.from_earliest for each in whole.pieces(3)] == [True, False, False]


@pytest.mark.parametrize("bound", ["endingOffsets", "endingTimestamp"])
def test_a_query_stays_within_an_end_that_it_is_given(world, bound, monkeypatch):
    monkeypatch.setattr(queue_reads, "READ_BYTES", 1)

    async def scenario(client):
        await client.create_queue("log", **LOG)
        await overwrite(world, client, KEYS)
        soon_ms = client.wall_us() // 1_000 + 2_000
        ends = {"endingOffsets": at(len(KEYS)), "endingTimestamp": str(soon_ms)}
        [task] = await tasks_of(world, client, **{bound: ends[bound]})
        offsets = []
        async for row in task():
            offsets.append(row["offset"])
            await asyncio.sleep(4)
            await overwrite(world, client, KEYS)
        assert offsets == [0, 1]

    world.play(scenario, PipelineClient)


def test_a_query_skips_the_duplicates_that_it_has_spooled(world, monkeypatch):
    monkeypatch.setattr(queue_reads, "READ_BYTES", 1)

    async def scenario(client):
        await client.create_queue("log", dedup_window=3_600, **LOG)
        await overwrite(world, client, KEYS[:3])
        [task] = await tasks_of(world, client)
        offsets = []
        async for row in task():
            offsets.append(row["offset"])
            if row["offset"] == 0:
                await overwrite(world, client, [KEYS[2]])
                for dedup_id in "aab":
                    await client.send("log", b"", key=b"k", dedup_id=dedup_id)
            elif row["offset"] == 3:
                await world.remove(range(7))
                await world.compact(client, range(7))
        assert offsets == [0, 1, 3, 4, 6]

    world.play(scenario, PipelineClient)


def with_kinds(**changes):
    kinds = queue_reads.QueueReads.kinds

    async def changed_page(*arguments):
        return await kinds(*arguments) | changes

    return patch.object(queue_reads.QueueReads, "kinds", changed_page)


def test_a_discard_without_a_reason_is_a_duplicate_only_if_it_has_a_dedup_id(world):
    async def scenario(client):
        await client.create_queue("log", dedup_window=3_600, **LOG)
        await client.send_many("log", [b"0", b"1", b"2"], dedup_id=["a", "a", None])
        with with_kinds(duplicate=[], unexplained=[(1, 3)]):
            assert await query(world, client) == [[0, 2]]

    world.play(scenario, PipelineClient)


def test_a_message_whose_record_is_gone_is_a_loss(world):
    async def scenario(client):
        await client.create_queue("log", dedup_window=3_600, **LOG)
        await client.send_many("log", [b"0", b"1", b"2"], dedup_id=[None, "a", "b"])
        with with_kinds(unknown=[(1, 2)]):
            with pytest.raises(OffsetOutOfRange, match="offsets 1 to 1"):
                await query(world, client)
            with pytest.warns(UserWarning, match="offsets 1 to 1"):
                assert await query(world, client, failOnDataLoss="false") == [[0, 2]]
            assert await query(world, client, view="physical") == [[0, 1, 2]]

    world.play(scenario, PipelineClient)


def test_what_expires_beyond_the_end_of_a_query_is_no_loss(world):
    async def scenario(client):
        await client.create_queue("log", **LOG)
        await fill(client, 2)
        reader = live.LiveReader({"servers": world.url, "queue": "log"}, live.SCHEMA)
        [task] = await reader._plan(client)
        await overwrite(world, client, [b"1"])
        batches = reader._read_range(client, task)
        assert (await anext(batches))["offset"].to_pylist() == [0]
        await overwrite(world, client, [b"1"])
        await client.trim("log", before=3, force=True)
        assert [rows["offset"].to_pylist() async for rows in batches] == [[3]]

    world.play(scenario, PipelineClient)


async def offsets_in(recording, client=None):
    cursor = RecordingCursor(recording, client)
    windows = [window async for window in cursor.read(*recording.splits)]
    assert cursor.skipped == 0
    return [at for window in windows for block in window[KEY] for at in blocks.offsets_of(block)]


async def run_export(root, recording, client):
    """Do what `export` does, with one task in this event loop. Returns the queue's summary."""
    failures, recording = {}, recording.filtered()
    manifest = export._prepare(root, recording, (), failures)
    before = {part for each in export._partitions(root, recording) for part in each.parts}
    with patch.object(Recording, "client", lambda _: nullcontext(client)):
        result = await export._export(root, failures, recording)
    executors = SimpleNamespace(slots=1, map=lambda *_: [result])
    assert export._export_in_order(executors, root, manifest, recording, failures) == 0
    assert not failures
    export_files.write_manifest(root, manifest)
    after = export._partitions(root, recording)
    return export._summary("log", manifest, after, before)


def test_an_export_continues_across_removed_offsets_in_one_file(world, tmp_path):
    first, second = tmp_path / "first", tmp_path / "second"

    def opened(root):
        return export_files.open_export(root, [], allow_gaps=False)

    async def scenario(client):
        async def cluster():
            return await _open_cluster(client, Connection(world.url), ["log"], None)

        await client.create_queue("log", **LOG)
        await fill(client, *SIZES)
        await world.remove(GONE)
        await world.compact(client, WHOLE)
        assert await offsets_in(await cluster(), client) == LEFT
        summary = await run_export(first, await cluster(), client)
        assert (summary.messages, summary.files) == (len(LEFT), 1)
        assert await offsets_in(opened(first)) == LEFT

        # What is exported stays. What is removed after the opening is left out, and is no gap.
        await world.remove([LEFT[0]])
        await fill(client, 1, 3, 1, 1)
        recording = await cluster()
        await world.remove([END, END + 2, END + 5])
        replay = RecordingCursor(recording, client)
        assert [window async for window in replay.read(*recording.splits)]
        assert replay.overtaken == {KEY}
        summary = await run_export(first, recording, client)
        everything = [*LEFT, END + 1, END + 3, END + 4]
        assert (summary.messages, summary.total_messages) == (3, len(everything))
        assert opened(first).messages == len(everything)
        assert await offsets_in(opened(first)) == everything

        assert (await run_export(second, opened(first), None)).files == 1
        assert await offsets_in(opened(second)) == everything

    first.mkdir()
    second.mkdir()
    world.play(scenario, PipelineClient)
    assert export_files.read_manifest(first).format == 4
    min(export_files.parquet_files(first, "log")).unlink()
    with pytest.raises(OffsetOutOfRange, match="offsets 3 to 6"):
        opened(first)


@pytest.mark.parametrize("options", [{}, {"keep_last": 1}], ids=str)
def test_an_export_and_a_replay_have_a_key_that_is_overwritten_meanwhile(world, tmp_path, options):
    async def scenario(client):
        await client.create_queue("log", dedup_window=3_600, **LOG, **options)
        await overwrite(world, client, [b"quiet", b"busy"])
        recording = await _open_cluster(client, Connection(world.url), ["log"], None)
        await overwrite(world, client, [b"busy", b"busy"])
        for key in b"first", b"duplicate":
            await client.send("log", b"", key=key, dedup_id="same")
        assert await offsets_in(recording, client) == [0, 3, 4]
        assert (await run_export(tmp_path, recording, client)).messages == 3

        await overwrite(world, client, [b"busy"])
        recording = await _open_cluster(client, Connection(world.url), ["log"], None)
        assert (await run_export(tmp_path, recording, client)).total_messages == 4
        exported = export_files.open_export(tmp_path, [], allow_gaps=False)
        assert await offsets_in(exported) == [0, 3, 4, 6]

    world.play(scenario, PipelineClient)


@pytest.mark.parametrize("file_bytes", [1, export_files.FILE_BYTES])
def test_a_repeated_export_task_knows_what_its_first_attempt_left_out(world, tmp_path, monkeypatch, file_bytes):
    monkeypatch.setattr(export_files, "FILE_BYTES", file_bytes)

    async def scenario(client):
        await client.create_queue("log", **LOG)
        await overwrite(world, client, [b"a", b"b", b"c"])
        recording = (await _open_cluster(client, Connection(world.url), ["log"], None)).filtered()
        await overwrite(world, client, [b"b"])
        export._prepare(tmp_path, recording, (), {})
        with patch.object(Recording, "client", lambda _: nullcontext(client)):
            await export._export(tmp_path, {}, recording)  # Its result is lost.
        await overwrite(world, client, [b"c"])
        assert (await run_export(tmp_path, recording, client)).total_messages == 4
        exported = export_files.open_export(tmp_path, [], allow_gaps=False)
        assert await offsets_in(exported) == [0, 2, 3, 4]

    world.play(scenario, PipelineClient)


def test_a_recording_keeps_its_end_if_nothing_is_removed_meanwhile(world):
    async def scenario(client):
        await client.create_queue("log", **LOG)
        await overwrite(world, client, [b"key", b"key"])
        recording = await _open_cluster(client, Connection(world.url), ["log"], None)
        await fill(client, 1)
        assert await offsets_in(recording, client) == [1]

    world.play(scenario, PipelineClient)


def coverage(source, target, runs, holes):
    """Each side is its end, and the ranges that are removed there."""
    sides = [mirror_audit._PartitionOffsets(range(end), OffsetSet(ranges)) for end, ranges in (source, target)]
    return mirror_audit.check_partition(*sides, runs, holes=holes, complete_from=0)


def test_the_mirror_audit_leaves_out_what_either_side_has_removed(world):
    async def scenario(client):
        await client.create_queue("log", **LOG)
        await fill(client, *SIZES)
        await world.remove(GONE)
        await Mirror(client, client, "log", "copy").run(once=True)
        await world.remove([LEFT[1], LEFT[2]])
        await world.remove([2, 5], name="copy")
        sides = [(client, await client.queue_info(name)) for name in ("log", "copy")]
        producer = producer_id(await producer_name(*sides[0]))
        found, runs = await MirrorComparison(*sides, partition=0, producer=producer).run(range(len(LEFT)))
        assert found == {"matched": len(LEFT) - 3, "unverified": 1}
        source = END, (await client.removed(sides[0][1], 0, range(END))).ranges
        target = len(LEFT), [(2, 3), (5, 6)]
        assert coverage(source, target, runs, holes=2) == {"unverified": 1}

    world.play(scenario)


def test_superseded_copies_do_not_hide_a_missing_message():
    runs = [CopiedRun(range(5, 7), range(5, 7)), CopiedRun(range(8, 10), range(7, 9))]
    assert coverage((11, [(0, 5)]), (9, [(0, 5)]), runs, holes=5) == {"missing": 1, "behind": 1}


async def run_write(client, *tasks):
    """Run one version of a write, with a list of bodies for each task. Returns how many rows they publish."""
    queue = await client.queue_info("log")
    ends = ((await client.held(queue, 0)).stop,)
    write = WriteRun("job", 0, None, ends, await take_token(client, queue))
    results = []
    for number, bodies in enumerate(tasks):
        attempt = sink._TaskAttempt(client, queue, write, number)
        await attempt.open(is_idempotent=True)
        for body in bodies:
            rows = pa.record_batch({"key": [b"key"], "body": [body]})
            await attempt.write(input_rows.messages_of(rows, {"key": 0, "body": 1}, has_text_headers=False))
        results.append(await attempt.finish())
    matched = write_history.from_runs([run for result in results for run in result.matched])
    if len(set(matched)) < len(matched):
        results.append(await sink._publish_surplus(client, queue, write, matched))
    return sum(result.published for result in results)


def test_a_repeated_write_never_brings_a_removed_value_back(world):
    async def scenario(client):
        await client.create_queue("log", **AUDITED_LOG)
        assert await run_write(client, [b"a"], [b"b", b"c"]) == 3
        await world.remove([1])
        assert await run_write(client, [b"a"], [b"b", b"c"]) == 0
        assert await run_write(client, [b"a", b"b", b"c"]) == 0
        await client.update_queue("log", audit_retention=0)
        await world.compact(client, [1])
        for tasks in [[b"a"], [b"b", b"c"]], [[b"a", b"b", b"c"]]:
            with pytest.raises(OffsetOutOfRange, match="keep_last or delete_key has removed"):
                await run_write(client, *tasks)
        assert world.stored() == {0, 2}

    world.play(scenario, PipelineClient)


def test_a_repeated_write_publishes_a_new_row_that_equals_a_removed_one(world):
    async def scenario(client):
        await client.create_queue("log", **AUDITED_LOG)
        assert await run_write(client, [b"a", b"b"]) == 2
        await world.remove([0])
        assert await run_write(client, [b"a", b"b"], [b"a"]) == 1

    world.play(scenario, PipelineClient)


def test_removed_offsets_that_span_two_responses_are_left_out(world, monkeypatch):
    monkeypatch.setattr(queue_reads, "READ_BYTES", 1)  # Each response has one batch.

    async def scenario(client):
        await client.create_queue("log", **AUDITED_LOG)
        await fill(client, 3, 3, 3)
        await Mirror(client, client, "log", "copy").run(once=True)
        await world.remove([2, 3])
        await world.remove([5, 6], name="copy")
        sides = [(client, await client.queue_info(name)) for name in ("log", "copy")]
        producer = producer_id(await producer_name(*sides[0]))
        found, _ = await MirrorComparison(*sides, partition=0, producer=producer).run(range(9))
        rows = await query(world, client)
        assert (rows, found) == ([[0, 1], [4, 5], [6, 7, 8]], {"matched": 5, "unverified": 2})

    world.play(scenario)
