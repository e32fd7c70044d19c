"""The audits pass on simulated logs in which partitions jump, move, and are truncated."""

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from kept_audits import violations
from support.archive_workload import save_both
from support.archive_world import archive, work
from support.server_offline import exported
from support.server_world import SHORT_LOGS, ServerCluster
from support.small_segments import SMALL
from support.stopped_cluster import Offline

from raftq.base.jumps import FIRST_FLOOR
from raftq.broker.server.replicas import floors
from raftq.sim.backups.store import MemoryStore
from raftq.spark.run import audit


def jump(world):
    world.run(1)
    world.kill("n1")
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
