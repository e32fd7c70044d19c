"""Audits, log tables, exports and history follow kept files."""

import asyncio
import dataclasses
import json
import shutil
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

pytest.importorskip("pyspark", reason="pyspark is not installed")

from kept_audits import TUNING, churn, violations
from support.kept_files import accept_loss
from support.pieces import encode_piece
from support.server_moves import call, groups_of, move
from support.server_offline import audited, exported, life, rows, save
from support.server_world import CLIENT_PORT, ServerCluster

from raftq.base.wire import operations as ops
from raftq.copies.backup.create import create
from raftq.copies.backup.repository import BackupRepository
from raftq.copies.stores.opening import open_store
from raftq.errors import Corrupted, OffsetOutOfRange
from raftq.log.storage import small_file
from raftq.log.storage.kept import kept_format as formats
from raftq.past import inventory
from raftq.past.cluster import Cluster
from raftq.past.files import Files
from raftq.past.kept_file_reader import open_kept, read_piece
from raftq.past.lives import history
from raftq.past.location import list_names
from raftq.past.states import queue_at
from raftq.past.verify import verify
from raftq.spark.audits.compaction_history import read_history
from raftq.spark.logs.read_plan import plan, without_fetching
from raftq.spark.run import audit, audit_with
from raftq.spark.source import RaftqDataSource

EVENTS = [b"event %03d" % number for number in range(60)]


async def begin(client):
    """Group 2 has a dead letter, a reminder and a log."""
    await client.create_queue("other", audit_retention=0)
    await client.create_queue("jobs", audit_retention=0)
    await client.create_queue("events", retain="log")
    assert await groups_of(client, "jobs") == await groups_of(client, "events") == [2]
    await client.send("jobs", b"dead letter")
    await client.nack(await client.receive("jobs", wait=5), reject=True)
    await client.send("jobs", b"reminder", delay=86_400)
    await churn(client, EVENTS[:30])


async def move_the_log(client):
    await move(client, "events", group=1)
    await churn(client, EVENTS[30:])


@pytest.fixture(scope="module")
def aged(tmp_path_factory):
    """`early` has the files from before the move and the replacement of a replica."""
    root, early = tmp_path_factory.mktemp("aged"), tmp_path_factory.mktemp("early")
    with ServerCluster(groups=2, tuning=TUNING) as world:
        world.carry_out(begin, ledger=root / "ledger")
        save(world, early)
        world.carry_out(move_the_log, ledger=root / "ledger")
        for name in world.names:  # A leader could send the whole log from memory.
            world.kill(name)
        world.wipe("n3", below="group-2/")
        world.start()
        world.run(25)
        save(world, root)
        yield SimpleNamespace(world=world, root=root, early=early)


@pytest.fixture
def root(aged, tmp_path):
    return shutil.copytree(aged.root, tmp_path / "data")


def file_with(directory, body=b"dead letter"):
    [path] = [path for path in directory.glob("*.kept") if body in path.read_bytes()]
    return path


def flip(directory):
    path = file_with(directory)
    path.write_bytes(path.read_bytes().replace(b"dead letter", b"dead lettes"))


def rewrite(directory, change):
    """Merge the kept files into one with valid checksums, and `change` each batch."""
    files, pieces, data = open_kept(directory, list_names(directory)), [], b""
    for old in (piece for file in files.files.values() for piece in file.pieces):
        batches = list(map(change, read_piece(directory, old).intact))
        piece, more = encode_piece(old.key, batches, file=999, position=len(data))
        pieces, data = [*pieces, piece], data + more
    checksum, end = formats.encode_rows(pieces)
    LOSSES["all"](directory)
    (directory / formats.file_name(999)).write_bytes(data + end)
    manifest = formats.encode_manifest(files.manifest._replace(checksums={999: checksum}))
    (directory / "kept").write_bytes(small_file.encode(manifest))


def alter(batch):
    return replace(batch, data=bytes(batch.data).replace(EVENTS[3], b"event 999"))


LOSSES = {
    "bit": flip,
    "file": lambda directory: file_with(directory).unlink(),
    "manifest": lambda directory: (directory / "kept").unlink(),
    "all": lambda directory: [path.unlink() for path in directory.glob("*kept")],
}


def test_an_audit_reports_only_the_lost_and_altered_messages(root):
    for directory in root.glob("n*/group-2"):
        LOSSES["all"](directory)
    rewrite(root / "n2/group-1", alter)
    lines = list(map(json.loads, (root / "ledger").read_text().splitlines()))
    [each for each in lines if each.get("bytes") == len(EVENTS[0])][31]["digest"] ^= 1
    (root / "ledger").write_text("".join(json.dumps(each) + "\n" for each in lines))
    only = ["offsets", "replicas", "acknowledged"]
    report = audit_with(None, root, ledger=root / "ledger", ledger_is_complete=True, only=only)
    figures = report.audits[-1].figures
    assert figures["present"] == figures["bodies_compared"] >= len(EVENTS) - 1
    assert figures["unchecked"] > 50
    assert sorted((each.audit, each.group, each.offset) for each in violations(report)) == [
        ("acknowledged", 1, 31),
        ("acknowledged", 2, 0),
        ("acknowledged", 2, 1),
        ("replicas", 1, 3),
    ]


