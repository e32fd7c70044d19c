"""Receipts whose queue has been replaced: by another queue of its name, or by a copy."""

import pickle
from typing import get_type_hints

import pytest
from support.backup_world import back_up, in_new_cluster, new_repository, run
from support.secured_world import SecuredWorld
from support.server_world import ServerCluster

import raftq
from raftq.base.wire import operations as ops
from raftq.broker.server.stats.hosted_partitions import open_partition
from raftq.copies.backup.restore import restore
from raftq.errors import NoQuorum


@pytest.fixture(scope="module")
def world():
    with ServerCluster(groups=2) as world:
        yield world


async def states(client, name, receipts, **options):
    return [each.state for each in await client.message_status(name, receipts, **options)]


async def send_in_every_way(client, name):
    """Five receipts, of scheduled messages except for the last."""
    receipts = [await client.send(name, b"one", delay=600)]
    receipts.append((await client.send_many(name, [b"many"] * 2, delay=600))[1])
    async with client.producer(name) as producer:
        receipts.append(await (await producer.submit(b"submitted", delay=600)))
    async with client.transaction() as transaction:
        await transaction.send(name, b"committed", delay=600)
    receipts += transaction.receipts
    receipts += await client.append(name, [b"appended"])
    return receipts


async def recreate(client, name, **options):
    await client.delete_queue(name, force=True)
    return await client.create_queue(name, partitions=1, **options)


@pytest.mark.parametrize("moves", [False, True])
def test_a_receipt_is_not_taken_for_a_message_of_a_later_queue(world, moves):
    name = f"again-{moves}"

    async def scenario(client):
        first = await client.create_queue(name, partitions=1)
        old = await send_in_every_way(client, name)
        assert {each.queue_id for each in old} == {first.id}
        await recreate(client, name)
        new = await send_in_every_way(client, name)
        assert [each.offset for each in new] == [each.offset for each in old]
        if moves:
            await client.cluster.move_partition(name, 0, 3 - new[0].group)
        old = pickle.loads(pickle.dumps(old))
        assert await client.cancel(name, old, ready=True) == 0
        assert await states(client, name, old + new) == ["unknown"] * 5 + ["delayed"] * 4 + ["ready"]
        assert await states(client, name, [(0, 0)], queue_id=first.id) == ["unknown"]
        assert await client.cancel(name, [old[0], new[1], (0, new[2].offset)]) == 2

    run(world, scenario)


def test_a_receipt_of_a_partition_that_the_later_queue_lacks_is_skipped(world):
    async def scenario(client):
        await client.create_queue("wide", partitions=4)
        old = await client.send_many("wide", [b"x"] * 20, keys=[b"%d" % n for n in range(20)])
        await recreate(client, "wide")
        assert await states(client, "wide", old) == ["unknown"] * 20
        assert await client.cancel("wide", old) == 0

    run(world, scenario)


def test_a_receipt_redrives_no_dead_letter_of_a_later_queue(world):
    async def scenario(client):
        await client.create_queue("dead", partitions=1)
        old = await client.send("dead", b"old")
        await recreate(client, "dead")
        new = await client.send("dead", b"new")
        [message] = await client.receive("dead", wait=30)
        await message.nack(reject=True)
        assert (await client.redrive("dead", offsets=[old])).count == 0
        assert (await client.redrive("dead", offsets=[new])).count == 1

    run(world, scenario)


def test_a_client_that_has_not_seen_the_deletion_cancels_nothing(world):
    name = "unseen"

    async def scenario(client):
        await client.create_queue(name, partitions=1)
        old = await client.send(name, b"old", delay=600)
        async with raftq.AsyncClient("n1:70", outside=world.client_environment) as other:
            await recreate(other, name)
            new = await other.send(name, b"new", delay=600)
        assert await client.cancel(name, old) == 0
        assert await client.cancel(name, new) == 1

    run(world, scenario)


def test_a_receipt_counts_in_a_restored_queue_but_not_in_another_cluster_s_namesake():
    repository = new_repository()

    async def send(client):
        await client.create_queue("q", partitions=1)
        return await send_in_every_way(client, "q")

    async def use(client):
        assert await states(client, "q", receipts) == ["delayed"] * 4 + ["ready"]
        assert await client.cancel("q", receipts) == 4

    async def restore_and_use(client):
        await client.delete_queue("q", force=True)
        await restore(client, repository, repository.manifest())
        assert (await client.get_queue("q")).id != receipts[0].queue_id
        await use(client)

    async def use_namesake(client):
        namesakes = await send(client)
        assert namesakes[0].queue_id == receipts[0].queue_id
        assert await states(client, "q", receipts) == ["unknown"] * 5
        assert await client.cancel("q", receipts) == 0

    with ServerCluster("n1") as world:
        receipts = run(world, send)
        back_up(world, repository)
        run(world, restore_and_use)
    in_new_cluster(repository, use)
    with ServerCluster("n1", seed=7) as world:
        run(world, use_namesake)


