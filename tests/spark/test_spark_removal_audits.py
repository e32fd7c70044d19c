"""Audits tell removal from loss, and exports pass over it, in files that the nodes themselves have split."""

import asyncio
import json
import shutil
from dataclasses import replace
from types import SimpleNamespace

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from kept_audits import TUNING, rewrite_kept, violations
from support.archive_workload import read, write_store
from support.archive_world import archive
from support.move_faults import sending_state
from support.recordings import played, run_backwards
from support.server_moves import groups_of, move
from support.server_offline import exported, life, rows, save
from support.server_world import SECOND, SHORT_LOGS, ServerCluster

from raftq.broker.queue.commands.losses import LostRange
from raftq.copies.backup.create import create
from raftq.copies.backup.repository import BackupRepository
from raftq.copies.stores.opening import open_store
from raftq.past.inventory import data_directories, local_nodes
from raftq.sim.backups.store import MemoryStore
from raftq.spark.audits.history import GroupHistory, read_history
from raftq.spark.logs.plan import catalog_of
from raftq.spark.pipeline.export import export
from raftq.spark.run import audit_with

BATCH = 10
BATCHES = 4
SENT = BATCH * BATCHES
DELETED = 15
"""The offset of the only message of the key that is deleted."""
RETAINED = [3, 13, 20, 23, 33, 39]
"""Every other message has the key of offset 39, or is the deleted one."""
DEAD_LETTERS = [4, 14, 24, 34]
EVERY_THIRD = [*range(2, SENT, 3), SENT - 1]
"""The retained offsets if each key is written three times in a row."""


@pytest.fixture(autouse=True)
def executors(monkeypatch):
    return run_backwards(monkeypatch)


def key_of(offset):
    return b"key %d" % offset if offset in (*RETAINED[:-1], DELETED) else b"hot"


def body_of(queue, offset):
    return (b"<%s %02d>" % (queue.encode(), offset)).ljust(1_000)


def stored_offsets(world, queue):
    """The offsets whose bodies are in any file of any node."""
    disks = [world.machines[name].disk for name in world.names]
    data = b"".join(disk.contents(path) for disk in disks for path in disk.paths())
    return [offset for offset in range(SENT) if body_of(queue, offset).rstrip() in data]


async def fill(client):
    await client.create_queue("other", audit_retention=0)
    await client.create_queue("jobs", audit_retention=0)
    await client.create_queue("state", index_keys=True, keep_last=1, audit_retention=0)
    assert await groups_of(client, "jobs") == await groups_of(client, "state") == [2]
    for start in range(0, SENT, BATCH):
        offsets = range(start, start + BATCH)
        bodies = [body_of("state", offset) for offset in offsets]
        await client.send_many("state", bodies, keys=list(map(key_of, offsets)))
        await client.send_many("jobs", [body_of("jobs", offset) for offset in offsets])
        messages = await client.receive("jobs", max_messages=BATCH, wait=5)
        await client.nack([each for each in messages if each.offset in DEAD_LETTERS], reject=True)
        await client.ack([each for each in messages if each.offset not in DEAD_LETTERS])
    assert await client.delete_key("state", key_of(DELETED)) == 1


def churn_until_split(world, ledger):
    async def churn(client):
        for _ in range(10):
            await client.send("jobs", bytes(8_000))
            await client.ack(await client.receive("jobs", wait=5))
        await asyncio.sleep(2)

    for _ in range(20):
        if is_split(world):
            return
        world.carry_out(churn, ledger=ledger)
    raise AssertionError(f"the nodes still store {stored_offsets(world, 'state')}")


def log_of(world, group):
    machine = world.group("n1", group).machine
    partitions = (each for queue in machine.queues() for each in machine.partitions_of(queue))
    [log] = [partition for partition in partitions if partition.config.keep_last]
    return log


def wait_for_keep_last(world):
    log = log_of(world, group=2)
    world.until(lambda: log.bounds.removed.count() == SENT - len(RETAINED), 60)


def is_split(world):
    has_only_retained = stored_offsets(world, "state") == RETAINED
    return has_only_retained and stored_offsets(world, "jobs") == DEAD_LETTERS


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    """The files after splitting, a backup, the files after a move, and an archive that has only that move."""
    root = tmp_path_factory.mktemp("removal")
    ledger = root / "ledger"
    store = MemoryStore()

    async def back_up(client):
        await create(client, BackupRepository(open_store(root / "backup")))

    with ServerCluster(groups=2, tuning=TUNING) as world:
        world.carry_out(fill, ledger=ledger)
        churn_until_split(world, ledger)
        save(world, root / "split")
        world.carry_out(back_up)
        world.carry_out(lambda client: move(client, "state", group=1))
        world.run(1)
        save(world, root / "moved")
        archive(world, store)
    write_store(store, root / "archive")
    return SimpleNamespace(root=root, ledger=ledger)


def lose(directories, body):
    def without_it(batches):
        return [[batch for batch in batches if body not in bytes(batch.data)]]

    for directory in directories:
        rewrite_kept(directory, without_it)