@pytest.mark.soak_cases("all-n*", "bit-n1", "file-n*", "manifest-n1")
@pytest.mark.parametrize("nodes", ["n1", "n*"])
@pytest.mark.parametrize("loss", LOSSES)
def test_a_loss_never_reads_as_retention(root, loss, nodes):
    directories = sorted(root.glob(f"{nodes}/group-2"))
    for directory in directories:
        LOSSES[loss](directory)
    found = {each.directory.path: each.problems for each in verify([root]).checked if each.problems}
    assert sorted(found) == directories
    expected = "the manifest" if loss == "manifest" else "offset 0 of queue"
    assert all(expected in str(problems) for problems in found.values())
    with pytest.raises(Corrupted, match=expected):
        rows(root, "messages", ["offset"], queue="jobs")
    with pytest.raises(Corrupted, match=expected):
        exported(root, "jobs")


@pytest.fixture(scope="module")
def recovered(tmp_path_factory):
    """A reminder and an event were given up. Then came a backup, and a move of the events."""
    root = tmp_path_factory.mktemp("recovered")

    async def back_up_and_move(client):
        await create(client, BackupRepository(open_store(root / "backup")))
        await move(client, "events", group=1)

    with ServerCluster("n1", groups=2, tuning=TUNING) as world:
        world.carry_out(begin, ledger=root / "ledger")
        world.kill("n1")
        disk = world.machines["n1"].disk
        for body in b"reminder", EVENTS[3]:
            [path] = [p for p in disk.paths() if p.endswith(".kept") and body in disk.contents(p)]
            disk.flip_bit(path, disk.contents(path).index(body))
        accept_loss(world, "n1", 2)
        world.machines["n1"].process.call(list, world.group("n1", 2).log.scrub())
        world.run(10)
        save(world, root / "data")
        world.carry_out(back_up_and_move)
        save(world, root / "moved")
    return root


def test_an_accepted_loss_is_not_taken_for_retention(recovered):
    assert verify([recovered / "data"]).verdict(allow_partial=False) == "passed"
    group = read_history(plan([recovered / "data"])).groups[-1]
    assert [(lost.start, lost.stop) for lost in group.unkept] == [(1, 2), (3, 4)]


def test_a_backup_is_intact_without_an_accepted_loss_but_a_ledger_shows_it(recovered):
    found = violations(audit(recovered / "backup", ledger=recovered / "ledger"))
    assert sorted((each.audit, each.offset) for each in found) == [("acknowledged", 1), ("acknowledged", 3)]


def test_a_move_is_not_blamed_for_an_accepted_loss(recovered):
    assert audited(recovered / "moved")[0] == []


@pytest.mark.parametrize("loss", ["bit", "file"])
def test_the_sizes_of_tasks_change_no_finding(root, loss, monkeypatch):
    LOSSES[loss](root / "n1/group-2")
    rewrite(root / "n2/group-1", alter)
    whole = verify([root])
    monkeypatch.setattr("raftq.past.divided_jobs.TASK_ROWS", 1)
    divided = verify([root])
    assert divided.differences == whole.differences
    for one, other in zip(divided.checked, whole.checked, strict=True):
        assert (one.directory.replica, one.problems) == (other.directory.replica, other.problems)


def test_verify_compares_replicas(root):
    rewrite(root / "n2/group-1", alter)
    [difference] = verify([root]).differences
    assert "offset 3: 1 kept batches differ" in difference


@pytest.mark.parametrize("when", ["early", "late", "one replica lags"])
def test_tables_and_exports_have_each_message_once(aged, root, when):
    if when == "one replica lags":
        shutil.rmtree(root / "n1")
        shutil.copytree(aged.early / "n1", root / "n1")
    root, events = (aged.early, EVENTS[:30]) if when == "early" else (root, EVENTS)
    columns = ["offset", "body", "log_time", "term"]
    found = rows(root, "messages", columns, queue="events", replicas="one")
    assert [each[:2] for each in found] == list(enumerate(events))
    assert found[0][3] is None
    assert exported(root, "events") == [each[:3] for each in found]
    jobs = rows(root, "messages", ["offset", "body"], queue="jobs", onError="row")
    assert jobs[:2] == [(0, b"dead letter"), (1, b"reminder")]
    assert all(kind for (kind,) in rows(root, "entries", ["kind"]))
    assert verify([root]).verdict(allow_partial=False) == "passed"
    assert audited(root)[0] == []


