"""History, log tables, exports and audits across partition moves.

A node runs in virtual time, and its files are then copied to a real directory.
"""

import asyncio
import json
import re
import shutil
from dataclasses import replace
from functools import partial
from unittest.mock import patch

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from msgspec import structs
from support.move_faults import (
    body,
    fill,
    importing,
    lose_dead_letters,
    moved_once,
    sending_state,
    settle_one,
    troubled,
    with_other_body,
)
from support.server_moves import call, cancel, finished, groups_of, held_at_fence, move, start_move
from support.server_offline import audited, exported, life, rows, save
from support.server_world import SHORT_LOGS, ServerCluster
from typer.testing import CliRunner

from raftq.base.wire import operations as ops
from raftq.base.wire import requests
from raftq.base.wire.frames import FrameKind
from raftq.broker.metadata import queue_history
from raftq.broker.metadata.table_rows import MovedPart, PartitionMove, PastMove
from raftq.broker.partition_copy import PartitionCopy, copy_partitions
from raftq.broker.queue.commands import move_commands as commands
from raftq.cli.main import app
from raftq.client.ledger import LedgerWriter
from raftq.errors import ClusterMismatch, MomentOutOfRange, OffsetOutOfRange
from raftq.log.storage.disk_space import Sizes
from raftq.past.cluster import Cluster
from raftq.past.files import Files
from raftq.past.inventory import data_directories, local_nodes
from raftq.past.lives import history
from raftq.past.partition_routes import Stay, stays
from raftq.past.states import queue_at
from raftq.spark.audits.scanned_logs import ScannedLogs, read_logs
from raftq.spark.pipeline.export import _export, _prepare, _raise_first
from raftq.spark.pipeline.recordings import export_files, log_recordings
from raftq.spark.run import audit_with
from raftq.spark.task_runner import IN_PROCESS

COMPACTING = replace(SHORT_LOGS, snapshot_entries=20, sizes=Sizes(8192, 8192))


def record(root, scenario, tuning=SHORT_LOGS, *, retried=None):
    """Run `scenario(client, world)`, and leave the node's files in `root`.

    The receipt of the offset `retried` is lost, so the ledger gets that of a retry at the end.
    """
    lost, write = [], LedgerWriter.record

    def losing(writer, data, published):
        if published.base_offset == retried and not lost:
            lost.append((writer, bytes(data)))
        else:
            write(writer, data, published)

    with ServerCluster("n1", groups=3, tuning=tuning) as world:
        with patch.object(LedgerWriter, "record", losing):
            world.carry_out(partial(scenario, world=world), ledger=root / "ledger")
        for writer, data in lost:
            parts = requests.encode_publish(requests.Publish(requests.ACKS_QUORUM, 0, data))
            _, reply = world.connect().answer(FrameKind.PUBLISH, *parts)
            writer.record(data, requests.decode_published(reply))
        world.run(3)
        save(world, root)
    return root


class Journey:
    """A partition moves away, has a move cancelled, returns, and is finally left fenced."""

    def __init__(self):
        self.moments = {}

    async def note(self, name, world):
        await asyncio.sleep(0.1)
        self.moments[name] = world.nodes["n1"].host.environment.clock.wall()
        await asyncio.sleep(0.1)

    async def run(self, client, world):
        held = await troubled(client)
        (self.home,) = await groups_of(client, "q")
        self.away, self.other = self.home % 3 + 1, (self.home + 1) % 3 + 1
        await self.note("home", world)
        await move(client, "q", group=self.away)
        await fill(client, range(6, 8))
        await self.note("away", world)
        with held_at_fence() as hold:
            number = await start_move(client, "q", group=self.other)
            await hold.fenced()
            await self.note("fenced", world)
            await cancel(client, number)
        await move(client, "q", group=self.home)
        await fill(client, range(8, 10))
        await held.ack()
        await self.note("back", world)
        async with Cluster("n1:70", outside=world.client_environment) as cluster:
            self.told = await history(cluster, "q", 3)
        await start_move(client, "q", group=self.away)


@pytest.fixture(scope="module")
def journey(tmp_path_factory):
    found, finish_copy = Journey(), PartitionCopy.finish

    async def stalling(self):
        await (asyncio.sleep(1000) if "back" in found.moments else finish_copy(self))

    with patch.object(PartitionCopy, "finish", stalling):
        found.root = record(tmp_path_factory.mktemp("journey"), found.run)
    return found


