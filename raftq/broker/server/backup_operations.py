"""The server side of `raftq backup`. The command drives a backup, and nodes store only a backup lease for it.

The backup lease keeps partition moves and other backups from starting meanwhile. From the metadata, a backup reads
the users and the catalog in pages. The catalog is a JSON document of all queues' definitions. Each group's leader
serves that group's part of a consistent cut of all partitions.

A node also reports its uptime, for copies that have no mark in the cluster's history. Only
`last_release.PROVES_BY_UPTIME` needs that.

docs/decisions/0020-online-backup.md has the design.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from hashlib import sha256
from typing import Any, Final

import msgspec
from msgspec import Struct
from msgspec.structs import asdict

from raftq.base import batch, last_release, levels
from raftq.base.ids import GroupId, Micros, PartitionNumber, QueueId
from raftq.base.jumps import floor_at
from raftq.base.limits import KIB, LOWEST_LIVE_LEVEL, SECOND
from raftq.base.reserved_names import RESTORE_LABEL
from raftq.base.security import scram
from raftq.base.security.account_rows import AccessKeyRow, Account, QuotaRow, TokenRow
from raftq.base.wire import operations as ops
from raftq.broker.metadata import MetadataMachine, Queue, commands
from raftq.broker.metadata.table_rows import OUTSIDE, Epoch, QueueHistory, Settings, TransactionUse
from raftq.broker.queue.commands import layout
from raftq.broker.queue.moving import pieces, state_stream
from raftq.broker.queue.moving.backups import BackupCaptures
from raftq.broker.queue.replies import no_partition
from raftq.broker.queue.state.activity import PartitionRevisions
from raftq.broker.queue.state.partition import Partition
from raftq.broker.server.access.master_keys import MasterKeys
from raftq.broker.server.admin.partition_export import (
    DamageCheck,
    StateReader,
    excusing_gaps,
    find_partition,
    read_piece,
)
from raftq.broker.server.admin.reply_pages import SLICE_QUEUES
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.dead_letter_forwarder import producer_of
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.node_calls import NodeCalls
from raftq.broker.server.routing.server_call import ReadBudget, ServerCall
from raftq.errors import InvalidArgument, SessionExpired, StorageFull
from raftq.log.host import Group

_PAGE_BYTES: Final = 512 * KIB
_VERSIONS_MAX: Final = 8
_RESTORING: Final = f"label:{RESTORE_LABEL}"

_BUDGET_DIVISOR: Final = 4
"""A backup only reads, so it may use four times the rate of a replica that catches up: at least 128 MiB/s."""

_LOST_RANGES_MAX: Final = 100

_PASSING: Final = frozenset(
    {
        batch.PUBLISH,
        layout.TICK,
        layout.DELIVER,
        layout.LEASE,
        layout.OPEN_SESSION,
        layout.OPEN_PRODUCER,
        layout.OPEN_PRODUCER_AT,
        layout.OPEN_AS,
    }
)
"""The commands that a freeze does not defer. None of them records that a client has finished with a message."""
_PASSING_WITHOUT_SENDS: Final = _PASSING - {batch.PUBLISH}


class UptimeReports:
    """Notes when this node has joined its cluster's work, or last learned of a recovery.

    A cluster goes back in two ways. The metadata records a group's recovery or abandonment. A restore of all data
    directories leaves no record, but it stops every node. So nothing has gone back while a node has run and seen no
    recovery.
    """

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._unbroken_since: int | None = None
        self._recovery = 0
        """The replica that the latest recovery or abandonment began with. Replica ids only rise."""
        self._metadata_version = -1
        context.events.tick.listen(self._observe)

    def _observe(self, now: Micros) -> int:
        """Return the time since which this node has run and seen no recovery."""
        recovery = self._recovery
        metadata = self._context.metadata.machine
        if metadata is not None and metadata.version != self._metadata_version:
            self._metadata_version = metadata.version
            recovery = max((group.since for group in metadata.groups()), default=0)
        if self._unbroken_since is None or recovery != self._recovery:
            self._unbroken_since = now
            self._recovery = recovery
        return self._unbroken_since

    def report(self) -> ops.NodeHistory:
        now = self._context.now()
        since = self._observe(now)
        guard = self._context.host.guard
        return {
            "unbroken_us": now - since,
            "recovery": self._recovery,
            "runs": [(each.run, each.number) for each in guard.own_history],
            "members": [(each.run, each.number) for each in guard.running_generations()],
        }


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


class _CapturedPartition:
    """One partition at the cut."""

    def __init__(self, group: Group, captures: BackupCaptures, partition: Partition, now: int) -> None:
        captures.add(partition, now)
        self.partition = partition
        # The messages below `released` are truncated.
        self.released, self.end = partition.bounds.released, partition.next_offset
        self._reader = StateReader(excusing_gaps(group, partition, captures.stream(partition)))
        self._last: tuple[bytes, bool] = (b"", False)

    def read(self, position: int) -> tuple[bytes, bool]:
        """Return the state's next chunk, or the last one again for a retry. Raises: SessionExpired."""
        if position == self._reader.position:
            self._last = self._reader.read()
        elif position != self._reader.position - len(self._last[0]):
            raise SessionExpired("that part of the captured state has been read")
        return self._last


