"""Decides what to do about corruption that a move or a backup finds in the leader's log.

A replica that records corrupted entries stops leading until it has fetched them. If no replica had a good
copy, each successor would do the same, and copying one partition would stop its whole group. So the
leader records them only after another replica has confirmed a good copy. Otherwise the copy fails.
"""

from contextlib import suppress
from typing import Final

from raftq.errors import Busy, Corrupted, RaftqError
from raftq.host import Group
from raftq.ids import GroupId, Index, Micros
from raftq.limits import SECOND
from raftq.observability.logs import logger
from raftq.server.context import NodeContext
from raftq.server.routing.calls import Calls
from raftq.server.routing.dispatcher import serves
from raftq.server.routing.server_call import ServerCall
from raftq.storage.damage import UnrecordedDamageError
from raftq.wire import operations as ops

_log = logger("raftq.server")

_REFUSAL_MICROS: Final = 5 * SECOND
"""How long a refusal waits for the request to be retried. After that the replicas are asked again."""

_Key = tuple[GroupId, Index, Index]


class DamageCheck:
    """Asks the other replicas in the background, so that a slow one cannot make a request time out."""

    def __init__(self, context: NodeContext, calls: Calls) -> None:
        self._context = context
        self._calls = calls
        self._asking: set[_Key] = set()
        self._refused_until: dict[_Key, Micros] = {}

    def error_for(self, group: Group, damage: UnrecordedDamageError) -> RaftqError:
        """Busy while the replicas are being asked; Corrupted if none has a good copy."""
        key, now = (group.group, damage.first, damage.last), self._context.now()
        self._refused_until = {each: at for each, at in self._refused_until.items() if at > now}
        if self._refused_until.pop(key, None):
            return Corrupted(
                f"entries {damage.first} to {damage.last} of group {group.group} are corrupted, "
                "and no reachable replica has a good copy"
            )
        if key not in self._asking:
            self._asking.add(key)
            self._calls.spawn(self._resolve(group, key, str(damage)))
        return Busy(f"the leader of group {group.group} is checking its log", retry_after=0.05)

    async def _resolve(self, group: Group, key: _Key, reason: str) -> None:
        _, first, last = key
        is_repairable = await self._has_good_copy(group, first, last)
        self._asking.discard(key)
        if not is_repairable:
            _log.error("no good copy of corrupted entries", group=key[0], first=first, last=last)
            self._refused_until[key] = Micros(self._context.now() + _REFUSAL_MICROS)
        elif not group.stopped:
            group.log.record_damage(first, last, reason)

    async def _has_good_copy(self, group: Group, first: Index, last: Index) -> bool:
        request = ops.CHECK_ENTRIES(group=group.group, first=first, last=last)
        for node in list(group.nodes.values()):
            if node in self._context.host.links.up():
                with suppress(RaftqError):
                    if (await self._calls.peer(node, request))["intact"]:
                        return True
        return False


@serves(ops.CHECK_ENTRIES)
async def _check_entries(call: ServerCall, fields: ops.CheckEntries) -> ops.EntriesChecked:
    group = call.context.host.groups.get(fields["group"])
    first, last = Index(fields["first"]), Index(fields["last"])
    return {"intact": group is not None and not group.stopped and group.log.is_intact(first, last)}
