"""Serves the `log_*` operations, which export Raft logs and snapshots in chunks for replays and audits.

A group's leader serves committed entries. Any node serves its own entries and files, which a reader protects from
compaction with a log lease (`log_leases.py`). Requests are served in order, within the node's bandwidth
budget for replicas that catch up, so a long audit costs no more than a lagging replica.

An administrator can list and end the log leases of all nodes. They are not replicated, so the node that gets the
request queries every member. A member that fails is named in the reply, because it may have log leases that the reply
lacks, or that have not ended.
"""

import re
from collections.abc import Callable
from contextlib import closing
from typing import Final, NamedTuple

from raftq.base.ids import GroupId, Index, Micros, Offset, PartitionNumber, QueueId
from raftq.base.limits import REPAIR_RESPONSE_BYTES, SNAPSHOT_CHUNK_BYTES
from raftq.base.task_groups import together
from raftq.base.wire import operations as ops
from raftq.broker.metadata.accounts import no_such_user
from raftq.broker.metadata.commands import NoteArchive
from raftq.broker.server.context import NodeContext
from raftq.broker.server.controller.level_activation import applied_level
from raftq.broker.server.log_leases import LogLeaseKey
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ReadBudget, ServerCall
from raftq.errors import Corrupted, InvalidArgument, MomentOutOfRange, RaftqError, ReplicaDamaged, UnsupportedVersion
from raftq.log.host import Group
from raftq.log.host.audit_history import history_since, replay_starts
from raftq.log.host.identity import group_directory
from raftq.log.storage.kept.kept_format import as_entry
from raftq.log.storage.segment import segment_name

_NODE_FILES: Final = re.compile(r"node|replicas|group-[0-9]+")
_REPLICA_FILES: Final = re.compile(
    r"segment-[0-9]+\.(log|index)|patch-[0-9]+-[0-9]+\.log|snapshot-[0-9]+|horizon"
    r"|kept|[0-9]+\.kept"
)
"""No other file is listed or read: a data directory may also hold keys."""

_NAMES_MAX: Final = 10_000

_ID: Final = re.compile(r"(?P<user_id>[0-9]{1,10})-(?P<number>[0-9]{1,20})")


