"""Finds the restores that a cluster has begun and not finished.

A repeated restore then continues from the same backup, and a new backup records which ones a prune must keep.
A queue that is being restored has a note, in a label or in its import, that names its backup.
"""

from collections.abc import Mapping
from functools import partial

from raftq.base.env.threads import offload
from raftq.base.reserved_names import RESTORE_LABEL
from raftq.base.wire import operations as ops
from raftq.client.client import AsyncClient
from raftq.copies.backup.cluster_requests import ClusterRequests
from raftq.copies.backup.repository import BackupRepository, Manifest


async def restore_notes(cluster: ClusterRequests, catalog: ops.Catalog) -> dict[str, str]:
    """The `restore_note` of each queue that was being restored at the time of the catalog."""
    incomplete = set(catalog["incomplete"])
    if not incomplete:
        return {}
    moves = (await cluster.call(ops.PARTITION_MOVES()))["moves"]
    # A name's latest import decides, also if it has ended since the catalog.
    notes = {
        move["parts"][0]["name"]: move["note"]
        for move in sorted(moves, key=lambda each: each["move"])
        if ops.restored_backup(move["note"])
    }
    for queue in catalog["queues"]:
        if label := dict(queue["config"]).get(f"label:{RESTORE_LABEL}"):
            notes[queue["name"]] = str(label)
    return {name: note for name, note in notes.items() if name in incomplete}


def backups_of(notes: Mapping[str, str]) -> list[str]:
    """The ids of the backups that the notes name, oldest first."""
    return sorted({name for note in notes.values() if (name := ops.restored_backup(note))})


async def interrupted_backup(
    client: AsyncClient, repository: BackupRepository, names: Mapping[str, str] | None
) -> Manifest | None:
    """The backup from which an unfinished restore of these queues began, if the store has it.

    `names` are as for `restore`. Raises: RaftqError, OSError.
    """
    cluster = ClusterRequests(client)
    notes = await restore_notes(cluster, (await cluster.catalog())[0])
    if names is not None:
        notes = {name: note for name, note in notes.items() if name in names.values()}
    for name in reversed(backups_of(notes)):
        if name in await offload(repository.backups):
            manifest = await offload(partial(repository.manifest, name, corrects=True))
            for saved in manifest.queues:
                target = saved.name if names is None else names.get(saved.name, "")
                if notes.get(target) == ops.restore_note(name, saved.id):
                    return manifest
    return None
