"""Restores the users, quotas and settings that a cluster does not have yet.

A user who exists is left alone. A credential may have been revoked since the backup, or the name may now be
someone else's.

A queue's creator must exist before the queue. But that user's programs could then create an empty queue in
place of one that is yet to be restored. So a creator is restored in two steps: first the credentials,
with a quota for just the saved queues; then the grants and the real quota, once all queues exist.
"""

from collections.abc import Iterator, Mapping
from typing import Any, Final

import msgspec
from msgspec.structs import asdict, replace

from raftq.base.security.account_rows import AccessKeyRow, Account, QuotaRow, TokenRow
from raftq.base.text.shell_commands import joined
from raftq.base.wire import operations as ops
from raftq.client.administration.user_admin import Quota
from raftq.client.internal.serving import change_policy
from raftq.copies.backup.cluster_requests import ClusterRequests
from raftq.copies.backup.credentials import SavedUsers
from raftq.copies.backup.next_steps import NO_USER, Credential
from raftq.copies.backup.repository import Manifest

_SETTINGS: Final = ("down_timeout_us", "max_moves", "auto_rebalance")
"""The replication factor and the number of groups depend on a cluster's size."""
_NO_LIMITS: Final[dict[str, Any]] = {name: None for name in QuotaRow.__struct_fields__ if name != "subject"}


class _SavedUser(msgspec.Struct):
    """The part of a saved user that a tool reads. The rest is for the nodes."""

    account: Account
    tokens: list[TokenRow]
    access_keys: list[AccessKeyRow]
    quota: QuotaRow | None


