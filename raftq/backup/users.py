"""Restores the users, quotas and settings that a cluster does not have yet."""

from collections.abc import Mapping
from typing import Final

import msgspec

from raftq import levels
from raftq.backup.cluster import ClusterRequests
from raftq.backup.credentials import SavedUsers
from raftq.backup.manifest import Manifest
from raftq.errors import UnsupportedVersion
from raftq.security.permissions import names_subscription
from raftq.security.records import Account
from raftq.wire import operations as ops

_SETTINGS: Final = ("down_timeout_us", "max_moves", "auto_rebalance")
"""The replication factor and the number of groups depend on a cluster's size."""


class _SavedUser(msgspec.Struct):
    """The part of a saved user that a tool reads. The rest is for the nodes."""

    account: Account


async def check_grants(cluster: ClusterRequests, saved: SavedUsers) -> None:
    """Raises: UnsupportedVersion if the cluster is too old for the grants of a user whom it lacks."""
    rule = levels.SUBSCRIPTION_GRANTS
    names = {name for name, data in saved.users.items() if _has_subscription_grant(bytes(data))}
    if not names or rule.at((await cluster.client.status())["feature_level"] or 0):
        return
    missing = names - {each.name for each in await cluster.client.list_users()}
    if missing:
        raise UnsupportedVersion(
            f"user {min(missing)!r} cannot be restored here, because {rule.requirement}; "
            "upgrade the cluster, or restore with --no-users"
        )


def _has_subscription_grant(user: bytes) -> bool:
    account = msgspec.json.decode(user, type=_SavedUser).account
    return any(names_subscription(pattern) for _, pattern in account.grants)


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