def test_tables_and_exports_have_each_message_once_with_its_time(journey):
    root, home, away = journey.root, journey.home, journey.away
    found = rows(root, "messages", ["offset", "body", "log_time", "group"], queue="q")
    assert [each[:2] for each in found] == [(offset, body(offset)) for offset in range(10)]
    assert [each[3] for each in found] == [home] * 6 + [away] * 2 + [home] * 2
    assert rows(root, "batches", ["base_offset"], replicas="one") == [(n,) for n in range(10)]
    assert exported(root) == [each[:3] for each in found]
    assert rows(root, "messages", ["offset"], group=str(journey.other)) == []
    # The first import completed. The second, of all ten messages, has not.
    alone = rows(root, "messages", ["offset", "body", "log_time"], group=str(away))
    assert alone == [each[:3] for each in found[:8]]
    copies = rows(root, "batches", ["base_offset", "imported", "chosen"], copies="all")
    assert [each[1:] for each in copies if not each[0]] == [(False, True), *[(True, False)] * 4]


def test_events_continue_in_the_next_group(journey):
    columns = ["offset", "log_time", "event", "session", "published_at"]
    found = rows(journey.root, "events", columns, queue="q")
    published = {offset: at for offset, at, event, *_ in found if event == "published"}
    assert [each[0] for each in found if each[2] == "published"] == list(range(10))
    assert all(each[4] == published[each[0]] for each in found)
    _, delivered, acked = (each for each in found if each[0] == 3)
    assert (delivered[2], acked[2], acked[3]) == ("delivered", "acked", delivered[3])


def test_a_history_follows_its_message_through_all_groups(journey):
    home, away = journey.home, journey.away
    events = life(journey.root, 3)
    assert [(each.what, each.group, each.source) for each in events if each.what != "extended"] == [
        ("published", home, None),
        ("delivered", home, None),
        ("moved", away, home),
        ("moved", home, away),
        ("acknowledged", home, None),
    ]
    assert len({each.session for each in events} - {None}) == 1
    assert [each for each in journey.told if each.subscription != "idle"] == events
    assert [each[:1] + each[-2:] for each in life(journey.root, 7)] == [
        ("published", away, None),
        ("moved", home, away),
    ]
    assert [(each.what, each.group) for each in life(journey.root, 9)] == [("published", home)]
    with pytest.raises(OffsetOutOfRange, match="the partition ends at 10"):
        life(journey.root, 10)


def test_a_past_state_comes_from_the_group_that_had_the_partition(journey):
    def state(**moment):
        (found,) = asyncio.run(queue_at(Files(journey.root), "q", **moment))
        return found

    found = {name: state(time=at / 1e6) for name, at in journey.moments.items()}
    assert {name: (each.group, each.next_offset, each.transit) for name, each in found.items()} == {
        "home": (journey.home, 6, ""),
        "away": (journey.away, 8, ""),
        "fenced": (journey.away, 8, "fenced"),
        "back": (journey.home, 10, ""),
    }
    assert state(index=found["away"].index, group=journey.away) == found["away"]
    held = {
        each.session
        for name in ("home", "away", "fenced")
        for each in found[name].standings["default"]
        if each.start == 3
    }
    assert held == {life(journey.root, 3)[1].session}
    assert state(index=1, group=journey.away).transit == "away"
    arrival = next(each.log_time for each in life(journey.root, 3) if each.what == "moved")
    just_before = state(time=(arrival - 2) / 1e6)
    assert (just_before.group, just_before.transit) == (journey.home, "fenced")
    assert just_before.standings == found["home"].standings


def test_commands_show_the_moves(journey):
    def run(*arguments):
        result = CliRunner().invoke(app, list(map(str, arguments)))
        assert result.exit_code == 0, result.output
        return result.output

    told = run("queue", "history", "q", "--offset", 3, "--data", journey.root)
    assert f"moved, from group {journey.home} to group {journey.away}" in told
    moment = journey.moments["fenced"] / 1e6
    assert "was fenced" in run("queue", "at", "q", "--time", moment, "--data", journey.root)
    cancelled = journey.root / "n1" / f"group-{journey.other}"
    entries = map(json.loads, run("log", "inspect", cancelled, "--entries", "--json").splitlines())
    actions = [step["action"] for each in entries for step in each.get("moves", ())]
    assert list(dict.fromkeys(actions)) == ["begin", "batches", "abort"]


def test_the_current_group_alone_has_every_message(journey, tmp_path):
    without = shutil.ignore_patterns(f"group-{journey.away}", f"group-{journey.other}")
    root = shutil.copytree(journey.root, tmp_path / "copy", ignore=without)
    assert exported(root) == exported(journey.root)
    assert rows(root, "messages", ["offset"], queue="q") == [(n,) for n in range(10)]
    assert [each.what for each in life(root, 7)] == ["published", "moved", "found"]


