"""After a restore, offsets and delivery numbers are above all that the lost time has used."""

import asyncio

import pytest
from support.backup_world import HOUR, back_up, drain, new_repository, run
from support.server_world import ServerCluster

from raftq.base.jumps import FIRST_FLOOR, floor_at
from raftq.base.limits import SECOND
from raftq.copies.backup import restore as restoring
from raftq.copies.backup import verify
from raftq.copies.backup.create import create
from raftq.copies.backup.repository import prune
from raftq.copies.backup.restore import restore
from raftq.errors import InvalidArgument, UnsupportedVersion

KINDS = {
    "plain": {},
    "priorities": {"ordering": "key", "priorities": 3},
    "fair": {"fair": True},
    "sqs": {"semantics": "sqs"},
    "log": {"retain": "log", "index_keys": True},
}


@pytest.fixture
def node():
    with ServerCluster("n1", groups=2) as world:
        yield world


def new_cluster(*names, seconds_later=HOUR, **config):
    world = ServerCluster(*names, seed=5, groups=2, start=False, **config)
    for machine in world.machines.values():
        machine.clock.jump_wall(seconds_later * SECOND)
    world.start()
    return world


async def saved(client, repository, **options):
    await client.create_queue("q", **options)
    await client.send_many("q", [b"a", b"b"], keys=[b"a", b"b"])
    return await create(client, repository)


async def use(client, name):
    """Returns a new message's offset, and the lowest and the highest delivery number of the waiting ones."""
    receipt = await client.send(name, b"new", key=b"new")
    numbers = []
    while messages := await client.receive(name, max_messages=10, wait=0.3):
        numbers += [each.receipt.delivery for each in messages]
        await client.ack(messages)
    return receipt.offset, min(numbers), max(numbers)


@pytest.mark.parametrize("kind", KINDS)
def test_each_restore_of_one_backup_goes_on_above_the_last(node, kind):
    async def scenario(client):
        repository = new_repository()
        manifest = await saved(client, repository, **KINDS[kind])
        last_offset, _, last_delivery = await use(client, "q")
        for _ in range(2):
            await client.delete_queue("q", force=True)
            result = await restore(client, repository, manifest)
            assert (result.positions_warning, result.versions_void) == (None, False)
            offset, first_delivery, delivery = await use(client, "q")
            assert offset > max(last_offset, FIRST_FLOOR)
            assert first_delivery > last_delivery
            last_offset, last_delivery = offset, delivery

    run(node, scenario)


def test_a_whole_restore_raises_the_floor_of_later_queues_and_replicas_agree(node):
    repository = new_repository()

    async def scenario(client):
        await restore(client, repository, repository.manifest())
        await client.create_queue("created-in-the-lost-time")
        # Its partitions begin at the floor, and still count as unused.
        await restore(client, repository, repository.manifest(), names={"q": "copy"})
        assert await drain(client, "copy") == [b"a", b"b"]
        return (await client.send("created-in-the-lost-time", b"m")).offset

    run(node, lambda client: saved(client, repository))
    with new_cluster() as world:
        assert run(world, scenario) > FIRST_FLOOR
        world.kill("n2")
        world.start("n2")
        world.until(lambda: world.digests_agree(1) and world.digests_agree(2))


def test_the_restore_of_one_queue_raises_only_the_floor_of_its_later_partitions(node):
    async def scenario(client):
        repository = new_repository()
        manifest = await saved(client, repository, partitions=1)
        await restore(client, repository, manifest, names={"q": "copy"})
        await client.update_queue("copy", partitions=2)
        await client.create_queue("other", partitions=1)
        return [[each.next_offset for each in (await client.describe_queue(q)).partitions] for q in ("copy", "other")]

    grown, other = run(node, scenario)
    assert (len(grown), other) == (2, [0])
    assert min(grown) > FIRST_FLOOR


def test_a_resumed_restore_jumps_to_the_floor_of_its_end(node, monkeypatch):
    async def interrupted(*_):
        raise InterruptedError

    async def scenario(client):
        repository = new_repository()
        manifest = await saved(client, repository)
        with monkeypatch.context() as patch:
            patch.setattr(restoring._RestoreRun, "_switch", interrupted)
            with pytest.raises(InterruptedError):
                await restore(client, repository, manifest, names={"q": "copy"})
        await asyncio.sleep(10)
        floor = floor_at(node.machines["n1"].clock.wall())
        await restore(client, repository, manifest, names={"q": "copy"})
        assert (await client.send("copy", b"new")).offset >= floor

    run(node, scenario)


@pytest.mark.parametrize("kind", KINDS)
def test_a_queue_with_jumps_is_backed_up_verified_pruned_and_restored(node, kind):
    repository = new_repository()

    async def go_on(client):
        await restore(client, repository, await saved(client, repository, **KINDS[kind]), names={"q": "r"})
        pieces = []
        for body in b"c", b"d":
            await client.send("r", body, key=body)
            [queue] = [each for each in (await create(client, repository)).queues if each.name == "r"]
            pieces.append({each.digest for partition in queue.partitions for each in partition.pieces})
        assert pieces[0] < pieces[1]  # The second backup is incremental.
        assert prune(repository, 1, client._outside).kept == repository.backups()[-1:]

    async def restore_again(client):
        await restore(client, repository, repository.manifest(), names={"r": "s"})
        await client.send("s", b"e", key=b"e")
        return sorted(await drain(client, "s"))

    run(node, go_on)
    verify.verify(repository, repository.manifest())
    assert run(node, restore_again) == [b"a", b"b", b"c", b"d", b"e"]


def test_level_9_reuses_offsets_with_a_warning_and_refuses_a_queue_with_jumps(node):
    repository = new_repository()

    async def fill(client):
        await restore(client, repository, await saved(client, repository, partitions=1), names={"q": "jumped"})

    async def scenario(client):
        with pytest.raises(UnsupportedVersion, match="offsets of jumped have jumped"):
            await restore(client, repository, repository.manifest())
        assert await client.list_queues() == []
        result = await restore(client, repository, repository.manifest(), names={"q": "q"})
        assert "reuse the offsets" in result.positions_warning
        return (await client.send("q", b"new")).offset

    run(node, fill)
    back_up(node, repository)
    with new_cluster("n1", max_feature_level=9) as world:
        assert run(world, scenario) == 2


def test_a_clock_that_is_decades_ahead_is_refused(node):
    repository = new_repository()
    run(node, lambda client: saved(client, repository))
    with new_cluster("n1", seconds_later=60 * 365 * 24 * HOUR) as world, pytest.raises(InvalidArgument, match="2079"):
        run(world, lambda client: restore(client, repository, repository.manifest()))
