"""The backup operations that read or change the metadata."""

from collections.abc import Callable
from hashlib import sha256
from typing import Any, Final

import msgspec
from msgspec import Struct
from msgspec.structs import asdict

from raftq.errors import InvalidArgument
from raftq.limits import KIB
from raftq.metadata import MetadataMachine, commands
from raftq.metadata.records import OUTSIDE, Settings
from raftq.security import scram
from raftq.security.records import AccessKeyRow, Account, QuotaRow, TokenRow
from raftq.server.access.master_keys import MasterKeys
from raftq.server.context import NodeContext
from raftq.server.routing.dispatcher import serves
from raftq.server.routing.server_call import ServerCall
from raftq.wire import operations as ops

_PAGE_BYTES: Final = 512 * KIB
_VERSIONS_MAX: Final = 8


class _User(Struct):
    """A user as a backup stores it."""

    account: Account
    tokens: list[TokenRow]
    access_keys: list[AccessKeyRow]
    quota: QuotaRow | None
    master_keys: dict[str, bytes]


class BackupCatalog:
    """All operations run on the leader of group 0."""

    def __init__(self, context: NodeContext, master_keys: MasterKeys) -> None:
        self._context = context
        self._master_keys = master_keys
        self._versions: dict[bytes, bytes] = {}
        """By digest, what is being read in pages. A large catalog may change faster than it is read."""

    @serves(ops.BACKUP_LEASE)
    async def _lease(self, call: ServerCall, fields: ops.LeaseBackup) -> ops.Empty:
        now = max(self._context.environment.clock.wall(), 1)
        until = now + ops.BACKUP_LEASE_MICROS if fields["is_running"] else 0
        await call.change(commands.LeaseBackup(fields["run"], now, until, fields["cut_at"]))
        return {}

    def _page(self, current: Callable[[], object], fields: ops.GetCatalog) -> ops.CatalogPage:
        data = self._versions.pop(fields.get("digest") or b"", b"") or msgspec.json.encode(
            current()
        )
        digest, stop = sha256(data).digest(), fields["position"] + _PAGE_BYTES
        if stop < len(data):
            self._versions[digest] = data
            if len(self._versions) > _VERSIONS_MAX:
                del self._versions[next(iter(self._versions))]
        return {
            "data": data[fields["position"] : stop],
            "size": len(data),
            "digest": digest,
            "now": self._context.environment.clock.wall(),
        }

    @serves(ops.BACKUP_CATALOG)
    async def _catalog(self, call: ServerCall, fields: ops.GetCatalog) -> ops.CatalogPage:
        metadata, cluster = call.metadata, self._context.host.identity.cluster
        return self._page(lambda: _catalog_of(metadata, cluster), fields)

    @serves(ops.BACKUP_USERS)
    async def _users(self, call: ServerCall, fields: ops.GetCatalog) -> ops.CatalogPage:
        directory, keys = call.metadata.directory, self._master_keys
        if any(row.master not in keys for row in directory.access_keys.values()):
            await keys.exchange()
        users = {
            name: _User(account, [], [], directory.quotas.get(f"user:{name}"), {})
            for name, account in sorted(directory.accounts.items())
        }
        for _, token in sorted(directory.tokens.items()):
            users[token.user].tokens.append(token)
        for _, row in sorted(directory.access_keys.items()):
            users[row.user].access_keys.append(row)
            users[row.user].master_keys |= keys.select([row.master])
        quotas: dict[str, dict[str, Any]] = {
            subject.removeprefix("queue:"): {
                name: limit for name, limit in asdict(row).items() if limit and name != "subject"
            }
            for subject, row in sorted(directory.quotas.items())
            if subject.startswith("queue:")
        }
        return self._page(lambda: {"users": users, "queue_quotas": quotas}, fields)

    @serves(ops.RESTORE_USER)
    async def _restore_user(self, call: ServerCall, fields: ops.RestoreUser) -> ops.Empty:
        try:
            user = msgspec.json.decode(fields["data"], type=_User)
        except msgspec.DecodeError as error:
            raise InvalidArgument("the data is not a user from a backup") from error
        if user.account.name != fields["user"]:
            raise InvalidArgument(f"the data is not that of user {fields['user']!r}")
        for verifier in filter(None, (user.account.verifier, *(t.verifier for t in user.tokens))):
            scram.parse_verifier(verifier)
        if user.account.name not in call.metadata.directory.accounts:
            if user.master_keys:
                await self._master_keys.add(user.master_keys)
            credentials = tuple(user.tokens), tuple(user.access_keys)
            await call.cluster.propose(commands.RestoreUser(user.account, *credentials, user.quota))
        return {}


def _catalog_of(metadata: MetadataMachine, cluster: int) -> ops.Catalog:
    """Without the queues that are standbys, are being deleted or imported, or have left for another cluster."""
    obstacle, importing = "", {row.queue for row in metadata.standbys.values() if not row.move}
    left_out = {row.queue for row in metadata.departures.values() if row.has_left and row.move}
    for row in metadata.partition_moves():
        if row.phase == "copying" and row.parts[0].source == OUTSIDE:
            importing.add(row.parts[0].queue)
        elif not row.is_finished:
            obstacle = f"move {row.move} has not finished; see `raftq queue moves`"
    queues: list[ops.CatalogQueue] = []
    incomplete = []
    for each in metadata.queues():
        if each.state == "deleting" or each.queue in left_out:
            continue
        if each.queue in importing or f"label:{ops.RESTORE_LABEL}" in each.config:
            incomplete.append(each.name)
        if each.queue not in importing:
            use = metadata.transaction_use.get(each.queue)
            queues.append(
                {
                    "id": each.queue,
                    "name": each.name,
                    "config": each.config,
                    "groups": list(each.groups),
                    "family": use.family if use else 0,
                    "reach": use.reach if use else 0,
                }
            )
            if each.adding:
                obstacle = f"queue {each.name!r} is growing"
    imported = {
        row.parts[0].queue
        for row in metadata.partition_moves()
        if row.phase == "switched" and row.parts[0].source == OUTSIDE
    }
    deleting = [each for each in metadata.queues() if each.state == "deleting"]
    defaults = asdict(Settings())
    return {
        "cluster": f"{cluster:032x}",
        "is_secured": metadata.is_secured,
        "obstacle": obstacle,
        "queues": queues,
        "incomplete": incomplete,
        "imported": [each["name"] for each in queues if each["id"] in imported],
        "deleting": [each.queue for each in deleting],
        "forwarding": [
            (each.queue, target)
            for each in deleting
            if each.force and (target := each.config.get("dead_letter_queue"))
        ],
        "creating": [each.queue for each in metadata.queues() if each.state == "creating"],
        "next_queue": metadata.next_queue,
        "settings": {k: v for k, v in asdict(metadata.settings).items() if v != defaults[k]},
    }