def test_clean_moves_have_no_findings(journey):
    assert audited(journey.root) == ([], {"states_compared": 3, "batches_compared": 14})


def lose_subscription(partition):
    del partition.subscriptions["idle"]


@pytest.mark.parametrize(
    ("fault", "change", "offset", "text"),
    [
        (importing, lambda _: None, None, "lacks messages between offsets 4 and 4"),
        (importing, with_other_body, 4, "1 batches, the first here, differ"),
        (sending_state, settle_one, 5, "it had (ready), and arrived with (settled)"),
        (sending_state, lose_dead_letters, 1, "it had (dead, delivery count 1, reason rejected"),
        (sending_state, lose_subscription, None, "subscription 'idle' was lost"),
        (sending_state, lambda partition: partition.producers.clear(), None, "set of producers"),
    ],
)
def test_a_faulty_move_is_convicted(tmp_path, fault, change, offset, text, monkeypatch):
    monkeypatch.setattr("raftq.spark.audits.replica_spans.INTERVAL_ENTRIES", 1)
    with fault(change):
        record(tmp_path, moved_once)
    (finding, *others), _ = audited(tmp_path)
    assert (finding.audit, finding.offset) == ("moves", offset)
    assert text in finding.detail
    # That fault also leaves the settled message in the ready queue, which the balance sees.
    assert [each.audit for each in others] == (["balance"] if change is settle_one else [])


def test_a_partition_that_left_and_never_arrived_is_convicted(tmp_path):
    encode = commands.encode_move

    def without_activation(command):
        is_activation = command.action == commands.ACTIVATE
        return encode(command._replace(action=commands.LOAD) if is_activation else command)

    with patch.object(commands, "encode_move", without_activation):
        record(tmp_path, moved_once)
    (finding,), _ = audited(tmp_path)
    assert "has not activated it" in finding.detail


@pytest.fixture(scope="module")
def stages(tmp_path_factory):
    """The files before, during and after a move, and the move's groups."""
    root, groups = tmp_path_factory.mktemp("stages"), {}

    async def scenario(client, world):
        await troubled(client)
        (home,) = await groups_of(client, "q")
        groups.update(source=home, target=home % 3 + 1)
        save(world, root / "before")
        with held_at_fence() as hold:
            number = await start_move(client, "q", group=groups["target"])
            await hold.fenced()
            save(world, root / "during")
            await cancel(client, number)
        await move(client, "q", group=groups["target"])

    (root / "after").mkdir()
    record(root / "after", scenario)
    return root, groups


def test_the_sizes_of_tasks_change_no_result_of_the_audit(journey, without_bodies, monkeypatch):
    whole = audited(journey.root), audited(without_bodies)
    monkeypatch.setattr("raftq.log.storage.offline_reader._RANGE_UNITS", 3)
    monkeypatch.setattr("raftq.log.storage.parallel_scan.RUN_UNITS", 2)
    monkeypatch.setattr("raftq.past.divided_jobs.TASK_BYTES", 1)
    monkeypatch.setattr("raftq.spark.logs.read_plan.PORTION_ENTRIES", 1)
    monkeypatch.setattr("raftq.spark.audits.replica_spans.INTERVAL_ENTRIES", 1)
    monkeypatch.setattr("raftq.spark.logs.offset_buckets.BUCKET_OFFSETS", 2)
    assert (audited(journey.root), audited(without_bodies)) == whole


def test_a_move_in_progress_has_no_findings(stages):
    assert audited(stages[0] / "during")[0] == []


@pytest.mark.parametrize("stage", ["before", "during"])
@pytest.mark.parametrize(("side", "text"), [("target", "has not activated it"), ("source", "has not given it up")])
def test_a_log_that_ends_before_a_switch_is_convicted(stages, tmp_path, stage, side, text):
    root, group = stages[0], stages[1][side]
    name = f"group-{group}"
    shutil.copytree(root / "after", tmp_path / "copy", ignore=shutil.ignore_patterns(name))
    shutil.copytree(root / stage / "n1" / name, tmp_path / "copy" / "n1" / name)
    planned, evidence = read_logs(local_nodes(data_directories([tmp_path / "copy"])), IN_PROCESS)

    def violations(planned=planned, catalog=evidence.catalog, replicas=evidence.replicas):
        logs = ScannedLogs(planned, evidence._replace(catalog=catalog, replicas=replicas))
        found = audit_with(None, tmp_path / "copy", logs=logs, only=["moves"]).audits[0].findings
        return [each.detail for each in found if not each.is_note]

    (detail,) = violations()
    assert text in detail
    assert violations([each._replace(running=True) for each in planned]) == []
    assert violations([each for each in planned if each.group != group]) == []
    assert violations(replicas=[each for each in evidence.replicas if each.group != group]) == []
    groups = evidence.catalog.groups
    abandoned = groups | {group: structs.replace(groups[group], generation=1)}
    assert violations(catalog=evidence.catalog._replace(groups=abandoned)) == []


