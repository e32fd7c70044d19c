"""Serves, on a group's leader, that group's part of an operation on a whole queue.

The node that got the client's request sends these to each of the queue's groups (`routing/fan_out.py`).
`group_propose` applies a queue command and returns the number of affected messages. The others are
linearizable reads of the applied state.

A command for one partition follows that partition, because its sender's metadata may be older than a
move. A read of several is refused with Busy instead, so that the caller plans it again.
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager

from raftq.base.ids import Micros, PartitionNumber, QueueId
from raftq.base.limits import MAX_RECONFIGURED_MESSAGES
from raftq.base.reserved_names import is_internal_cursor, node_only_prefix
from raftq.base.wire import operations as ops
from raftq.base.wire.cbor import MAX_ITEMS
from raftq.broker.metadata.replies import Unfinished
from raftq.broker.queue.administration.withholding import can_withhold_expired
from raftq.broker.queue.commands.layout import CANCEL_READY
from raftq.broker.queue.commands.reader import decode
from raftq.broker.queue.commands.sweep import PURGE, STARTS, Sweep
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.repeats import is_repeat
from raftq.broker.queue.replies import Purged, Redriven, Swept
from raftq.broker.server.admin.all_readers import apply_with_marker, concerns_markers, cursor_command, is_reading_all
from raftq.broker.server.dead_letters.read import LetterReader
from raftq.broker.server.handlers.read import offset_at
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.locks import KeyedLocks
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.hosted import check_available, check_count, check_readable, hosted
from raftq.broker.server.stats.lag import unread
from raftq.broker.server.subscriptions.cancels import with_matches
from raftq.errors import Busy, InvalidArgument, ProtocolError

DEAD_PAGE_BYTES = 512 * 1024
"""The total size of the batches in one page of dead letters. The first batch may exceed it."""

_SCANNED_MAX = 2_000
"""Dead letters scanned by one request that filters by reason; this takes about ten milliseconds."""


class GroupProposals:
    """Handles `group_propose`.

    A cursor and its marker (`all_readers.py`) change under a lock, as the state machine has no conditional
    commands.
    """

    def __init__(self) -> None:
        self._locks = KeyedLocks[QueueId]()

    @serves(ops.GROUP_PROPOSE)
    async def _group_propose(self, call: ServerCall, fields: ops.ProposeCommand) -> ops.Count:
        _check_partition_count(call.machine, fields)
        command = cursor_command(fields["header"])
        reads_all = bool(fields.get("reads_all"))
        if command is None or not concerns_markers(call, command, reads_all=reads_all):
            return await _propose(call, fields)
        async with self._locks.hold(command.queue):
            call.lead(call.group.group)
            with _restarting_if_fenced(call):
                await apply_with_marker(call, command, reads_all=reads_all)
        _check_partition_count(call.machine, fields)
        return {"count": 0}


async def _propose(call: ServerCall, fields: ops.Propose) -> ops.Count:
    if is_repeat(call.machine, fields["header"]):
        await call.read()  # This node may be a stale leader.
        if is_repeat(call.machine, fields["header"]):
            _check_partition_count(call.machine, fields)
            return {"count": 0}
    if fields["header"].startswith(bytes([CANCEL_READY])):
        # Apply cannot read messages, so the leader adds the filters that each one matches.
        fields = fields | {"header": await with_matches(call.group, fields["header"])}
    reply = await _apply(call, fields)
    # Not getattr: every reply is a tuple, and has a `count` method.
    return {"count": reply.count if isinstance(reply, (Purged, Redriven)) else 0}


@serves(ops.GROUP_SWEEP)
async def _group_sweep(call: ServerCall, fields: ops.Propose) -> ops.Swept:
    _check_partition_count(call.machine, fields)
    if isinstance(sweep := decode(fields["header"]), Sweep) and sweep.action == PURGE:
        # A purge leaves messages in flight alone, so workers must first requeue those that they have set aside.
        is_requeued = call.context.skip_notices.revoke(sweep[:3], call.context.now())
        if sweep.phase in STARTS and not is_requeued:
            return {"done": False, "counts": None}  # The caller repeats the start.
    if not isinstance(reply := await _apply(call, fields), Swept):
        raise ProtocolError("group_sweep needs a SWEEP command")
    return {"done": reply.is_done, "counts": reply.counts}


async def _apply(call: ServerCall, fields: ops.Propose) -> object:
    with _restarting_if_fenced(call):
        reply = await call.propose(fields["header"], object)
    _check_partition_count(call.machine, fields)
    return reply


@contextmanager
def _restarting_if_fenced(call: ServerCall) -> Iterator[None]:
    """Route a command again if a move has fenced its partition, so that the other partitions' counts are kept."""
    try:
        yield
    except Busy as error:
        is_known = call.context.metadata.group_of(*call.partition) is not None
        if error.outcome == "not_applied" and is_known and call.machine.unavailable(*call.partition):
            call.restart()
        raise