def test_a_client_that_has_not_seen_the_deletion_redrives_nothing(world):
    async def scenario(client):
        await client.create_queue("unseen", partitions=1)
        old = await client.send("unseen", b"old")
        async with raftq.AsyncClient("n1:70", outside=world.client_environment) as other:
            await recreate(other, "unseen")
            await other.send("unseen", b"new")
            [message] = await other.receive("unseen", wait=30)
            await message.nack(reject=True)
        assert (await client.redrive("unseen", offsets=[old])).count == 0

    run(world, scenario)


def test_a_receipt_counts_in_a_restored_queue_without_the_metadata_leader(monkeypatch):
    repository = new_repository()
    check = ops.check_request

    def check_without_leader(fields):
        if fields["do"] == "metadata" and fields.get("fresh"):
            raise NoQuorum("the metadata group has no leader")
        return check(fields)

    async def send(client):
        await client.create_queue("q", partitions=1, dedup_window=600)
        await client.send("q", b"original", delay=600, dedup_id="a")
        return await client.send("q", b"duplicate", delay=600, dedup_id="a")

    async def cancel(client):
        monkeypatch.setattr(ops, "check_request", check_without_leader)
        return await client.cancel("q", duplicate)

    with ServerCluster("n1") as world:
        duplicate = run(world, send)
        back_up(world, repository)
    assert in_new_cluster(repository, cancel) == 1


def test_a_redrive_by_an_old_receipt_needs_only_the_manage_permission():
    async def send(client):
        await client.create_queue("q", partitions=1)
        old = await client.send("q", b"old")
        await recreate(client, "q")
        return old

    with SecuredWorld("n1") as world:
        old = world.call(send)
        world.add_user("operator", manage="q")
        assert world.call(lambda client: client.redrive("q", offsets=[old]), "operator").count == 0


def test_a_receipt_counts_in_a_copy_that_is_truncated_inside_its_batch():
    repository = new_repository()

    async def send(client):
        await client.create_queue("q", partitions=1)
        receipts = await client.send_many("q", [b"done", b"later"], delay=[0, 86_400])
        await client.ack(await client.receive("q", wait=30))
        return receipts

    async def cancel_in_copy(client):
        await client.delete_queue("q", force=True)
        await restore(client, repository, repository.manifest())
        copy = await client.describe_queue("q")
        machine = world.group("n1", copy.partitions[0].group).machine
        # A truncation that passes the second message does this, but only in a much longer log.
        open_partition(machine, copy.id, 0).truncate_below(1)
        return await client.cancel("q", receipts[1])

    with ServerCluster("n1") as world:
        receipts = run(world, send)
        back_up(world, repository)
        assert run(world, cancel_in_copy) == 1


def test_the_comparison_gets_past_damage_on_the_leader():
    body = b"a body that rots"

    async def send(client):
        await client.create_queue("rots", partitions=1)
        old = await client.send("rots", b"old")
        await recreate(client, "rots")
        await client.send("rots", body)
        return old

    with ServerCluster(groups=1) as world:
        old = run(world, send)
        world.run(1)
        name = world.leader(1)
        disk, log = world.machines[name].disk, world.group(name, 1).log
        [path] = [each for each in disk.paths() if body in disk.contents(each)]
        disk.flip_bit(path, disk.contents(path).index(body))
        assert run(world, lambda client: states(client, "rots", old)) == ["unknown"]
        assert log.damage


def test_a_receipt_is_still_a_tuple_of_eight_fields(world):
    async def scenario(client):
        await client.create_queue("plain", partitions=1)
        return await client.send("plain", b"x")

    receipt = run(world, scenario)
    rebuilt = raftq.Receipt(**receipt._asdict())
    assert (len(receipt), type(receipt)) == (8, raftq.Receipt)
    assert (rebuilt, rebuilt.queue_id) == (receipt, None)
    assert tuple(get_type_hints(raftq.Receipt)) == receipt._fields
    assert repr(receipt).startswith("Receipt(partition=0, offset=0,")