def test_the_move_of_a_deleted_queue_has_no_findings(tmp_path):
    async def scenario(client, world):
        await moved_once(client, world)
        await client.delete_queue("q", force=True)

    assert audited(record(tmp_path, scenario))[0] == []


async def compacted_source(client, world, *, is_pinned):
    await client.create_queue("pin", audit_retention=1)
    if is_pinned:
        await client.send("pin", b"needed")
    await client.create_queue("filler", audit_retention=1, colocate_with="pin")
    await troubled(client, audit_retention=1)
    (home,), (other,) = await groups_of(client, "q"), await groups_of(client, "pin")
    assert home != other
    await move(client, "q", group=other)
    await fill(client, range(6, 30))
    await move(client, "q", group=home)
    await fill(client, range(30, 32))
    for _ in range(3):
        for _ in range(15):
            await client.send("filler", body(0))
            await client.purge_queue("filler")
        await asyncio.sleep(30)


async def packed_source(client, world):
    """No release passes the older message, so the source's log loses only bodies."""
    with patch("raftq.log.host.snapshots.truncation.choose_passing_point", return_value=0):
        await compacted_source(client, world, is_pinned=True)


@pytest.fixture(scope="module")
def truncated(tmp_path_factory):
    scenario = partial(compacted_source, is_pinned=False)
    return record(tmp_path_factory.mktemp("truncated"), scenario, COMPACTING, retried=29)


@pytest.fixture(scope="module")
def without_bodies(tmp_path_factory):
    return record(tmp_path_factory.mktemp("bodies"), packed_source, COMPACTING, retried=29)


@pytest.mark.parametrize("logs", ["truncated", "without_bodies"])
def test_the_imported_copy_stands_in_for_a_compacted_original(request, logs):
    compacted = request.getfixturevalue(logs)
    found = rows(compacted, "messages", ["offset", "body", "log_time", "imported"], queue="q")
    assert [each[:2] for each in found] == [(offset, body(offset)) for offset in range(32)]
    assert [each[2] for each in found] == sorted({each[2] for each in found})
    assert found[10][3]
    assert exported(compacted) == [each[:3] for each in found]
    published, *_, last = life(compacted, 10)
    assert (published.what, last.what) == ("published", "found")
    assert published.log_time == round(found[10][2].timestamp() * 1e6)
    assert [each.what for each in life(compacted, 1)].count("dead") == 1
    assert audited(compacted)[0] == []


def check_receipts_against_the_imported_copy(truncated, spark, tmp_path):
    """Only the row that is forged here is a violation."""
    lines = list(map(json.loads, (truncated / "ledger").read_text().splitlines()))
    next(each for each in lines if each.get("base_offset") == 10)["digest"] ^= 1
    ledger = tmp_path / "ledger"
    ledger.write_text("".join(json.dumps(each) + "\n" for each in lines))
    only = ["offsets", "acknowledged", "duplicates", "order", "moves"]
    report = audit_with(spark, truncated, ledger=ledger, ledger_is_complete=True, only=only)
    found = [each for audit in report.audits for each in audit.findings if not each.is_note]
    assert [(each.audit, each.offset) for each in found] == [("acknowledged", 10)]
    assert "the imported bodies are not those that were sent" in found[0].detail


def test_receipts_are_checked_against_the_imported_copy(truncated, spark, tmp_path):
    check_receipts_against_the_imported_copy(truncated, spark, tmp_path)


def test_receipts_are_checked_against_the_imported_copy_without_spark(truncated, tmp_path):
    check_receipts_against_the_imported_copy(truncated, None, tmp_path)


def test_recorded_totals_convict_a_move_that_cannot_be_replayed(tmp_path):
    with sending_state(lose_dead_letters):
        record(tmp_path, packed_source, COMPACTING)
    found, figures = audited(tmp_path)
    assert figures["states_compared"] == 0
    assert any("other totals" in each.detail for each in found)


