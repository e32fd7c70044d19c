"""Rebalancing partitions and moving them on request, on simulated machines."""

import asyncio
from collections import Counter
from unittest.mock import patch

import pytest
from moving_world import Moving
from support.growing_world import BODIES, Growing

from raftq.base.limits import MIB
from raftq.broker.partition_copy import PartitionCopy
from raftq.embedded.admin_port import NodeCollector
from raftq.errors import (
    CrossGroupTransaction,
    InvalidArgument,
    MoveFailed,
    QueueFull,
    QueueNotFound,
    StorageFull,
)


class Grown(Growing):
    """One node and one group, until `add_groups`."""

    def __init__(self):
        super().__init__("n1")
        self.fill()

    @property
    def metadata(self):
        return self.nodes[self.leader(0)].metadata.machine

    def add_groups(self, count):
        self.call(self.admin.configure(replication_factor=1, groups=count))
        self.call(self.admin.wait())

    def groups_of(self, name):
        return self.metadata.queue_by_name(name).groups

    def rebalance(self, **options):
        plan = self.call(self.admin.rebalance(**options))
        self.call(self.admin.wait())
        return plan

    def transact(self, source, target, *, key=None):
        """Acknowledge a message of every partition, and send one with its key or with `key`."""

        async def work():
            await self.client.send_many(source, BODIES, keys=BODIES)
            for _ in BODIES:
                async with self.client.transaction() as transaction:
                    (message,) = await transaction.receive(source, wait=5)
                    await transaction.send(target, b"out", key=key or message.key)
                    await transaction.ack(message)

        self.call(work())
        self.run(0.1)


@pytest.fixture
def grown():
    with Grown() as world:
        yield world


@pytest.fixture
def moving():
    with Moving(3, replication_factor=1) as world:
        yield world


def metrics(node):
    samples = [each for family in NodeCollector(node).collect() for each in family.samples]
    return {(each.name, *each.labels.values()): each.value for each in samples}


def test_a_grown_cluster_spreads_its_queue_on_request_and_only_once(grown):
    grown.call(grown.client.create_queue("wide", partitions=12))
    for name in ("n2", "n3", "n4", "n5"):
        grown.boot(name)
    grown.run(0.5)
    forecast = grown.call(grown.admin.rebalance(dry_run=True))["steps"]
    grown.run(15)
    grown.call(grown.admin.wait())
    assert len(grown.metadata.groups()) == 6
    assert grown.metadata.partition_moves() == []

    running = []
    grown.call(grown.admin.rebalance())
    grown.call(grown.admin.wait(on_progress=lambda found: running.append(found["steps"])))
    assert max(sum(step["running"] for step in steps) for steps in running) <= 2
    assert sorted(Counter(grown.groups_of("wide")).values()) == [2, 2, 2, 3, 3]
    assert len({grown.leader(group) for group in grown.groups_of("wide")}) == 5
    moves = len(grown.metadata.partition_moves())
    assert moves == sum(step["action"] == "partition" for step in forecast)
    assert grown.rebalance() == {"steps": [], "notes": [], "problems": []}
    assert len(grown.metadata.partition_moves()) == moves
    grown.check_messages()