class UserRestore:
    """Creates the missing users, and finds what the others lack. Methods raise RaftqError.

    Args:
        cluster: The target.
        saved: The users of the backup.
        present: The names of the target's users. It grows as they are created.
        queue_counts: How many of the backup's queues each user has created.
        may_create: Whether this restore includes the users.
    """

    def __init__(
        self,
        cluster: ClusterRequests,
        saved: SavedUsers,
        present: set[str],
        queue_counts: Mapping[str, int],
        *,
        may_create: bool,
    ) -> None:
        self._cluster = cluster
        self._encoded = saved.users
        self._saved = {name: msgspec.json.decode(data, type=_SavedUser) for name, data in saved.users.items()}
        self._policies = saved.policies
        self._present = present
        self._queue_counts = queue_counts
        self._may_create = may_create
        self._incomplete: list[str] = []
        self.created: list[str] = []

    async def resume(self, now: int) -> None:
        """Find the creators that an interrupted restore has left after the first step.

        They are exactly as that step makes them, and either a restore is unfinished or they have no queue yet.
        Any other user's grants may have been revoked on purpose.
        """
        names = self._present & self._queue_counts.keys() & self._saved.keys()
        if not (self._may_create and names):
            return
        client = self._cluster.client
        quotas = await client.list_quotas()
        queues = await client.list_queues()
        if not any(each.state == "restoring" for each in queues):  # No restore is unfinished.
            names -= {each.creator for each in queues if each.state != "creating"}
        names -= {each.user for each in await self.left_out(now)}
        for user in await client.list_users():
            if user.name and user.name in names:
                has_first_quota = Quota(user.name, queues=self._queue_counts[user.name]) in quotas
                saved_grants = set(self._saved[user.name].account.user.grants)
                if has_first_quota and saved_grants.issuperset(user.grants):
                    self._incomplete.append(user.name)

    async def ensure_creator(self, name: str) -> bool:
        """Create the user without grants, if that is needed and possible. Returns whether the user exists."""
        if self._may_create and name in self._saved and name not in self._present:
            fields = msgspec.json.decode(self._encoded[name])
            fields["account"] = replace(self._saved[name].account, grants=())
            # The saved quota may have been lowered below what the user had created.
            fields["quota"] = QuotaRow(f"user:{name}", 0, 0, 0, queues=self._queue_counts[name])
            await self._create(name, msgspec.json.encode(fields))
            self._incomplete.append(name)
        return name in self._present

    async def complete(self) -> None:
        """Give the creators their grants and quotas, and create the other users.

        Call it before the last queue goes into service. After that, a repeated restore would take the cluster for
        one in use, and leave the users out.
        """
        client = self._cluster.client
        while self._incomplete:
            name = self._incomplete.pop()
            user = self._saved[name]
            for permission, queues in user.account.grants:
                await client.grant(name, [permission], queues)
            await client.set_quota(name, **_NO_LIMITS | (_limits(user.quota) if user.quota else {}))
            self.created.append(name)
        for name in self.missing() if self._may_create else ():
            await self._create(name, bytes(self._encoded[name]))
            self.created.append(name)

    async def restore_policies(self, names: Mapping[str, str]) -> list[str]:
        """Give the created users what the restored queues' policies grant, and return warnings about other users.

        `names` maps the queues' saved names to their new ones. A copy under another name is shared with nobody.
        """
        warnings = []
        for queue, grants in self._policies.items():
            if names.get(queue) != queue:
                continue
            for user, permission in grants:
                if user in self.created:
                    await change_policy(self._cluster.client, "add", queue=queue, user=user, permission=permission)
                else:
                    warnings.append(
                        f"the policy of {queue!r} does not grant {permission} to {user!r}, who was not restored; "
                        "set the policy again"
                    )
        return warnings

    def missing(self) -> list[str]:
        """The saved users that the cluster lacks."""
        return [name for name in self._saved if name not in self._present]

    async def quota_warnings(self) -> list[str]:
        """Return a warning for each user who existed already, and lacks the saved quota."""
        quotas = await self._cluster.client.list_quotas() if self._saved else []
        settled = {each.user for each in quotas} | set(self.created)
        return [
            _lacks_quota(name, user.quota) for name, user in self._saved.items() if user.quota and name not in settled
        ]

    async def _create(self, name: str, data: bytes) -> None:
        await self._cluster.call(ops.RESTORE_USER(user=name, data=data))
        self._present.add(name)

    async def left_out(self, now: int) -> list[Credential]:
        """The saved credentials that would still be valid at `now`, and that the cluster lacks."""
        client = self._cluster.client
        present = {(each.id, each.user) for each in await client.list_tokens()}
        present |= {(each.id, each.user) for each in await client.list_access_keys()}
        return [each for each in self._credentials(now) if (each.id, each.user) not in present]

    def _credentials(self, now: int) -> Iterator[Credential]:
        for name, user in self._saved.items():
            if name in self.created:
                reason = "its id is in use"
            elif name in self._present:
                reason = "that user already exists"
            else:
                reason = NO_USER
            for token in user.tokens:
                if not token.is_expired(now):
                    yield Credential("token", token.id, name, reason)
            for key in user.access_keys:
                yield Credential("access_key", key.id, name, reason)


def _limits(quota: QuotaRow) -> dict[str, Any]:
    return {name: limit for name, limit in asdict(quota).items() if limit and name != "subject"}


def _lacks_quota(user: str, quota: QuotaRow) -> str:
    command = ["raftq", "quota", "set", "--user", user]
    for name, limit in _limits(quota).items():
        command += [f"--{name.replace('_', '-')}", str(limit)]
    return f"the quota of user {user!r} was left out, because that user already exists; set it with `{joined(command)}`"


async def restore_quotas(cluster: ClusterRequests, saved: SavedUsers, names: Mapping[str, str]) -> None:
    """Set the saved quotas of the restored queues. `names` maps their saved names to their new ones."""
    for name, limits in saved.queue_quotas.items():
        if name in names:
            await cluster.call(ops.SET_QUOTA(queue=names[name], **limits))


async def restore_settings(cluster: ClusterRequests, manifest: Manifest, catalog: ops.Catalog) -> list[str]:
    """Restore the cluster settings that still have their default here, and return their names."""
    changes = {
        name: manifest.settings[name]
        for name in _SETTINGS
        if name in manifest.settings and name not in catalog["settings"]
    }
    if changes:
        await cluster.call(ops.CONFIGURE_CLUSTER(**changes))
    return list(changes)