@serves(ops.GROUP_BACKLOG)
async def _group_backlog(call: ServerCall, fields: ops.InGroup) -> ops.Count:
    check_available(call.machine, fields["queue"], fields["partitions"])
    most = MAX_RECONFIGURED_MESSAGES + 1
    return {"count": call.machine.reconfigured_backlog(fields["queue"], most)}


@serves(ops.GROUP_LETTERS)
async def _group_letters(call: ServerCall, fields: ops.GetLetters) -> ops.LetterPage:
    machine, (queue, partition), name = call.machine, call.partition, fields["subscription"]
    check_readable(machine, queue, [partition])
    if partition in machine.without_subscription(queue, name):
        raise InvalidArgument(f"the queue has no subscription {name!r}; describe the queue to list its subscriptions")
    limit = _SCANNED_MAX if fields["reason"] else fields["limit"]
    scanned = machine.dead_letters(queue, partition, name, after_offset=fields["after"], limit=limit)
    chosen = [each for each in scanned if fields["reason"] in ("", each.reason)]
    letters: list[ops.Letter] = []
    reader = LetterReader(call.group, queue, partition)
    size = 0
    for letter in chosen:
        found = reader.reply(letter)
        size += len(found["batch"])
        is_full = size > DEAD_PAGE_BYTES or len(letters) == fields["limit"] or reader.has_read_enough
        if letters and is_full:
            return {"letters": letters, "next": letters[-1]["offset"]}
        letters.append(found)
    return {"letters": letters, "next": scanned[-1].offset if len(scanned) == limit else None}


@serves(ops.GROUP_OFFSETS_AT)
async def _group_offsets_at(call: ServerCall, fields: ops.AtTime) -> ops.GroupOffsets:
    queue = fields["queue"]
    check_available(call.machine, queue, fields["partitions"])
    rows: list[ops.GroupOffset] = []
    for number in fields["partitions"]:
        found = offset_at(call.group, queue, PartitionNumber(number), Micros(fields["time"]))
        stats = call.machine.describe(queue, PartitionNumber(number))
        assert stats is not None, "it has offsets"
        rows.append((number, *found, found[0] <= stats.first_offset))
    return {"offsets": rows}


@serves(ops.GROUP_CURSORS)
async def _group_cursors(call: ServerCall, fields: ops.GetGroupCursors) -> ops.GroupCursors:
    check_readable(call.machine, fields["queue"], fields["partitions"])
    queue_name = call.context.metadata.name_of(fields["queue"]) or ""
    reply = ops.GroupCursors(cursors=[])
    lags = []
    for partition in hosted(call.machine, fields["queue"], fields["partitions"]):
        cursors = partition.cursors
        names = _listed(cursors, only=fields.get("cursor"))
        reply["cursors"] += [(partition.number, name, cursors[name]) for name in names]
        if partition.number == 0:
            reply["reading_all"] = [name for name in names if is_reading_all(queue_name, name, cursors)]
        # Hiding a log's expired messages may need a marker cursor, and all cursors are taken.
        if not can_withhold_expired(partition):
            reply["cannot_withhold"] = True
        if partition.bounds.removed and partition.config.is_log:
            readers = [name for name in names if not is_internal_cursor(queue=queue_name, cursor=name)]
            lags += [(partition, name) for name in readers]
    # A cursor and its lag take eight values, and a larger response could not be decoded.
    if lags and len(reply["cursors"]) < MAX_ITEMS // 10:
        reply["lags"] = [(each.number, name, unread(each, each.cursors[name]).messages) for each, name in lags]
    return reply


def _listed(cursors: Collection[str], *, only: str | None) -> list[str]:
    """The cursors that a client may see. With `only`, the others cost nothing: a reader asks at each commit."""
    names = cursors if only is None else [only]
    return [name for name in names if name in cursors and not node_only_prefix(name)]


def _check_partition_count(machine: QueueMachine, fields: ops.Propose) -> None:
    # `whole` has the queue and its partition count, if the caller planned for all partitions.
    check_count(machine, *fields.get("whole", (QueueId(0), 0)))


@serves(ops.PROPOSE_METADATA)
async def _propose_metadata(call: ServerCall, fields: ops.Proposal) -> ops.Empty:
    if type(fields["command"]) is not bytes:
        raise ProtocolError("propose_metadata needs the bytes of a command")
    # Such a command works in steps, and is repeated until its last.
    while isinstance(await call.change(fields["command"]), Unfinished):
        pass
    return {}
