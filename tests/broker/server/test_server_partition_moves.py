"""A partition's move between groups, on whole nodes in virtual time."""

import pytest
from support.server_moves import cancel, finished, groups_of, held_at_fence, move, start_move
from support.server_world import ServerCluster

from raftq import AsyncClient

BODIES = [b"%d" % number * 500 for number in range(3_000)]


async def drain(world, queue):
    bodies = []
    async with AsyncClient("n1:70,n2:70,n3:70", outside=world.client_environment) as client:
        while found := await client.receive(queue, max_messages=500):
            await client.ack(found)
            bodies += [message.body for message in found]
    return bodies


def test_a_backlog_moves_away_and_back_at_its_offsets(world):
    async def scenario(client):
        await client.create_queue("backlog")
        await client.send_many("backlog", BODIES)
        await client.ack(await client.receive("backlog", max_messages=10))
        (home,) = await groups_of(client, "backlog")
        for offset, group in enumerate((home % 3 + 1, home), len(BODIES)):
            await move(client, "backlog", group=group)
            assert await groups_of(client, "backlog") == [group]
            receipt = await client.send("backlog", b"more")
            assert (receipt.group, receipt.offset) == (group, offset)
        assert await drain(world, "backlog") == [*BODIES[10:], b"more", b"more"]

    world.carry_out(scenario)
    world.until(lambda: all(world.digests_agree(group) for group in range(4)))


def test_colocated_partitions_move_together(world):
    async def scenario(client):
        await client.create_queue("in", partitions=2)
        await client.create_queue("out", partitions=2, colocate_with="in")
        await client.create_queue("next", partitions=2, colocate_with="out")
        before = await groups_of(client, "in")
        await move(client, "next", 1)
        for name in "in", "out", "next":
            assert await groups_of(client, name) == [before[0], before[1] % 3 + 1]

    world.carry_out(scenario)


def test_a_cancelled_move_unfences_the_source_and_can_be_repeated(world):
    async def scenario(client):
        await client.create_queue("undone")
        await client.send_many("undone", BODIES[:5])
        before = await groups_of(client, "undone")
        with held_at_fence() as hold:
            number = await start_move(client, "undone")
            await hold.fenced()
            assert (await cancel(client, number))["phase"] == "cancelled"
        assert (await client.send("undone", b"more")).group == before[0]
        await move(client, "undone")
        assert await drain(world, "undone") == [*BODIES[:5], b"more"]

    world.carry_out(scenario)


@pytest.mark.parametrize("phase", ["copying", "fenced", "verified"])
def test_a_move_survives_the_loss_of_all_nodes(phase):
    def has_reached():
        groups = [group for node in world.nodes.values() for group in node.host.groups.values()]
        transits = [each.machine.transits for each in groups if each.group]
        return any(each.phase == phase for some in transits for each in some.values())

    async def begin(client):
        await client.create_queue("q")
        await client.send_many("q", BODIES)
        moves.append(await start_move(client, "q"))

    async def end(client):
        assert (await finished(client, moves[0]))["phase"] == "switched"
        assert await drain(world, "q") == BODIES

    with ServerCluster() as world:
        moves = []
        world.carry_out(begin)
        world.until(has_reached)
        for name in world.names:
            world.kill(name)
        world.start()
        world.carry_out(end)
        world.until(lambda: all(world.digests_agree(group) for group in range(4)))