def test_a_merge_on_a_running_node_is_no_loss(root, monkeypatch):
    merges = [root / "n1/group-2"]

    def merge_after_listing(directory):
        names = list_names(directory)
        if directory in merges:
            rewrite(merges.pop(), lambda batch: batch)
        return names

    monkeypatch.setattr(inventory, "list_names", merge_after_listing)
    found = inventory.scan(inventory.read_node("n1", root / "n1", running=True), 2)
    assert (merges, found.replica.problems) == ([], ())
    LOSSES["all"](root / "n1/group-2")
    assert b"dead letter" in bytes(found.kept.ranges[0].read()[0].data)


def test_history_recalls_the_publish_from_files_and_from_the_leader(aged):
    dead, moved = life(aged.root, 0, "jobs"), life(aged.root, 3, "events")
    assert [each.what for each in dead] == ["published", "delivered", "rejected", "dead", "found"]
    assert [each.what for each in moved][:2] == ["published", "moved"]
    with pytest.raises(OffsetOutOfRange, match="settled"):
        life(aged.root, 5, "jobs")
    last = Files(aged.root).record(2).replica.commit_index
    [state] = asyncio.run(queue_at(Files(aged.root), "jobs", index=last))
    assert [each.state for each in state.standings["default"]][:2] == ["dead", "delayed"]

    async def online(_):
        outside = aged.world.client_environment
        async with Cluster(f"raftq://n1:{CLIENT_PORT}", outside=outside) as cluster:
            assert (await history(cluster, "jobs", 0))[:4] == dead[:4]
            assert (await history(cluster, "events", 3))[:2] == moved[:2]

    aged.world.carry_out(online)


def test_a_node_serves_kept_files(aged):
    async def listed(client):
        names = (await call(client, ops.LOG_FILES(group=2)))["names"]
        assert "kept" in names
        assert any(map(formats.number_of, names))

    aged.world.carry_out(listed)


def stored(root):
    """What the table `messages` has of the log, and what an export reads."""
    source = RaftqDataSource({"path": str(root), "queue": "events", "payload": "binary"})
    reader = source.reader(source.schema())
    found = [row for task in reader.partitions() for batch in reader.read(task) for row in batch.to_pylist()]
    return sorted(row["body"] for row in found), [body for _, body, _ in exported(root, "events")]


def test_a_new_replica_is_no_violation_while_it_catches_up(tmp_path):
    stages = []
    with ServerCluster(groups=2, tuning=TUNING) as world:
        world.carry_out(begin, ledger=tmp_path / "ledger")
        for name in world.names:  # A leader could send the whole log from memory.
            world.kill(name)
        world.wipe("n3", below="group-2/")
        world.start()
        disk = world.machines["n3"].disk

        def lasting_files():
            paths = (path for path in disk.paths() if path.startswith("group-2/"))
            return {path for path in paths if path.endswith(("kept", "horizon"))}

        def has_changed():
            return lasting_files() != (stages[-1] if stages else set())

        while not any(path.endswith(".kept") for path in lasting_files()):
            world.until(has_changed, 30)
            stages.append(lasting_files())
            save(world, tmp_path / f"stage-{len(stages)}")
        world.run(10)
        save(world, tmp_path / "finished")
    for stage in tmp_path.glob("stage-*"):
        report = audit_with(None, stage, ledger=tmp_path / "ledger")
        assert violations(report) == []
        assert report.verdict == "incomplete"
        assert stored(stage) == (EVENTS[:30], EVENTS[:30])
        assert verify([stage]).verdict(allow_partial=False) == "incomplete"
        assert verify([stage / "n3"]).verdict(allow_partial=False) == "incomplete"
    assert audit_with(None, tmp_path / "finished", ledger=tmp_path / "ledger").verdict == "passed"
    intact, _, fetching = plan([tmp_path / "stage-1"], frozenset([2]))
    assert without_fetching([intact, fetching]) == [intact]
    ahead = fetching._replace(replica=dataclasses.replace(fetching.replica, commit_index=intact.replica.last_index + 1))
    assert without_fetching([intact, ahead]) == [intact, ahead]
    for name in "n1", "n2":  # Now it has nowhere to fetch from.
        LOSSES["all"](tmp_path / f"stage-1/{name}/group-2")
    assert "n3" in {each.node for each in violations(audit_with(None, tmp_path / "stage-1"))}
    assert verify([tmp_path / "stage-1"]).verdict(allow_partial=True) == "failed"
    with pytest.raises(Corrupted):
        stored(tmp_path / "stage-1")
