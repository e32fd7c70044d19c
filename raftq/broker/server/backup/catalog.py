"""Serves the operations of `raftq backup` that read or change the metadata.

The catalog is a JSON document of all queues' definitions, which a backup reads in pages, as it does the
users. The backup lease keeps partition moves and other backups from starting meanwhile.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from hashlib import sha256
from typing import Any, Final

import msgspec
from msgspec import Struct
from msgspec.structs import asdict

from raftq.base import last_release, levels
from raftq.base.jumps import floor_at
from raftq.base.limits import KIB
from raftq.base.reserved_names import RESTORE_LABEL
from raftq.base.security import scram
from raftq.base.security.records import AccessKeyRow, Account, QuotaRow, TokenRow
from raftq.base.wire import operations as ops
from raftq.broker.metadata import MetadataMachine, Queue, commands
from raftq.broker.metadata.records import OUTSIDE, Epoch, QueueHistory, Settings, TransactionUse
from raftq.broker.server.access.master_keys import MasterKeys
from raftq.broker.server.admin.paging import SLICE_QUEUES
from raftq.broker.server.backup.uptime import UptimeReports
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import InvalidArgument

_PAGE_BYTES: Final = 512 * KIB
_VERSIONS_MAX: Final = 8
_RESTORING: Final = f"label:{RESTORE_LABEL}"


class _BackedUpUser(Struct):
    """A user as a backup stores it."""

    account: Account
    tokens: list[TokenRow]
    access_keys: list[AccessKeyRow]
    quota: QuotaRow | None
    master_keys: dict[str, bytes]


class BackupCatalog:
    """Handles those operations on the metadata leader."""

    def __init__(self, context: NodeContext, master_keys: MasterKeys) -> None:
        self._context = context
        self._master_keys = master_keys
        self._uptime = UptimeReports(context)
        self._epoch_id: int | None = None
        """The random id under which this process marks the cluster's history."""
        self._reported_run = 0
        """The last backup that has reported damage. Its request may be repeated."""
        self._versions: dict[bytes, bytearray] = {}
        """By digest, what is being read in pages. A large catalog may change faster than it is read."""

    @serves(ops.BACKUP_LEASE)
    async def _set_backup_lease(self, call: ServerCall, fields: ops.LeaseBackup) -> ops.Empty:
        now = max(self._context.environment.clock.wall(), 1)
        until = now + ops.BACKUP_LEASE_US if fields["is_running"] else 0
        await call.change(commands.LeaseBackup(fields["run"], now, until, fields["cut_at"]))
        if (damaged_files := fields.get("damaged_files")) and fields["run"] != self._reported_run:
            self._reported_run = fields["run"]
            self._context.damaged_backup_files += damaged_files
        return {}

    async def _page(self, current: Callable[[], Iterable[bytes]], fields: ops.GetCatalog) -> ops.CatalogPage:
        """Return one page of a document, which `current` builds in chunks unless its version is cached.

        Other work runs between the chunks.
        """
        # The document must have all changes before this time, so it is read before other work can run.
        now = self._context.environment.clock.wall()
        digest, stop = fields.get("digest") or b"", fields["position"] + _PAGE_BYTES
        if (data := self._versions.pop(digest, None)) is None:
            data, hasher = bytearray(), sha256()
            for number, piece in enumerate(current()):
                data += piece
                hasher.update(piece)
                if number:
                    await asyncio.sleep(0)
            digest = hasher.digest()
        if stop < len(data):
            self._versions[digest] = data
            if len(self._versions) > _VERSIONS_MAX:
                del self._versions[next(iter(self._versions))]
        return {"data": bytes(data[fields["position"] : stop]), "size": len(data), "digest": digest, "now": now}

    @serves(ops.BACKUP_CATALOG)
    async def _catalog(self, call: ServerCall, fields: ops.GetCatalog) -> ops.CatalogPage:
        metadata, cluster = call.metadata, self._context.host.identity.cluster
        page = await self._page(lambda: _catalog_of(metadata, cluster), fields)
        if levels.HISTORY_MARKS.at(metadata.level):
            page["epochs"] = [(each.id, each.first, each.last) for each in metadata.epochs()]
        if last_release.PROVES_BY_UPTIME:
            page["history"] = self._uptime.report()
        return page

    @serves(ops.MARK_HISTORY)
    async def _mark_history(self, call: ServerCall, _fields: ops.Empty) -> ops.Marked:
        if self._epoch_id is None:
            self._epoch_id = self._context.environment.entropy.bits(62)
        epoch = await call.change(commands.MarkHistory(self._epoch_id), Epoch)
        return {"mark": (epoch.id, epoch.last)}

    @serves(ops.BACKUP_USERS)
    async def _users(self, call: ServerCall, fields: ops.GetCatalog) -> ops.CatalogPage:
        directory, keys = call.metadata.directory, self._master_keys
        # The access keys' secrets derive from master keys. This node fetches those that it lacks from its peers.
        if any(row.master not in keys for row in directory.access_keys.values()):
            await keys.exchange()
        users = {
            name: _BackedUpUser(account, [], [], directory.quotas.get(f"user:{name}"), {})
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
        document: dict[str, object] = {"users": users, "queue_quotas": quotas}
        if directory.policies:
            document["policies"] = {name: row.grants for name, row in sorted(directory.policies.items())}
        return await self._page(lambda: [msgspec.json.encode(document)], fields)

    @serves(ops.RAISE_FLOOR)
    async def _raise_floor(self, call: ServerCall, _: ops.Empty) -> ops.Empty:
        await call.change(commands.RaiseFloor(floor_at(self._context.environment.clock.wall())))
        return {}

    @serves(ops.RESTORE_USER)
    async def _restore_user(self, call: ServerCall, fields: ops.RestoreUser) -> ops.Empty:
        try:
            user = msgspec.json.decode(fields["data"], type=_BackedUpUser)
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


def _catalog_of(metadata: MetadataMachine, cluster: int) -> Iterator[bytes]:
    """Yield the JSON of an `ops.Catalog` in chunks. It describes the state at the first chunk.

    It leaves out the queues that are standbys, are being deleted or imported, or are in another cluster now.
    """
    catalog = _empty_catalog(metadata, cluster)
    # `move` is set once a standby (a copy of another cluster's queue) is promoted.
    importing = {row.queue for row in metadata.standbys.values() if not row.move}
    left_out = {row.queue for row in metadata.departures.values() if row.has_left and row.move}
    for row in metadata.partition_moves():
        # From another cluster or a backup.
        if row.phase == "copying" and row.parts[0].source == OUTSIDE:
            importing.add(row.parts[0].queue)
        elif not row.is_finished:
            catalog["obstacle"] = f"move {row.move} has not finished; see `raftq queue moves`"
    if metadata.schedules:
        catalog["schedules"] = msgspec.to_builtins([row for _, row in sorted(metadata.schedules.items())])
    uses, queues = dict(metadata.transaction_use), metadata.queues()
    histories = metadata.queue_history.copy()
    pending, separator = b'{"queues":[', b""
    for start in range(0, len(queues), SLICE_QUEUES):
        if start:
            yield pending
            pending = b""
        rows: list[ops.CatalogQueue] = []
        for each in queues[start : start + SLICE_QUEUES]:
            _note_state(catalog, each)
            if each.state == "deleting" or each.queue in left_out:
                continue
            if each.queue in importing or _RESTORING in each.config:
                catalog["incomplete"].append(each.name)
            if each.queue not in importing:
                rows.append(_row(each, uses.get(each.queue)))
                if _was_imported(histories.get(each.queue)):
                    catalog["imported"].append(each.name)
                if each.adding:
                    catalog["obstacle"] = f"queue {each.name!r} is growing"
        if rows:
            pending += separator + msgspec.json.encode(rows)[1:-1]
            separator = b","
    rest = {name: value for name, value in catalog.items() if name != "queues"}
    yield pending + b"]," + msgspec.json.encode(rest)[1:]


def _was_imported(history: QueueHistory | None) -> bool:
    """Whether the queue came from a backup or another cluster. `partition_moves` has only recent ones."""
    moves = history.moves if history else ()
    return any(move.is_switched and move.source == OUTSIDE for move in moves)


def _empty_catalog(metadata: MetadataMachine, cluster: int) -> ops.Catalog:
    defaults = asdict(Settings())
    return {
        "cluster": f"{cluster:032x}",
        "is_secured": metadata.is_secured,
        "obstacle": "",
        "queues": [],
        "incomplete": [],
        "imported": [],
        "deleting": [],
        "forwarding": [],
        "creating": [],
        "next_queue": metadata.next_queue,
        "settings": {k: v for k, v in asdict(metadata.settings).items() if v != defaults[k]},
    }


def _note_state(catalog: ops.Catalog, queue: Queue) -> None:
    if queue.state == "creating":
        catalog["creating"].append(queue.queue)
    elif queue.state == "deleting":
        catalog["deleting"].append(queue.queue)
        if queue.force and (target := queue.config.get("dead_letter_queue")):
            catalog["forwarding"].append((queue.queue, target))


def _row(queue: Queue, use: TransactionUse | None) -> ops.CatalogQueue:
    return {
        "id": queue.queue,
        "name": queue.name,
        "config": queue.config,
        "groups": list(queue.groups),
        # Queues that have shared a transaction have one `family`; `reach` says which partitions it spanned.
        "family": use.family if use else 0,
        "reach": use.reach if use else 0,
        "creator": queue.creator,
    }