class _GroupCut:
    """One group's part in a cut, from the freeze until the captured state has been read.

    It ends by itself when the freeze times out or, once the group has resumed, when it is no longer renewed.
    """

    def __init__(self, group: Group, number: int, hold: ops.HoldGroup, cuts: "dict[int, _GroupCut]") -> None:
        self._cuts, cuts[number] = cuts, self
        self.group, self.number, self._term = group, number, group.raft.term
        self.captured: dict[tuple[int, int], _CapturedPartition] = {}
        self.states = machine_of(group).captures()
        self._is_resumed = False
        group.proposals.deferred.begin(self, _PASSING_WITHOUT_SENDS if hold.get("defers_sends") else _PASSING)
        group.maintenance.retention.paused_by[self] = None
        self._timer = asyncio.get_running_loop().call_later(hold["hold_us"] / SECOND, self.end)

    def check(self) -> None:
        """Refuse with SessionExpired if the cut is no longer valid: the leader has changed, or it timed out."""
        group = self.group
        if not group.leading or group.raft.term != self._term:
            raise SessionExpired(f"group {group.group} has changed its leader")
        is_frozen = self._is_resumed or self in group.proposals.deferred.owners
        if not is_frozen or self not in group.maintenance.retention.paused_by:
            raise SessionExpired(f"group {group.group} has ended its hold, which took too long")

    def resume(self) -> None:
        self._is_resumed = True
        self._timer.cancel()
        seconds = ops.BACKUP_LEASE_US / SECOND
        self._timer = asyncio.get_running_loop().call_later(seconds, self.end)
        self.group.proposals.deferred.end(self)

    def end(self) -> None:
        self._timer.cancel()
        self.captured.clear()
        self._cuts.pop(self.number, None)
        self.group.maintenance.retention.resume(self)
        self.group.wake_for_maintenance()
        self.group.proposals.deferred.end(self)


