"""Due times and creators, with the backups, tools and nodes of release 0.7.0."""

import asyncio
from importlib import import_module

import pytest
from compat_load import PASSWORD, released_clusters
from compat_processes import load_client

from raftq import AsyncClient
from raftq.copies.backup.create import create
from raftq.copies.backup.repository import BackupRepository
from raftq.copies.backup.restore import restore
from raftq.copies.stores.directory_store import DirectoryStore

RELEASE = "35f4cdef"


@pytest.mark.cluster
def test_each_release_restores_the_backups_of_the_other(tree_of, tmp_path, monkeypatch):
    """The node is of 0.7.0."""
    old_client = load_client(tree_of(RELEASE), "restore_070", tmp_path, monkeypatch)
    store = DirectoryStore(tmp_path / "backups")
    ours = BackupRepository(store)
    theirs = import_module("restore_070.backup.repository").Repository(store)
    old_create = import_module("restore_070.backup.create").create
    old_restore = import_module("restore_070.backup.restore").restore
    login = {"user": "admin", "password": PASSWORD, "timeout": 60}

    async def scenario(url):
        async with AsyncClient(url, **login) as new, old_client(url, **login) as old:
            await new.create_user("shop", PASSWORD)
            await new.grant("shop", ["manage"], "*")
            async with AsyncClient(url, **login | {"user": "shop"}) as shop:
                await shop.create_queue("q")
            waiting = await new.message_status("q", await new.send("q", b"m", delay=3_600))
            older = await old_create(old, theirs)
            newer = await create(new, ours)
            for backup, creator in (older, "admin"), (newer, "shop"):
                await new.delete_queue("q", force=True)
                result = await restore(new, ours, ours.manifest(backup.name), keep_due_times=True)
                assert await new.message_status("q", [(0, 0)]) == waiting
                assert [each.creator for each in await new.list_queues() if each.name == "q"] == [creator]
                assert ("records no creators" in str(result.warnings)) == (backup is older)
            await old_restore(old, theirs, theirs.manifest(newer.name), names={"q": "copy"})
            assert (await new.describe_queue("copy")).delayed == 1

    with released_clusters(tree_of(RELEASE), tmp_path) as (_, secured):
        asyncio.run(scenario(secured.url))