def audited(source, ledger, **options):
    """The violations, and the figures of `acknowledged`."""
    report = audit_with(None, source, ledger=ledger, ledger_is_complete=True, **options)
    [figures] = [audit.figures for audit in report.audits if audit.name == "acknowledged"]
    return violations(report), figures


@pytest.mark.parametrize("source", ["split", "moved", "backup"])
def test_removed_messages_are_counted_and_are_no_violation(saved, source):
    options = {} if source == "backup" else {"machine_entries_max": 0}
    found, figures = audited(saved.root / source, saved.ledger, **options)
    assert found == []
    assert figures["removed"] == SENT - len(RETAINED)
    assert figures["present"] >= len(RETAINED) + len(DEAD_LETTERS)


@pytest.mark.parametrize("source", ["split", "moved"])
def test_the_size_of_buckets_changes_no_figure(saved, source, monkeypatch):
    expected = audited(saved.root / source, saved.ledger, only=["acknowledged"])
    monkeypatch.setattr("raftq.spark.logs.offset_buckets.BUCKET_OFFSETS", 3)
    assert audited(saved.root / source, saved.ledger, only=["acknowledged"]) == expected


def test_imported_singles_are_not_missing_until_they_are_copied_to_kept_files(saved, monkeypatch):
    """The target has passed them, and every replica still has them in its log. That lasts only a moment."""

    def read_with_passing(planned, partitions, tasks):
        history = read_history(planned, partitions, tasks)
        queue = catalog_of(local_nodes(data_directories([saved.root / "moved"]))).queue_id("state")
        unkept = [LostRange(queue, 0, offset, offset + 1) for offset in RETAINED]
        passing = GroupHistory(group=1, bounds=(), findings=(), unkept=unkept)
        return history._replace(groups=(*history.groups, passing))

    monkeypatch.setattr("raftq.spark.audits.runner.read_history", read_with_passing)
    found, _ = audited(saved.root / "moved", saved.ledger, only=["acknowledged"])
    assert found == []


@pytest.mark.parametrize(("queue", "offset"), [("state", 23), ("jobs", 24)])
def test_a_live_message_that_is_absent_among_removed_ones_is_lost(saved, tmp_path, queue, offset):
    root = shutil.copytree(saved.root / "split", tmp_path / "data")
    lose(root.glob("n*/group-2"), body_of(queue, offset))
    found, figures = audited(root, saved.ledger, machine_entries_max=0)
    assert {finding.audit for finding in found} == {"integrity", "acknowledged"}
    assert any(f"offset {offset} of queue" in finding.detail for finding in found)
    assert figures["missing"] == BATCH


@pytest.mark.parametrize("field", ["producer", "sequence"])
def test_the_singles_of_another_send_do_not_pass_for_a_lost_one(saved, tmp_path, field):
    """After a forced recovery, the offsets of a lost send go to other messages."""
    lines = [json.loads(line) for line in saved.ledger.read_text().splitlines()]
    lost = next(row for row in lines if row.get("base_offset") == BATCH)
    lost[field] += 1
    lost["digest"] ^= 1
    (tmp_path / "ledger").write_text("".join(json.dumps(row) + "\n" for row in lines))
    found, figures = audited(saved.root / "split", tmp_path / "ledger", only=["acknowledged"])
    assert "another send" in found[0].detail
    assert figures["missing"] == BATCH


@pytest.mark.parametrize("source", ["split", "moved", "backup", "archive"])
def test_an_export_has_the_retained_messages_and_reports_no_gap(saved, source):
    found = [(offset, body) for offset, body, _ in exported(saved.root / source, "state")]
    assert found == [(offset, body_of("state", offset)) for offset in RETAINED]


def test_an_export_of_an_imported_log_continues_across_removed_offsets(saved, tmp_path):
    report = export(saved.root / "archive", tmp_path, queues=["state"])
    assert report.messages == len(RETAINED)
    assert len(list(tmp_path.rglob("*.parquet"))) == 1
    assert [row["offset"] for row in played(tmp_path)["state", 0]] == RETAINED
    assert export(saved.root / "archive", tmp_path, queues=["state"]).messages == 0


@pytest.mark.parametrize("source", ["split", "moved"])
def test_a_table_has_each_single_once(saved, source):
    found = rows(saved.root / source, "messages", ["offset"], queue="state", replicas="one")
    assert [offset for (offset,) in found] == RETAINED


def test_history_finds_a_message_in_its_single(saved):
    events = life(saved.root / "split", 24, "jobs")
    assert [event.what for event in events][:4] == ["published", "delivered", "rejected", "dead"]
    assert events[0].sequence == 24