def test_large_partitions_are_separated_and_dedicated_ones_stay(grown):
    grown.add_groups(2)
    grown.call(grown.client.delete_queue("q", force=True))
    grown.call(grown.client.create_queue("own", dedicated=True))
    own = grown.groups_of("own")
    for name in "abcd":
        grown.call(grown.client.create_queue(name))
        grown.call(grown.admin.move_partition(name, 0, 1 if name in "ab" else 2))
    assert grown.rebalance()["steps"] == []
    for name in "ab":
        grown.call(grown.client.send_many(name, [bytes(MIB // 2)] * 3))
    grown.rebalance()
    assert grown.groups_of("a") != grown.groups_of("b")
    assert grown.groups_of("own") == own


def test_busy_partitions_are_separated_and_then_stay_while_the_traffic_lasts(grown):
    grown.add_groups(2)
    grown.call(grown.client.delete_queue("q", force=True))
    for name in "abcd":
        grown.call(grown.client.create_queue(name))
        grown.call(grown.admin.move_partition(name, 0, 1 if name in "ab" else 2))

    async def publish():
        while True:
            for name in "ab":
                await grown.client.send_many(name, [b""] * 500)
            await asyncio.sleep(0.5)

    load = grown.client_process.spawn(publish())
    grown.run(6)
    assert grown.rebalance()["steps"]
    assert grown.groups_of("a") != grown.groups_of("b")
    for seconds in (0, 3):
        grown.run(seconds)
        assert grown.rebalance()["steps"] == []
    assert not load.done()


def test_a_transaction_during_the_copy_cancels_the_move(moving):
    async def transact():
        async with moving.client.transaction() as transaction:
            for partition in range(3):
                await transaction.send("q", b"x", key=moving.key(partition))

    crowd(moving)
    moving.held = {"copying"}
    moving.call(moving.admin.rebalance())
    moving.until(lambda: moving.reached)
    moving.new_client()
    moving.call(transact())
    with pytest.raises(MoveFailed, match="transactions have begun to use it"):
        moving.call(moving.admin.wait())
    moving.call(transact())


def test_queues_that_transactions_use_stay_together(grown):
    for name in ("in", "out", "from", "to"):
        grown.call(grown.client.create_queue(name, partitions=4))
    grown.transact("in", "out")
    grown.transact("from", "to", key=b"other")
    grown.add_groups(4)
    assert grown.rebalance()["notes"] == [
        "matching partitions of 'in', 'out' stay together, because transactions span them",
        "the partitions of 'from', 'to' stay together, because transactions span them",
    ]
    assert grown.groups_of("in") == grown.groups_of("out")
    assert len(set(grown.groups_of("in"))) >= 3
    (group,) = {*grown.groups_of("from"), *grown.groups_of("to")}
    grown.transact("in", "out")
    grown.transact("from", "to", key=b"other")

    with pytest.raises(CrossGroupTransaction, match=r"7 other partition.*'from', 'to'.*--force"):
        grown.call(grown.admin.move_partition("to", 0, group % 4 + 1))
    grown.call(grown.admin.move_partition("to", 0, group % 4 + 1, force=True))
    grown.rebalance(force=True)
    assert len(set(grown.groups_of("from"))) >= 3


def test_batches_between_colocated_queues_do_not_tie_their_partitions(grown):
    async def work():
        await grown.client.create_queue("out", partitions=3, colocate_with="q")
        async with grown.client.transaction() as transaction:
            found = await transaction.receive("q", max_messages=100)
            for message in found:
                await transaction.send("out", b"x", key=message.key)
            await transaction.ack(found)

    grown.call(work())
    grown.add_groups(3)
    assert len(grown.metadata.transaction_use) == 2
    assert grown.rebalance()["notes"] == []
    assert sorted(grown.groups_of("q")) == [1, 2, 3]
    assert grown.groups_of("q") == grown.groups_of("out")


def test_a_refused_move_is_tried_once_and_reported(grown):
    grown.add_groups(3)
    with patch.object(PartitionCopy, "finish", side_effect=QueueFull("no room")):
        with pytest.raises(MoveFailed, match=r"partition \d of 'q' was not moved: no room"):
            grown.rebalance()
        grown.run(15)
    assert [row.phase for row in grown.metadata.partition_moves()] == ["cancelled"] * 2
    grown.add_groups(3)
    grown.rebalance()
    assert sorted(grown.groups_of("q")) == [1, 2, 3]
    grown.check_messages()


def crowd(world):
    """All three partitions of "q" go to its first group."""
    for partition in (1, 2):
        world.call(world.admin.move_partition("q", partition, world.source))


def test_a_rebalance_outlives_its_leader_and_keeps_to_max_moves(moving):
    crowd(moving)
    moving.call(moving.admin.configure(max_moves=1))
    moving.held = {"fenced"}
    moving.call(moving.admin.rebalance())
    moving.until(lambda: moving.reached)
    other = next(name for name in moving.names if name != moving.leader(0))
    moving.call(moving.admin.transfer(0, other))
    moving.run(2)
    status = moving.call(moving.client.status())
    assert (len(status["partition_moves"]), status["rebalancing"]) == (1, True)
    moving.held = set()
    moving.call(moving.admin.wait())
    assert sorted(map(moving.host_of, range(3))) == [1, 2, 3]
    moving.check_works()


def test_a_rebalance_can_be_cancelled(moving):
    crowd(moving)
    moving.call(moving.admin.configure(max_moves=1))
    moving.held = {"copying"}
    moving.call(moving.admin.rebalance())
    moving.until(lambda: moving.reached)
    moving.call(moving.admin.rebalance(cancel=True))
    moving.held = set()
    with pytest.raises(MoveFailed, match="cancelled on request"):
        moving.call(moving.admin.wait())
    assert len(set(map(moving.host_of, range(3)))) == 2


def test_full_and_dead_groups_get_nothing_and_are_named(moving):
    crowd(moving)
    (full,), (dead,) = moving.hosts(moving.target), moving.hosts(moving.groups_of_q[2])
    disk = moving.machines[full].disk
    disk.capacity_bytes = disk.used_bytes + 100 * MIB
    with pytest.raises(StorageFull, match=f"node '{full}' of group {moving.target} has"):
        moving.call(moving.admin.move_partition("q", 0, moving.target))
    moving.kill(dead)
    moving.run(3)
    moving.call(moving.admin.rebalance())
    with pytest.raises(MoveFailed, match=f"too little disk space on {full}.*has no quorum"):
        moving.call(moving.admin.wait())
    assert set(map(moving.host_of, range(3))) == {moving.source}


def test_a_move_is_listed_measured_and_cancelled(moving):
    admin, source = moving.admin, moving.nodes[moving.leader(moving.source)]
    assert moving.call(admin.move_partition("q", 0, moving.source)) is None
    assert moving.call(admin.cancel_move("q", 0)) is None
    moving.move_until("fenced")
    moving.run(2)
    (listed,) = moving.call(admin.partition_moves("q"))
    assert listed["fenced"]
    assert listed["copied_bytes"] == listed["total_bytes"] > 0
    assert moving.call(admin.partition_moves("other")) == []
    found, leader = metrics(source), moving.nodes[moving.leader(0)]
    assert found["raftq_partitions_fenced",] == metrics(leader)["raftq_partition_moves_running",] == 1
    assert found["raftq_partition_fenced_seconds",] > 1
    assert found["raftq_partition_move_copied_bytes_total",] > 0

    assert moving.call(admin.cancel_move("q", 0))["finished"]
    moving.move_until("activated")
    with pytest.raises(InvalidArgument, match="already moved"):
        moving.call(admin.cancel_move("q", 0))
    moving.release()
    moving.run(1)
    for outcome in ("switched", "cancelled"):
        assert metrics(leader)["raftq_partition_moves_total", outcome] == 1
    assert metrics(source)["raftq_partitions_fenced",] == 0
    for error, call in (
        (QueueNotFound, admin.cancel_move("missing", 0)),
        (QueueNotFound, admin.move_partition("missing", 0, 1)),
        (InvalidArgument, admin.move_partition("q", 3, 1)),
        (InvalidArgument, admin.move_partition("q", 0, 9)),
    ):
        with pytest.raises(error):
            moving.call(call)


@pytest.mark.parametrize(
    "step", ["fenced", *(pytest.param(each, marks=pytest.mark.soak) for each in ("copying", "switched"))]
)
def test_replicas_move_and_are_replaced_during_a_partition_move(step):
    with Moving(4) as world:
        world.move_until(step)
        shared = sorted(set(world.hosts(world.source)) & set(world.hosts(world.target)))
        world.lose(shared[0])
        world.replace(shared[0])
        world.until(lambda: shared[0] in world.nodes[shared[1]].host.links.up())
        world.run(1)
        world.call(world.admin.remove(shared[1]))
        world.call(world.admin.wait(shared[1]))
        world.kill(shared[1])
        assert world.release() == "switched"
        world.check_one_copy()
        world.check_works()