class BackupCuts:
    """Handles the backup operations that run on a group's leader. Its cuts are independent.

    A backup, or the mirror process that feeds a standby cluster, must not capture an ack in one group without the
    send that preceded it in another. So it first freezes every group (`backup_hold`): the leader defers all commands
    that finish messages, and for a backup the sends too, and pauses retention. Once all are frozen, it captures the
    partitions' states and resumes the groups. It then reads the captured states and their batches, and ends the cut,
    which lets retention go on.
    """

    def __init__(self, context: NodeContext, calls: NodeCalls) -> None:
        self._context = context
        self._budget = ReadBudget(context)
        self._cuts: dict[int, _GroupCut] = {}
        self._revisions: dict[GroupId, PartitionRevisions] = {}
        self._damage = DamageCheck(context, calls)
        context.events.deposed.listen(self._deposed)
        context.events.closed.listen(self._end_all)

    def _end_all(self) -> None:
        while self._cuts:
            self._cuts.popitem()[1].end()

    def _deposed(self, group: Group) -> None:
        self._revisions.pop(group.group, None)
        for cut in [each for each in self._cuts.values() if each.group is group]:
            cut.end()

    def _revision(self, group: Group, partition: Partition) -> int:
        """Return a number for the partition's present state, by which a mirror skips unchanged partitions."""
        if group.group not in self._revisions:
            first = self._context.environment.entropy.bits(62)
            self._revisions[group.group] = machine_of(group).revisions(first)
        return self._revisions[group.group].of(partition)

    @serves(ops.PARTITION_REVISIONS)
    async def _read_revisions(self, call: ServerCall, fields: ops.GetRevisions) -> ops.Revisions:
        group = call.group
        found = [find_partition(group, *key) for key in fields["partitions"]]
        rows = [(self._revision(group, each), each.next_offset) if each else (0, 0) for each in found]
        return {"partitions": rows, "log_time": group.raft.log_time()}

    def _find(self, group: Group, fields: ops.InCut) -> _GroupCut:
        """Return the valid cut that a request names. Raises: SessionExpired."""
        cut = self._cuts.get(fields["cut"])
        if cut is None or cut.group is not group:
            raise SessionExpired(f"group {group.group} has changed its leader, or ended the cut")
        cut.check()
        return cut

    @serves(ops.BACKUP_HOLD)
    async def _hold(self, call: ServerCall, fields: ops.HoldGroup) -> ops.HeldGroup:
        group, machine = call.group, call.machine
        if group.log.is_full:
            raise StorageFull(f"the disk of group {group.group}'s leader is full; free some space")
        # The leader chooses the number, so that a late duplicate cannot revive an interrupted freeze.
        number = self._context.environment.entropy.bits(62)
        cut = _GroupCut(group, number, fields, self._cuts)
        await call.propose(machine.tick_command())
        cut.check()
        shipments: list[ops.ShipmentRow] = []  # Batches of dead letters that are being forwarded.
        for source in machine.with_outgoing():
            found = machine.outgoing(*source, limit=1)
            if found is not None and (sent := found.shipment) is not None:
                to = (sent.queue, sent.partition, producer_of(source), sent.sequence)
                shipments.append((*source, *to))
        return {"cut": number, "shipments": shipments}

    @serves(ops.BACKUP_CAPTURE)
    async def _capture(self, call: ServerCall, fields: ops.CapturePartitions) -> ops.CapturedPartitions:
        group, cut = call.group, self._find(call.group, fields)
        if any(position >= len(fields["partitions"]) for position, _ in fields["producers"]):
            raise InvalidArgument("a producer must refer to one of the partitions")
        # Unlike a read, an entry also waits for publishes that were acknowledged before their commit.
        # The rest sees the state exactly at that entry, so it must not await.
        await call.propose(call.machine.tick_command())
        cut.check()
        keys = [(queue, number) for queue, number in fields["partitions"]]
        if any(key in cut.captured for key in keys):
            raise SessionExpired("a partition is captured once in a cut")
        found, now = [_live(call, *key) for key in keys], group.raft.log_time()
        known = {each[0]: each[1] for each in fields.get("known") or ()}
        # Only a mirror sends `known`, the revisions that it has copied.
        is_followed = fields.get("known") is not None
        revisions = [self._revision(group, each) if is_followed else 0 for each in found]
        for at, (key, partition) in enumerate(zip(keys, found, strict=True)):
            if revisions[at] != known.get(at):
                cut.captured[key] = _CapturedPartition(group, cut.states, partition, now)
        producers = [found[at].producers.get(number) for at, number in fields["producers"]]
        return {
            "bounds": [(each.bounds.released, each.next_offset) for each in found],
            "sequences": [each.next_sequence if each else 0 for each in producers],
            "revisions": revisions,
            "log_time": now,
            "term": group.raft.term,
            "run": self._context.host.guard.run,
        }

    @serves(ops.BACKUP_RELEASE)
    async def _resume(self, call: ServerCall, fields: ops.InCut) -> ops.Empty:
        self._find(call.group, fields).resume()
        return {}

    @serves(ops.BACKUP_END)
    async def _end(self, call: ServerCall, fields: ops.InCut) -> ops.Empty:
        if (cut := self._cuts.get(fields["cut"])) and cut.group is call.group:
            cut.end()
        return {}

    @serves(ops.BACKUP_BATCHES)
    async def _batches(self, call: ServerCall, fields: ops.BackupBatches) -> ops.BackedUpBatches:
        await self._budget.admit(call)
        group, partition = call.group, _live(call, fields["queue"], fields["partition"])
        truncated_to, end = partition.bounds.released, partition.next_offset
        if fields["cut"]:
            captured = _captured(self._find(group, fields), fields)
            if captured.partition is not partition:
                raise SessionExpired(f"queue {partition.queue} was moved after the cut")
            truncated_to, end = captured.released, captured.end
        offsets = range(max(fields["start"], truncated_to), min(fields["stop"], end))
        found: list[pieces.BatchFields] = []  # A piece is the run of batches in one response.
        stop = offsets.stop
        if offsets.start < stop:
            found, stop = read_piece(group, partition, offsets, copied=fields["start"], check=self._damage)
        data = pieces.encode(found) if found else b""
        self._budget.spent(len(data) // _BUDGET_DIVISOR)
        reply: ops.BackedUpBatches = {
            "data": data,
            "stop": stop,
            "released": truncated_to,
            "end": end,
            "term": group.raft.term,
            "run": self._context.host.guard.run,
            "audit_from": partition.bounds.audit_from,
            "level": max(state_stream.level_for(partition), LOWEST_LIVE_LEVEL),
        }
        if partition.bounds.lost:
            reply["lost"] = list(partition.bounds.lost)[-_LOST_RANGES_MAX:]
        if partition.jumps:
            reply["jumps"] = [(start, stop) for start, stop in partition.jumps]
        return reply

    @serves(ops.BACKUP_STATE)
    async def _state(self, call: ServerCall, fields: ops.BackupState) -> ops.BackedUpState:
        data, done = _captured(self._find(call.group, fields), fields).read(fields["position"])
        return {"data": data, "done": done}


def _captured(cut: _GroupCut, fields: ops.OfCutPartition) -> _CapturedPartition:
    if (found := cut.captured.get((fields["queue"], fields["partition"]))) is None:
        raise InvalidArgument("the cut has not captured this partition")
    return found


def _live(call: ServerCall, queue: int, number: int) -> Partition:
    """Return the partition, or fail the request with QueueNotFound, also if the partition is moving."""
    if (partition := find_partition(call.group, queue, number)) is None:
        # If it were raised, the router would ask the metadata leader and respond with Busy.
        call.fail(no_partition(QueueId(queue), PartitionNumber(number)))
    return partition
