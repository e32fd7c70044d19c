"""History and audits of a queue with filters, from its cluster and from an archive."""

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from archive_audits import audit
from support.archive_world import archive, connector, finish
from support.server_moves import groups_of, move
from support.server_world import ServerCluster

from raftq.archive.source import Archive
from raftq.archive.writer import IntervalSizes
from raftq.broker.queue.producing import filtering
from raftq.broker.server.subscriptions import stored_matches
from raftq.past.lives import history
from raftq.sim.backups.store import MemoryStore

ROUNDS = 4
BATCH = 600


async def work(client, options):
    """Billing wants the odd offsets. It holds offset 1 to the end, and the partition moves meanwhile."""
    await client.create_queue("orders", partitions=1, visibility_timeout=600, **options)
    await client.subscribe("orders", "billing", filter={"is_odd": 1})
    await client.unsubscribe("orders", "default")
    headers = [{"is_odd": offset % 2} for offset in range(BATCH)]
    held = []
    for _ in range(ROUNDS):
        await client.send_many("orders", [b"x"] * BATCH, headers=headers)
        held = held or await receive(client, 1)
        while messages := await receive(client, BATCH):
            await client.ack(messages)
    [source] = await groups_of(client, "orders")
    await move(client, "orders", group=3 - source)
    await client.ack(held)


async def receive(client, count):
    return await client.receive("orders", subscription="billing", max_messages=count, wait=0.5)


async def check_histories(source):
    for offset in 0, 1, 2, 3, ROUNDS * BATCH - 2, ROUNDS * BATCH - 1:
        events = await history(source, "orders", offset)
        found = [(each.what, each.reason) for each in events if each.subscription]
        found = [each for each in found if each[0] != "extended"]  # By the move.
        if offset % 2:
            assert found == [("delivered", None), ("acknowledged", None)], offset
        else:
            assert found == [("discarded", "filtered")], offset


@pytest.mark.parametrize("options", [{}, {"retain": "log"}], ids=str)
def test_filtered_and_acknowledged_messages_stay_apart_and_none_is_lost(monkeypatch, options):
    async def check_cluster():
        async with connector(world)() as cluster:
            await check_histories(cluster)

    monkeypatch.setattr(filtering, "KEPT_RANGES", 4)
    with ServerCluster("n1", groups=2) as world:
        world.carry_out(lambda client: work(client, options))
        queue = world.group("n1", 0).machine.queue_by_name("orders")
        [partition] = world.group("n1", queue.groups[0]).machine.partitions_of(queue.queue)
        assert partition.subscriptions["billing"].filtered_from > 3
        finish(world, check_cluster())
        archive(world, store := MemoryStore(), sizes=IntervalSizes(interval_us=0))
        finish(world, check_histories(Archive(store)))
    report = audit(store)
    assert (report.verdict, report.messages) == ("passed", ROUNDS * BATCH), report.finding_lines()


def test_the_audit_matches_stored_messages_again(monkeypatch):
    async def start_late(client):
        await work(client, {"retain": "log"})
        await client.subscribe("orders", "late", filter={"is_odd": 0}, start=10)

    add = stored_matches.FoundMatches.add
    monkeypatch.setattr(
        stored_matches.FoundMatches,
        "add",
        lambda found, offsets, foreign: add(found, [each for each in offsets if each != 20], foreign),
    )
    with ServerCluster("n1", groups=2) as world:
        world.carry_out(start_late)
        archive(world, store := MemoryStore(), sizes=IntervalSizes(interval_us=0))
    [line] = [each for each in audit(store).finding_lines() if "(balance)" in each]
    assert "1 messages were passed over among the stored ones, but match the filter" in line