@pytest.fixture(scope="module")
def expired(tmp_path_factory):
    """A trim has passed some removed offsets. It frees too little for their kept file to be rewritten."""
    root = tmp_path_factory.mktemp("expired")

    async def back_up(client):
        await create(client, BackupRepository(open_store(root / "backup")))

    async def write(client):
        await client.create_queue("jobs", audit_retention=0)
        await client.create_queue("state", index_keys=True, keep_last=1, audit_retention=0)
        bodies = [body_of("state", offset) for offset in range(SENT)]
        keys = [b"key %d" % (offset // 3) for offset in range(SENT)]
        await client.send_many("state", bodies, keys=keys)

    async def churn(client):
        for _ in range(10):
            await client.send("jobs", bytes(8_000))
            await client.ack(await client.receive("jobs", wait=5))
        await asyncio.sleep(2)

    def churn_until(condition):
        for _ in range(20):
            if condition():
                return
            world.carry_out(churn)
        raise AssertionError(f"the node still stores {stored_offsets(world, 'state')}")

    with ServerCluster("n1", groups=1, tuning=TUNING) as world:
        world.carry_out(write)
        churn_until(lambda: stored_offsets(world, "state") == EVERY_THIRD)
        world.carry_out(back_up)
        world.carry_out(lambda client: client.trim("state", before=EVERY_THIRD[1]))
        log = log_of(world, group=1)
        churn_until(lambda: log.bounds.released == EVERY_THIRD[1])
        assert stored_offsets(world, "state") == EVERY_THIRD
        save(world, root / "data")
        world.carry_out(back_up)
    return root


@pytest.mark.parametrize("source", ["data", "backup"])
def test_an_export_begins_after_the_removals_that_its_log_has_forgotten(expired, source):
    assert [offset for offset, _, _ in exported(expired / source, "state")] == EVERY_THIRD[1:]


@pytest.fixture(scope="module")
def erased(tmp_path_factory):
    """A quiet cluster's files once it has erased, and again after a move and the deletion of a queue."""
    root = tmp_path_factory.mktemp("erased")

    async def delete(client):
        await client.delete_key("state", key_of(RETAINED[0]))
        await client.delete_queue("jobs", force=True)

    def has_erased_again():
        return stored_offsets(world, "state") == RETAINED[1:] and not stored_offsets(world, "jobs")

    with ServerCluster(groups=2, tuning=replace(SHORT_LOGS, erase_within_us=4 * SECOND)) as world:
        world.carry_out(fill, ledger=root / "ledger")
        run_until(world, lambda: is_split(world))
        save(world, root / "split")
        world.carry_out(lambda client: move(client, "state", group=1))
        world.carry_out(delete)
        run_until(world, has_erased_again)
        save(world, root / "moved")
    return root


def run_until(world, condition):
    """`ServerCluster.until` would search all files after every event."""
    for _ in range(60):
        if condition():
            return
        world.run(1)
    raise AssertionError(f"the nodes still store {stored_offsets(world, 'state')}")


@pytest.mark.parametrize(
    ("source", "retained", "dead_letters"), [("split", RETAINED, DEAD_LETTERS), ("moved", RETAINED[1:], [])]
)
def test_the_early_truncation_of_erasure_is_no_loss(erased, source, retained, dead_letters):
    found, figures = audited(erased / source, erased / "ledger", machine_entries_max=0)
    assert found == []
    assert figures["present"] == len(retained) + len(dead_letters)
    assert figures["removed"] == SENT - len(retained)
    assert [offset for offset, _, _ in exported(erased / source, "state")] == retained


def test_a_live_message_that_erasure_has_left_out_is_lost(erased, tmp_path):
    root = shutil.copytree(erased / "moved", tmp_path / "data")
    lose(root.glob("n*/group-1"), body_of("state", 20))
    found, _ = audited(root, erased / "ledger", machine_entries_max=0)
    assert {finding.audit for finding in found} == {"integrity", "acknowledged", "moves"}


def test_a_move_that_forgets_a_removal_is_convicted(tmp_path):
    ledger = tmp_path / "ledger"
    with ServerCluster("n1", groups=2) as world:
        world.carry_out(fill, ledger=ledger)
        wait_for_keep_last(world)
        with sending_state(lambda partition: partition.bounds.removed.take(DELETED, DELETED + 1)):
            world.carry_out(lambda client: move(client, "state", group=1))
        world.run(1)
        save(world, tmp_path / "data")
    [finding], _ = audited(tmp_path / "data", ledger, machine_entries_max=0)
    assert (finding.audit, finding.offset) == ("moves", DELETED)
    assert "it had (removed), and arrived with (not removed)" in finding.detail


def test_a_whole_history_has_removed_messages_and_their_discards(tmp_path):
    store = MemoryStore()
    ledger = tmp_path / "ledger"
    with ServerCluster("n1", groups=2) as world:
        world.carry_out(fill, ledger=ledger)
        wait_for_keep_last(world)
        archive(world, store)
    source = write_store(store, tmp_path / "archive")
    found, figures = audited(source, ledger)
    assert found == []
    assert figures["present"] == 2 * SENT
    events = read(source, "events", ["event", "offset", "reason"], queue="state")
    reasons = {row["offset"]: row["reason"] for row in events if row["event"] == "discarded"}
    assert reasons.pop(DELETED) == "key_deleted"
    assert reasons == {offset: "superseded" for offset in range(SENT) if offset not in (*RETAINED, DELETED)}
    assert len(exported(source, "state")) == SENT
