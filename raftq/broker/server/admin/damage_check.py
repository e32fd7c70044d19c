"""Decides what to do about corruption that a partition move or a backup finds in the leader's log or kept files.

Kept files hold the messages that are still needed from below the log's truncation point.

A replica that records corrupted entries stops leading until it has fetched them. If no replica had a good
copy, each new leader would do the same, and copying one partition would stop its whole group. So the
leader records them only after another replica has confirmed a good copy. Otherwise the copy fails.
"""

from contextlib import suppress
from typing import Final

from raftq.base.ids import Index, Micros, Offset, PartitionNumber, QueueId
from raftq.base.limits import SECOND
from raftq.base.observability.logs import logger
from raftq.base.wire import operations as ops
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import Busy, Corrupted, RaftqError
from raftq.log.host import Group
from raftq.log.storage.damage import UnrecordedDamageError
from raftq.log.storage.kept.files import DamagedBatches
from raftq.log.storage.kept.lookup import UnrecordedLossError

_log = logger("raftq.server")

_REFUSAL_US: Final = 5 * SECOND
"""How long a refusal waits for the request to be retried. After that the replicas are asked again."""

_Damage = UnrecordedDamageError | UnrecordedLossError  # In log entries, or in a kept file.
_Check = ops.Call[ops.EntriesChecked]


def _question(group: Group, damage: _Damage) -> tuple[str, _Check | None]:
    """A description of the damage, and the request for a good copy, if a repair needs one."""
    if isinstance(damage, UnrecordedDamageError):
        problem = f"entries {damage.first} to {damage.last} of group {group.group} are corrupted"
        return problem, ops.CHECK_ENTRIES(group=group.group, first=damage.first, last=damage.last)
    queue, partition, arrival = damage.key  # `arrival` counts its moves into this group.
    problem = f"offset {damage.offset} of queue {queue}, partition {partition} is corrupted"
    if (offset := _first_needed(group, damage)) is None:
        return problem, None
    return problem, ops.CHECK_MESSAGE(
        group=group.group, queue=queue, partition=partition, arrival=arrival, offset=offset
    )


def _first_needed(group: Group, damage: UnrecordedLossError) -> int | None:
    """Return the first offset that is still needed in the first damaged batch or table.

    Peers may have dropped the other messages already.
    """
    if isinstance(damage.cause, Corrupted):
        return damage.offset
    # A section of a kept file, and the base offsets of its damaged batches.
    piece, bases = damage.cause.piece, damage.cause.bases
    start, stop = int(piece.start), int(piece.stop)
    if bases:
        with suppress(DamagedBatches):
            stops = group.log.kept.files.table(piece).stops
            start, stop = bases[0], next((each for each in stops if each > bases[0]), stop)
    return group.log.below.first_needed(damage.key.queue, damage.key.partition, start, stop)


def _report(group: Group, damage: _Damage) -> None:
    if isinstance(damage, UnrecordedDamageError):
        first, last = damage.first, damage.last
        _log.error("no good copy of corrupted entries", group=group.group, first=first, last=last)
    else:
        _log.error("no good copy of a kept message", group=group.group, found=str(damage))


class DamageCheck:
    """Asks the other replicas in the background, so that a slow one cannot make a request time out."""

    def __init__(self, context: NodeContext, calls: NodeCalls) -> None:
        self._context = context
        self._calls = calls
        self._asking: set[str] = set()
        self._refused_until: dict[str, Micros] = {}

    def error_for(self, group: Group, damage: _Damage) -> RaftqError:
        """Start a check, and return Busy while it runs, or Corrupted if no replica has a good copy."""
        (problem, request), now = _question(group, damage), self._context.now()
        self._refused_until = {each: at for each, at in self._refused_until.items() if at > now}
        if self._refused_until.pop(problem, None):
            return Corrupted(f"{problem}, and no reachable replica has a good copy")
        if problem not in self._asking:
            self._asking.add(problem)
            self._calls.spawn(self._resolve(group, damage, problem, request))
        return Busy(f"the leader of group {group.group} is checking its log", retry_after=0.05)

    async def _resolve(self, group: Group, damage: _Damage, problem: str, request: _Check | None) -> None:
        is_repairable = request is None or await self._has_good_copy(group, request)
        self._asking.discard(problem)
        if not is_repairable:
            _report(group, damage)
            self._refused_until[problem] = Micros(self._context.now() + _REFUSAL_US)
        elif group.stopped:
            return
        elif isinstance(damage, UnrecordedDamageError):
            group.log.record_damage(damage.first, damage.last, str(damage))
        else:
            with suppress(RaftqError, OSError):  # A read records it, unless the file was replaced.
                offset = Offset(damage.offset)
                group.log.batches(damage.key.queue, damage.key.partition, offset, Offset(offset + 1), 1)

    async def _has_good_copy(self, group: Group, request: _Check) -> bool:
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


@serves(ops.CHECK_MESSAGE)
async def _check_message(call: ServerCall, fields: ops.CheckMessage) -> ops.EntriesChecked:
    group, offset = call.context.host.groups.get(fields["group"]), Offset(fields["offset"])
    where = QueueId(fields["queue"]), PartitionNumber(fields["partition"])
    if group is None or group.stopped or group.log.below.key(*where).arrival != fields["arrival"]:
        return {"intact": False}
    try:
        found = group.log.batches(*where, offset, Offset(offset + 1), 1, records_damage=False)
    except RaftqError, OSError, UnrecordedDamageError, UnrecordedLossError:
        found = []
    return {"intact": bool(found)}
