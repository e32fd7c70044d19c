"""Backups in the simulated cluster, kept in memory."""

from server_world import World

from raftq.backup.create import create
from raftq.backup.repository import Repository
from raftq.backup.restore import restore

HOUR = 3_600


class MemoryStore:
    is_private = True

    def __init__(self):
        self.files = {}

    def sizes(self, folder):
        return {name: len(self.files[f"{folder}/{name}"]) for name in self.names(folder)}

    def names(self, folder):
        prefix = f"{folder}/"
        return sorted(name.removeprefix(prefix) for name in self.files if name.startswith(prefix))

    def read(self, name):
        if name not in self.files:
            raise FileNotFoundError(name)
        return self.files[name]

    def write(self, name, data):
        self.files[name] = bytes(data)

    def delete(self, name):
        self.files.pop(name, None)

    def delete_all(self, names):
        for name in names:
            self.delete(name)


def new_repository():
    return Repository(MemoryStore())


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

    with World("n1", seed=9) as world:
        return run(world, restored)


async def drain(client, name):
    """The bodies of the queue's ready messages, which are acknowledged."""
    bodies = []
    while messages := await client.receive(name, max_messages=1_000, wait=0.3):
        bodies += [each.body for each in messages]
        await client.ack(messages)
    return bodies
