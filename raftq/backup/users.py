"""Restores the users, quotas and settings that a cluster does not have yet."""

from collections.abc import Mapping
from typing import Final

from raftq.backup.cluster import ClusterRequests
from raftq.backup.credentials import SavedUsers
from raftq.backup.manifest import Manifest
from raftq.wire import operations as ops

_SETTINGS: Final = ("down_timeout_us", "max_moves", "auto_rebalance")
"""The replication factor and the number of groups depend on a cluster's size."""


async def restore_users(cluster: ClusterRequests, saved: SavedUsers) -> list[str]:
    """Returns the names of those that were created."""
    present = {each.name for each in await cluster.client.list_users()}
    users = saved.users
    missing = [name for name in users if name not in present]
    for name in missing:
        await cluster.call(ops.RESTORE_USER(user=name, data=bytes(users[name])))
    return missing


async def restore_quotas(
    cluster: ClusterRequests, saved: SavedUsers, names: Mapping[str, str]
) -> None:
    """Those of the restored queues."""
    for name, limits in saved.queue_quotas.items():
        if name in names:
            await cluster.call(ops.SET_QUOTA(queue=names[name], **limits))


async def restore_settings(
    cluster: ClusterRequests, manifest: Manifest, catalog: ops.Catalog
) -> list[str]:
    """Change those that still have their default here, and return their names."""
    changes = {
        name: manifest.settings[name]
        for name in _SETTINGS
        if name in manifest.settings and name not in catalog["settings"]
    }
    if changes:
        await cluster.call(ops.CONFIGURE_CLUSTER(**changes))
    return list(changes)
