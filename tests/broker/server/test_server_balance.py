"""Leaderships are evened out after a restart: slowly, one at a time, and only where that is safe.

Method: whole nodes on simulated machines. One of them is made the leader of everything, the others are
started again, as an operator's rolling restart may leave them.
"""

import asyncio
from collections import Counter

import pytest
from support.server_world import NAMES, SECOND, ServerCluster

from raftq.base.limits import DISK_RESERVE_BYTES, MIB
from raftq.broker.server.controller.leader_balance import RECOVERY_CALMS
from raftq.log.host.tuning import Tuning

CALM = 2.0
"""Seconds; a fifth of what production waits for."""


@pytest.fixture
def world():
    with ServerCluster(groups=6, tuning=Tuning(calm_us=int(CALM * SECOND))) as world:
        yield world
        assert world.failures == []


def led(world):
    """How many groups of queues each node leads."""
    return {
        name: sum(group.leading for group in node.host.groups.values() if group.group)
        for name, node in world.nodes.items()
    }


def terms(world):
    return {
        number: max(node.host.groups[number].raft.term for node in world.nodes.values())
        for number in world.nodes["n1"].host.groups
    }


def hand_all(world, to, *, but=None):
    """All groups to one node, by hand."""
    for name, node in world.nodes.items():
        for group in node.host.groups.values():
            if group.leading and name != to and group is not but:
                world.machines[name].process.call(group.transfer, to)
    world.until(lambda: led(world)[to] == (6 if but is None else 5))


def lopsided(world):
    """A queue with six partitions, in six groups that n1 leads; the others were started again."""
    queue = world.connect("n1").create("q", partitions=6)
    hand_all(world, "n1")
    for name in ("n2", "n3"):
        world.kill(name)
        world.run(0.1)
        world.start(name)
        world.run(0.5)
    assert led(world) == {"n1": 6, "n2": 0, "n3": 0}
    return queue


def test_a_node_that_leads_all_groups_transfers_one_at_a_time(world):
    lopsided(world)
    world.run(CALM / 2)
    seen = [led(world)]
    for _ in range(200):
        world.run(0.1)
        if sum(led(world).values()) == 6 and led(world) != seen[-1]:
            seen.append(led(world))
    assert [each["n1"] for each in seen] == [6, 5, 4, 3, 2]
    assert seen[-1] == {"n1": 2, "n2": 2, "n3": 2}


def test_then_nothing_moves_any_more(world):
    lopsided(world)
    world.run(6 * CALM)
    before = terms(world)
    world.run(12 * CALM)
    assert terms(world) == before


def test_nothing_is_lost_doubled_or_refused_meanwhile(world):
    received = Counter()

    async def send(client, sender):
        for number in range(200):
            await client.send("q", b"%d-%d" % (sender, number), key=b"%d" % number)
            await asyncio.sleep(0.1)

    async def receive(client):
        async with client.consumer("q") as consumer:
            async for message in consumer:
                assert message.delivery_count == 1
                received[message.body] += 1
                await message.ack()
                if len(received) == 800:
                    return

    async def work(client):
        await asyncio.gather(receive(client), *(send(client, sender) for sender in range(4)))
        counts = (await client.describe_queue("q")).counts
        assert (counts.settled, counts.depth) == (800, 0)

    lopsided(world)
    world.carry_out(work)
    assert set(received.values()) == {1}
    assert led(world) == {"n1": 2, "n2": 2, "n3": 2}
    for group in world.nodes["n1"].host.groups:
        world.until(lambda group=group: world.digests_agree(group))


def full(world, name):
    disk = world.machines[name].disk
    disk.capacity_bytes = disk.used_bytes + DISK_RESERVE_BYTES + MIB


def stalled(world, name):
    """Every sync takes longer than an election."""
    world.machines[name].disk.stall(400_000, times=1_000_000)


@pytest.mark.parametrize("spoil", [full, stalled])
def test_a_node_with_a_bad_disk_gets_no_leadership(world, spoil):
    queue = lopsided(world)
    spoil(world, "n2")
    client = world.connect("n1")
    for _ in range(20):
        for partition in range(6):
            client.publish(queue, [b"x"], partition=partition)
        world.run(1)
        assert led(world)["n2"] == 0
    assert led(world) == {"n1": 3, "n2": 0, "n3": 3}


def test_a_node_that_cannot_reach_all_peers_gets_no_leadership(world):
    """The third replica would get no more of what another leader took, and its clients no answers."""
    lopsided(world)
    world.fabric.partition(["n2"], ["n3"])
    world.run(20 * CALM)
    assert led(world) == {"n1": 6, "n2": 0, "n3": 0}
    world.fabric.heal()
    world.run(20 * CALM)
    assert led(world) == {"n1": 2, "n2": 2, "n3": 2}


def test_a_diverged_replica_does_not_stop_leader_balancing(world):
    world.connect("n1").create("q", partitions=6)
    (kept, *_) = [each for each in world.nodes["n2"].host.groups.values() if each.leading and each.group]
    hand_all(world, "n1", but=kept)
    replica = world.group("n1", kept.group)
    world.machines["n1"].process.call(replica.raft.diverge, "another entry")
    world.machines["n1"].process.call(replica.wake_for_maintenance)
    world.run((RECOVERY_CALMS + 10) * CALM)
    assert replica.quarantined
    assert led(world) == {"n1": 2, "n2": 2, "n3": 2}


def test_nothing_moves_while_links_break(world):
    lopsided(world)
    for _ in range(10):
        world.fabric.reset_connections("n2", "n3")
        world.run(0.8 * CALM)
        assert led(world) == {"n1": 6, "n2": 0, "n3": 0}


def test_a_node_that_lost_a_leadership_gets_none_for_a_while(world):
    world.connect("n1").create("q", partitions=6)
    world.run(1)
    hand_all(world, "n1")
    world.run((RECOVERY_CALMS - 1) * CALM)
    lost = [name for name in NAMES[1:] if led(world)[name] == 0]
    assert lost
    world.run(8 * CALM)
    assert led(world) == {"n1": 2, "n2": 2, "n3": 2}