async def transferred(client, world):
    """One cluster plays both sides of an export, of which the first attempt is cancelled."""
    await troubled(client)
    await client.create_queue("copy")
    for is_switched in (False, True):
        sides = []
        for name, operation in ("q", ops.BEGIN_EXPORT), ("copy", ops.BEGIN_IMPORT):
            queue, (group,) = await client._router.queue(name, 30), await groups_of(client, name)
            begun = await call(client, operation(name=name, id=queue.id, note="east"))
            side = {"group": group, "move": begun["move"]["move"], "queue": queue.id, "partition": 0}
            sides.append((partial(client._router.call, seconds=30, group=group), side))
        await copy_partitions([PartitionCopy(*sides)])
        for _, side in sides:
            await call(client, ops.END_MOVE(move=side["move"], switch=is_switched))
            await finished(client, side["move"])
    await fill(client, [6], "copy")


@pytest.fixture(scope="module")
def transfer(tmp_path_factory):
    return record(tmp_path_factory.mktemp("transfer"), transferred)


def test_an_export_ends_a_history_and_an_import_begins_one(transfer):
    assert audited(transfer)[0] == []
    assert [(each.what, each.reason) for each in life(transfer, 4)] == [("published", None), ("exported", "east")]
    assert [each.what for each in life(transfer, 4, "copy")] == ["published", "imported", "found"]
    assert [each[:2] for each in exported(transfer, "copy")] == [(n, body(n)) for n in range(7)]
    assert rows(transfer, "messages", ["offset"], queue="q") == [(n,) for n in range(6)]


def test_the_history_of_a_settled_message_shows_its_import(transfer):
    assert "imported" in [each.what for each in life(transfer, 0, "copy")]


def test_a_time_before_an_import_is_out_of_range(transfer):
    class Current(Files):
        """Like a running cluster, it knows only the queue that has the name now."""

        async def queue(self, name, moment):
            return await super().queue(name, None)

    published = life(transfer, 0)[0].log_time
    with pytest.raises(MomentOutOfRange, match=r"before partition 0 was imported \(east\)"):
        asyncio.run(queue_at(Current(transfer), "copy", time=published / 1e6))


def test_a_time_before_the_moves_that_are_kept_is_out_of_range(tmp_path):
    async def scenario(client, world):
        await client.create_queue("q")
        await fill(client, range(2))
        (home,) = await groups_of(client, "q")
        for step in range(queue_history.MOVES_KEPT + 1):
            await move(client, "q", group=(home + step % 2) % 3 + 1)

    published = exported(record(tmp_path, scenario))[1][2]
    with pytest.raises(MomentOutOfRange, match="before the last 16 moves"):
        asyncio.run(queue_at(Files(tmp_path), "q", time=published))


def test_an_export_continues_under_the_id_that_its_error_names(transfer, tmp_path):
    def run(recording):
        failures = {}
        _prepare(tmp_path, recording, (), failures)
        _raise_first(failures, 0)
        return asyncio.run(_export(tmp_path, failures, recording))[0]

    old, new = (log_recordings.open_directories([transfer], [name]) for name in ("q", "copy"))
    assert run(old) == {("q", 0): 6}
    (tmp_path / "queue_name=q").rename(tmp_path / "queue_name=copy")
    manifest = tmp_path / export_files.MANIFEST
    manifest.write_text(manifest.read_text().replace('"q"', '"copy"'))
    with pytest.raises(ClusterMismatch) as raised:
        run(new)
    ids = re.search(r"id from (\S+) to (\S+)", str(raised.value)).groups()
    manifest.write_text(manifest.read_text().replace(*ids))
    assert run(new) == {("copy", 0): 7}
    parts = sorted(each.name for each in tmp_path.rglob("*.parquet"))
    assert [list(map(int, re.findall(r"\d+", each))) for each in parts] == [[0, 0, 6], [0, 6, 7]]


def test_a_switch_that_the_loss_of_its_target_undid_is_no_stay():
    first, undone, last = (PastMove(1, 0, 1, 2, 0), PastMove(2, 0, 2, 3, 0), PastMove(3, 0, 2, 1, 0))
    assert stays(2, [first, undone], 0) == [Stay(1, None, first), Stay(2, first)]
    assert stays(1, [first, undone, last], 0)[1:] == [Stay(2, first, last), Stay(1, last)]
    assert stays(4, [first], 0) == [Stay(4)]


def test_the_metadata_keeps_the_last_moves_of_each_partition():
    rows = {}
    for number in range(1, 41):
        parts = (MovedPart(7, 1 if number == 1 else 0, 1, 2),)
        phase = "switched" if number % 2 else "cancelled"
        queue_history.note_move(rows, PartitionMove(number, parts, phase, (), ""), number)
    assert [each.move for each in rows[7].moves] == [1, *range(9, 41, 2), 40]