class LogExport:
    """Serves the `log_*` operations on one node."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._budget = ReadBudget(context)

    @serves(ops.LOG_LEASE)
    async def _set_log_lease(self, call: ServerCall, fields: ops.SetLease) -> ops.LeaseReply:
        if not fields["holder"].isprintable():
            raise InvalidArgument("holder of log_lease must be printable")
        key = LogLeaseKey(user_id=call.request.user_id, number=fields["lease"])
        metadata = self._context.metadata.machine
        revision = 0
        if metadata is not None:
            revision = metadata.directory.security.revision
            # A request may name thousands of groups that do not exist, which would only take memory.
            hosted = self._context.host.groups
            fields["after"] = [
                (group, index)
                for group, index in fields.get("after") or ()
                if group in hosted or metadata.group(group) is not None
            ]
        return self._context.log_leases.set(key, fields, call.request.principal, revision)

    def _log_lease(self, call: ServerCall, fields: ops.ListFiles | ops.ReadFile) -> LogLeaseKey | None:
        """Renew the log lease that a request names. None if it does not exist."""
        if (number := fields.get("lease")) is None:
            return None
        key = LogLeaseKey(user_id=call.request.user_id, number=number)
        return key if self._context.log_leases.use(key) else None

    def _replica(self, fields: ops.ListFiles | ops.ReadFile) -> Group | None:
        number = fields.get("group")
        return None if number is None else self._context.host.groups.get(number)

    @serves(ops.LOG_FILES)
    async def _list_files(self, call: ServerCall, fields: ops.ListFiles) -> ops.FileNames:
        await self._budget.admit(call)
        directory, allowed = _exported(fields.get("group"))
        host, after = self._context.host, fields.get("after") or ""
        group, log_lease = self._replica(fields), self._log_lease(call, fields)
        tail = None
        # A listing keeps the files that a lease has listed readable, even after compaction deletes them.
        if group and (listing := group.log.listings.get(log_lease)):
            names, tail = list(listing.names), listing.tail
        else:
            try:
                stored = self._context.environment.disk.names(directory)
                names = list(filter(allowed.fullmatch, stored))
                if group:
                    sequence, written = group.log.tail
                    tail = (segment_name(sequence), written)
                    if log_lease:
                        group.log.listings.add(log_lease, names, tail)
            except OSError as error:
                raise ReplicaDamaged(f"cannot list {directory!r}: {error.strerror}") from error
        names = [name for name in names if name > after]
        return {
            "node": host.identity.name,
            "incarnation": host.identity.incarnation,
            "names": names[:_NAMES_MAX],
            "more": len(names) > _NAMES_MAX,
            "tail": tail,
        }

    @serves(ops.LOG_READ)
    async def _read_file(self, call: ServerCall, fields: ops.ReadFile) -> ops.FileChunk:
        await self._budget.admit(call)
        directory, allowed = _exported(fields.get("group"))
        name = fields["file"]
        if not allowed.fullmatch(name) or name.startswith("group-"):
            raise InvalidArgument(f"{name!r} is not a log file")
        group, log_lease = self._replica(fields), self._log_lease(call, fields)
        incarnation = self._context.host.identity.incarnation
        if group and (listing := group.log.listings.get(log_lease)):
            if (copy := listing.copies.get(name)) is not None:
                part = copy[fields["position"] :][: fields["length"]]
                self._budget.spent(len(part))
                return {"incarnation": incarnation, "data": part, "size": len(copy)}
            name = listing.names.get(name, name)
        path = f"{directory}/{name}" if directory else name
        data, size = b"", None
        try:
            with closing(self._context.environment.disk.open(path)) as file:
                data, size = file.read(fields["position"], fields["length"]), file.size()
        except FileNotFoundError:
            pass
        except OSError as error:
            raise ReplicaDamaged(f"cannot read {path}: {error.strerror}") from error
        self._budget.spent(len(data))
        return {"incarnation": incarnation, "data": data, "size": size}

    @serves(ops.NOTE_ARCHIVE)
    async def _note_archive(self, call: ServerCall, fields: ops.ArchiveDestination) -> ops.Empty:
        await call.change(NoteArchive(fields["destination"]))
        return {}

    @serves(ops.FIND_ARCHIVE)
    async def _find_archive(self, call: ServerCall, fields: ops.ArchiveDestination) -> ops.FoundArchive:
        return {"is_known": call.metadata.has_archive(fields["destination"])}

    @serves(ops.LOG_EXTENT)
    async def _extent(self, call: ServerCall, fields: ops.GetExtent) -> ops.LogExtent:
        """Report the range of entries that can be replayed. It includes all that were acknowledged before."""
        await self._budget.admit(call)
        await call.read()
        group, log = call.group, call.group.log
        starts = replay_starts(log)  # The beginning of the log, and its snapshots.
        if not starts:
            raise ReplicaDamaged(f"no snapshot of group {group.group} can be read here")
        last = group.applied_index
        level = applied_level(group)
        # A tool that lacks a rule of the log would show, or archive, a state that never existed.
        if (fields.get("level") or 0) < level:
            raise UnsupportedVersion(
                f"the log of group {group.group} needs a tool for feature level {level}; "
                "upgrade raftq where this command runs"
            )
        return {
            "starts": starts,
            "since": history_since(log) or Micros(0),
            "last": last,
            "until": max(group.raft.log_time(), log.log_time(last) or Micros(0)),
            "level": level,
        }

    @serves(ops.LOG_ENTRIES)
    async def _entries(self, call: ServerCall, fields: ops.GetEntries) -> ops.Entries:
        await self._budget.admit(call)
        return self._applied_entries(call.group, Index(fields["first"]))

    @serves(ops.LOG_REPLICA_ENTRIES)
    async def _replica_entries(self, call: ServerCall, fields: ops.GetEntries) -> ops.Entries:
        await self._budget.admit(call)
        group = self._context.host.groups.get(fields["group"])
        if group is None or group.stopped:
            raise MomentOutOfRange(f"this node has no replica of group {fields['group']}")
        return self._applied_entries(group, Index(fields["first"]))

    def _applied_entries(self, group: Group, first: Index) -> ops.Entries:
        log = group.log
        gone = log.extent.gone_through
        if not gone < first <= group.applied_index:
            raise MomentOutOfRange(
                f"group {group.group} has the entries {gone + 1} to {group.applied_index}, "
                f"not {first}; if the log was truncated meanwhile, start again"
            )
        try:
            found = log.held(first, Index(group.applied_index + 1), REPAIR_RESPONSE_BYTES)
        except (Corrupted, OSError) as error:
            raise ReplicaDamaged(f"entry {first} cannot be read here: {error}") from error
        self._budget.spent(sum(entry.size for entry in found))
        return {"entries": b"".join(vector for entry in found for vector in entry.vectors)}

    @serves(ops.LOG_SNAPSHOT)
    async def _snapshot(self, call: ServerCall, fields: ops.GetSnapshot) -> ops.SnapshotChunk:
        await self._budget.admit(call)
        index, group = Index(fields["index"]), call.group
        try:
            data, done = group.log.snapshots.read_bytes(index, fields["position"], SNAPSHOT_CHUNK_BYTES)
        except LookupError as error:
            raise MomentOutOfRange(
                f"snapshot {index} of group {group.group} was replaced by a newer one; start again"
            ) from error
        except (Corrupted, OSError) as error:
            raise ReplicaDamaged(f"snapshot {index} cannot be read here: {error}") from error
        self._budget.spent(len(data))
        return {"data": data, "done": done}

    @serves(ops.LOG_FIND)
    async def _find_entry(self, call: ServerCall, fields: ops.FindEntry) -> ops.FoundEntry:
        await self._budget.admit(call)
        await call.read()
        queue, partition = fields["queue"], PartitionNumber(fields["partition"])
        offset, entry = Offset(fields["offset"]), b""
        if offset < (call.machine.next_offset(queue, partition) or 0):
            try:
                entry = _entry_of(call.group, queue, partition, offset)
            except (Corrupted, OSError) as error:
                raise ReplicaDamaged(f"offset {offset} cannot be read: {error}") from error
        self._budget.spent(len(entry))
        return {"entry": entry}


def _entry_of(group: Group, queue: QueueId, partition: PartitionNumber, offset: Offset) -> bytes:
    batches = group.log.batches(queue, partition, offset, Offset(offset + 1), 1)
    if not batches:
        return b""
    index = batches[0].index
    if index <= group.log.compaction.base.index:
        # The entry is truncated, so it is rebuilt from the batch in a kept file.
        return b"".join(as_entry(group.log.below.key(queue, partition), batches[0]).vectors)
    (entry,) = group.log.held(index, Index(index + 1), 1)
    return b"".join(entry.vectors)


def _exported(group: GroupId | None) -> tuple[str, re.Pattern[str]]:
    """The directory that a request names, and the names in it that may be read."""
    return ("", _NODE_FILES) if group is None else (group_directory(group), _REPLICA_FILES)


class _ClusterLeases(NamedTuple):
    leases: list[ops.LogLeaseInfo]
    problems: dict[str, str]
    """Why each of these members did not respond."""


def _key_of(lease_id: str) -> LogLeaseKey:
    """Parse the id of a log lease. Raises: InvalidArgument."""
    match = _ID.fullmatch(lease_id)
    if match is None:
        raise InvalidArgument(f"{lease_id!r} is not the id of a log lease; see `raftq cluster log-leases`")
    return LogLeaseKey(user_id=int(match["user_id"]), number=int(match["number"]))


@serves(ops.LIST_LOG_LEASES)
async def list_log_leases(call: ServerCall, _: ops.Empty) -> ops.LogLeaseList:
    found = await _ask_members(call, ops.NODE_LOG_LEASES())
    return {"leases": found.leases, "problems": found.problems}


@serves(ops.END_LOG_LEASES)
async def end_log_leases(call: ServerCall, fields: ops.EndLogLeases) -> ops.EndedLogLeases:
    is_selected = _selection(call, fields)
    # The ids are collected first, so that a node refuses even those that only the others hold now.
    before = await _ask_members(call, ops.NODE_LOG_LEASES())
    ids = [lease["id"] for lease in before.leases if is_selected(_key_of(lease["id"]))]
    if not ids:
        return {"ended": [], "problems": before.problems}
    name = call.request.principal.name
    reason = "an administrator ended it" if name is None else f"the administrator {name!r} ended it"
    ended = await _ask_members(call, ops.NODE_END_LOG_LEASES(ids=ids, reason=reason))
    # A member that missed only the first request may hold further log leases of the user.
    return {"ended": ended.leases, "problems": before.problems | ended.problems}


def _selection(call: ServerCall, fields: ops.EndLogLeases) -> Callable[[LogLeaseKey], bool]:
    """Return a predicate for the log leases that the request names. Raises: InvalidArgument."""
    lease_id = fields.get("id")
    owner = fields.get("owner")
    if lease_id is not None and owner is None:
        wanted = _key_of(lease_id)
        return lambda key: key == wanted
    if owner is not None and lease_id is None:
        account = call.metadata.directory.accounts.get(owner)
        if account is None:
            raise no_such_user(owner)
        return lambda key: key.user_id == account.id
    raise InvalidArgument("give either the id of a log lease or an owner, but not both")


@serves(ops.NODE_LOG_LEASES)
async def node_log_leases(call: ServerCall, _: ops.Empty) -> ops.NodeLogLeases:
    return {"leases": [_describe(call, key) for key in call.context.log_leases.leases]}


@serves(ops.NODE_END_LOG_LEASES)
async def node_end_log_leases(call: ServerCall, fields: ops.NodeEndLogLeases) -> ops.NodeLogLeases:
    log_leases = call.context.log_leases
    keys = [_key_of(lease_id) for lease_id in fields["ids"]]
    ended = [_describe(call, key) for key in keys if key in log_leases.leases]
    log_leases.revoke_and_refuse(keys, fields["reason"])
    return {"leases": ended}


def _describe(call: ServerCall, key: LogLeaseKey) -> ops.LogLeaseInfo:
    log_leases = call.context.log_leases
    lease = log_leases.leases[key]
    return {
        "id": str(key),
        "owner": lease.owner,
        "holder": lease.holder,
        "all_groups": lease.hold_others,
        "nodes": [log_leases.share(key)],
    }


async def _ask_members(call: ServerCall, request: ops.Call[ops.NodeLogLeases]) -> _ClusterLeases:
    """Send the request to every member, and join what they report of the same log lease."""
    names = sorted(member.name for member in call.context.host.identity.members)
    replies = await together(_ask_member(call, name, request) for name in names)
    leases: dict[str, ops.LogLeaseInfo] = {}
    problems: dict[str, str] = {}
    for name, reply in zip(names, replies, strict=True):
        if isinstance(reply, str):
            problems[name] = reply
            continue
        for lease in reply["leases"]:
            joined = leases.setdefault(lease["id"], {**lease, "nodes": []})
            joined["nodes"] += lease["nodes"]
            if joined["owner"] is None:  # A node that is starting does not know the name yet.
                joined["owner"] = lease["owner"]
    return _ClusterLeases(leases=list(leases.values()), problems=problems)


async def _ask_member(call: ServerCall, name: str, request: ops.Call[ops.NodeLogLeases]) -> ops.NodeLogLeases | str:
    """The member's reply, or why there is none."""
    try:
        if name == call.context.config.name:
            return await call.cluster.call(request)
        return await call.cluster.peer(name, request)
    except RaftqError as error:
        return str(error)
