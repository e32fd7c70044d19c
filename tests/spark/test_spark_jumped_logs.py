"""The audits pass on simulated logs in which partitions jump, move, and are truncated."""

from unittest.mock import patch

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from kept_audits import violations
from support.archive_workload import save_both
from support.archive_world import archive, work
from support.recovery_world import Disaster
from support.server_offline import exported, save
from support.server_world import SHORT_LOGS, ServerCluster
from support.small_segments import SMALL
from support.stopped_cluster import Offline

from raftq.base.jumps import FIRST_FLOOR
from raftq.broker.server.controller.partition_moves import PartitionMover
from raftq.broker.server.replicas import floors
from raftq.errors import Busy
from raftq.sim.backups.copy_sites import MemoryStore
from raftq.spark.run import audit


def jump(world, files=None):
    """Restart the node as a restored one, with these files in place of its own."""
    world.run(1)
    world.kill("n1")
    if files:
        disk = world.machines["n1"].disk
        disk.lose_all()
        for path, data in files.items():
            directory = path.rpartition("/")[0]
            disk.make_directory(directory)
            file = disk.open(path, create=True)
            file.write(0, (data,))
            file.sync_now()
            file.close()
            disk.sync_directory(directory)
    Offline(world, "n1").run(lambda environment: floors.mark_restored([environment]))
    world.start()
    world.leader(1)


async def send(client):
    await client.send_many("log", [b"x"] * 3)


@pytest.mark.parametrize("tuning", [SHORT_LOGS, SMALL], ids=["whole", "truncated"])
def test_no_audit_counts_a_jump(tmp_path, tuning):
    async def create(client):
        await client.create_queue("log", retain="log", partitions=1)
        await client.subscribe("log", "early")
        await send(client)
        await client.ack(await client.receive("log", subscription="early"))

    async def move_and_rewind(client):
        await send(client)
        await client.subscribe("log", "late", start="latest")
        await client.seek("log", subscription="late", to="earliest")
        await client.subscribe("log", "all", start="earliest")
        [partition] = (await client.describe_queue("log")).partitions
        await client.cluster.move_partition("log", 0, 3 - partition.group)
        await send(client)

    store = MemoryStore()
    with ServerCluster("n1", groups=2, tuning=tuning) as world:
        world.carry_out(create)
        work(world, 40, size=4_000, partitions=2, audit_retention=0)
        for step in send, None, move_and_rewind:
            archive(world, store)
            jump(world)
            if step:
                world.carry_out(step)
        work(world, 10, size=4_000)
        world.run(60)
        archive(world, store)
        saved = save_both(world, store, tmp_path)
    for source in saved.directories, saved.archive:
        report = audit(source, engine="in-process")
        assert violations(report) == []
        stored = {each.subscription: each.stored for each in report.balance if each.queue_name == "log"}
        assert [stored[name] for name in ("early", "late", "all")] == [12, 12, 12]
        assert sum(each.stored for each in report.balance if each.queue_name == "jobs") == 50
        offsets = [offset for offset, *_ in exported(source, "log")]
        assert (len(offsets), offsets[2], offsets[3] > FIRST_FLOOR) == (12, 2, True)


def test_the_audits_pass_after_a_group_was_abandoned(tmp_path):
    with Disaster(3, replication_factor=1) as world:
        [node] = world.hosts(world.groups_of_q[0])
        world.send()
        world.lose(node)
        world.replace(node)
        world.call(world.client.cluster.abandon(all_lost=True))
        world.check_works(without=[b"0"])
        world.run(2)
        save(world, tmp_path)
    report = audit(tmp_path, engine="in-process")
    assert violations(report) == []
    assert 0 < max(each.stored for each in report.balance) < 100
    assert max(offset for offset, *_ in exported(tmp_path)) > FIRST_FLOOR


def test_the_audits_pass_after_a_partition_has_returned_from_an_abandoned_target(tmp_path):
    with Disaster(3, replication_factor=1) as world:
        source = world.groups_of_q[0]
        target = next(group for group in (1, 2, 3) if group != source)
        [node] = world.hosts(target)
        world.send()
        with patch.object(PartitionMover, "_follow", side_effect=Busy("held")):
            world.call(world.client.cluster.move_partition("q", 0, target, wait=False))
            world.run(2)
            world.lose(node)
        world.replace(node)
        world.call(world.client.cluster.abandon(all_lost=True))
        world.run(8)
        world.send()
        first, *_ = world.call(world.client.describe_queue("q")).partitions
        assert first.group == source
        assert first.next_offset > FIRST_FLOOR
        world.run(2)
        save(world, tmp_path)
    assert violations(audit(tmp_path, engine="in-process")) == []


def test_a_lost_receipt_stays_missing_after_its_index_is_truncated(tmp_path):
    data, ledger = tmp_path / "data", tmp_path / "ledger"
    with ServerCluster("n1", groups=1, tuning=SMALL) as world:
        work(world, 3, partitions=1, audit_retention=0)
        disk = world.machines["n1"].disk
        world.kill("n1")
        files = {path: disk.contents(path) for path in disk.paths()}
        world.start()
        world.carry_out(lambda client: client.send("jobs", b"lost"), ledger=ledger)
        jump(world, files)
        work(world, 80, size=4_000)
        world.run(60)
        assert world.carry_out(lambda client: client.describe_queue("jobs")).partitions[0].released > FIRST_FLOOR
        save(world, data)
    found = violations(audit(data, ledger=ledger, engine="in-process"))
    assert [(each.audit, each.offset) for each in found] == [("acknowledged", 3)]
