"""Lists and ends the log leases of all nodes for an administrator.

A log lease keeps a node's logs from being compacted while an audit or an archiver reads them. Log leases are
not replicated, so the node that gets the request queries every member. A member that fails is named in the
reply, because it may have log leases that the reply lacks, or that have not ended.
"""

import re
from collections.abc import Callable
from typing import Final, NamedTuple

from raftq.base.task_groups import together
from raftq.base.wire import operations as ops
from raftq.broker.metadata.users import no_such_user
from raftq.broker.server.log_leases import LogLeaseKey
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import InvalidArgument, RaftqError

_ID: Final = re.compile(r"(?P<user_id>[0-9]{1,10})-(?P<number>[0-9]{1,20})")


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
