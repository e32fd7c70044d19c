"""Takes a running cluster's queues back to a backup, so that their partitions jump."""

import asyncio

import raftq
from raftq.copies.backup.create import create
from raftq.copies.backup.restore import restore
from support.backup_world import new_repository


def back_up(url):
    """Return a function that replaces the cluster's queues by those of the backup."""
    repository = new_repository()

    async def save():
        async with raftq.AsyncClient(url) as client:
            await create(client, repository)

    async def go_back():
        async with raftq.AsyncClient(url) as client:
            for name in sorted((queue.name for queue in repository.manifest().queues), reverse=True):
                await client.delete_queue(name, force=True)
            await restore(client, repository, repository.manifest())

    asyncio.run(save())
    return lambda: asyncio.run(go_back())
