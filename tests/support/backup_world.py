"""Backups in the simulated cluster, kept in memory."""

from raftq.copies.backup.create import create
from raftq.copies.backup.repository import BackupRepository
from raftq.copies.backup.restore import restore
from raftq.sim.backups.copy_sites import MemoryStore
from support.server_world import ServerCluster

HOUR = 3_600


def new_repository():
    return BackupRepository(MemoryStore())


def run(world, work):
    """The result of `work(client)`."""
    results = []

    async def scenario(client):
        results.append(await work(client))

    world.carry_out(scenario)
    assert world.failures == []
    return results[0]


def back_up(world, repository, **options):
    return run(world, lambda client: create(client, repository, **options))


def in_new_cluster(repository, work, **options):
    """The result of `work(client)` in a cluster of one node, into which the newest backup is restored."""

    async def restored(client):
        await restore(client, repository, repository.manifest(), **options)
        return await work(client)

    with ServerCluster("n1", seed=9) as world:
        return run(world, restored)


async def drain(client, name):
    """The bodies of the queue's ready messages, which are acknowledged."""
    bodies = []
    while messages := await client.receive(name, max_messages=1_000, wait=0.3):
        bodies += [each.body for each in messages]
        await client.ack(messages)
    return bodies
