"""Serves the operations that create, list, update, delete and promote standby queues, in the metadata.

A standby queue is a copy of another cluster's queue, which a mirror process keeps up to date. `run` is that
mirror's fencing token. `generation` numbers the checkpoints that it has committed, and `cut_at` is when the
primary was in the state of the last one.
"""

from msgspec import UNSET, UnsetType, ValidationError, convert

from raftq.base import levels
from raftq.base.ids import METADATA_GROUP, QueueId
from raftq.base.jumps import floor_at
from raftq.base.queue_options import needed_level
from raftq.base.wire import cbor
from raftq.base.wire import operations as ops
from raftq.broker.metadata import MetadataMachine, Queue, QueueReply, commands
from raftq.broker.metadata.records import Standby
from raftq.broker.queue.config import QueueConfig
from raftq.broker.server.admin import queue_ids
from raftq.broker.server.admin.departures import is_active_or_gone, old_and_new_config
from raftq.broker.server.admin.paging import PAGE_BYTES, take_page
from raftq.broker.server.admin.queues import queue_map, ties_of
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.request import Request
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import InvalidArgument, QueueExists, QueueNotFound, UnsupportedVersion


def _find(metadata: MetadataMachine, number: QueueId) -> tuple[Standby, Queue]:
    """Return a standby's record and its queue. Raises: QueueNotFound."""
    row, queue = metadata.standbys.get(number), metadata.queue_by_id(number)
    if row is None or queue is None:
        raise QueueNotFound(f"standby queue {number} was deleted")
    return row, queue


def _status(call: ServerCall, number: QueueId) -> ops.StandbyStatus:
    row, queue = _find(call.metadata, number)
    state, lag = "copying", None
    if row.move:  # A promotion is recorded as a partition move.
        move = call.metadata.partition_move(row.move)
        state = "promoted" if move is None or move.is_finished else "promoting"
    elif row.generation:
        state, lag = "standby", max(call.context.environment.clock.wall() - row.cut_at, 0)
    use = call.metadata.transaction_use.get(number)
    status: ops.StandbyStatus = {
        "name": queue.name,
        "queue": queue_map(queue),
        "state": state,
        "source": row.source,
        "source_queue": row.source_queue,
        "run": row.run,
        "generation": row.generation,
        "cut_at": row.cut_at,
        "lag_us": lag,
        "ends": list(row.ends),  # Each partition's next offset at that checkpoint.
        "family": use.family if use else 0,
        "reach": use.reach if use else 0,
    }
    if row.mark:
        status["mark"] = row.mark
    if not row.move:
        notices, now = call.context.standby_notices, call.context.now()
        status["is_full"] = notices.is_full(row, now)
        status["expects_sends"] = notices.expects_sends(number, now)
        if (quiet_us := notices.quiet_us(number, now)) is not None:
            status["quiet_us"] = quiet_us
    return status


@serves(ops.STANDBY_QUEUES)
async def _list(call: ServerCall, fields: ops.GetStandbys) -> ops.StandbyPage:
    if fields["fresh"]:
        call.lead(METADATA_GROUP)
        await call.read()
    freshness = await call.catch_up()
    numbers = (each for each in sorted(call.metadata.standbys) if each > fields["after"])
    statuses = (_status(call, each) for each in numbers)
    rows = (row for row in statuses if call.request.principal.sees(row["name"]))
    page = take_page(rows, lambda row: len(cbor.encode(row)), PAGE_BYTES)
    return {
        "queues": page,
        "next": page[-1]["queue"]["id"] if next(rows, None) else None,
        "cluster": f"{call.context.host.identity.cluster:032x}",
        "level": call.context.host.identity.level,
        "now": call.context.environment.clock.wall(),
        **freshness,
    }


async def _change_standby(call: ServerCall, command: commands.Command) -> ops.OneStandby:
    """Apply the command, and return the standby's status once the queue's groups have followed the change."""
    number = (await call.change(command, QueueReply)).queue
    await call.until(lambda: is_active_or_gone(call.metadata, number))
    return {"standby": _status(call, number)}


@serves(ops.CREATE_STANDBY)
async def _create(call: ServerCall, fields: ops.CreateStandby) -> ops.OneStandby:
    metadata, config = call.metadata, QueueConfig.from_map(fields["config"])
    origin = (fields["source"], fields["source_queue"], fields["run"])
    if (known := metadata.queue_by_name(fields["name"])) is None:
        queue_ids.check_next_is_unused(call)
        creator = fields.get("creator") or ""
        queue = commands.CreateQueue(
            fields["name"],
            config.to_map(),
            even=True,
            creator=creator if creator in metadata.directory.accounts else "",
            forwarding_user=_forwarding_user(call.request, config),
            ties=ties_of(call.request, fields.get("ties")),  # Constraints on the queue's groups.
        )
        return await _change_standby(call, commands.CreateStandby(queue, *origin))
    row = metadata.standbys.get(known.queue)
    if row is None or origin != (row.source, row.source_queue, row.run):
        raise QueueExists(f"queue {known.name!r} exists")
    unchanged = commands.UpdateQueue(known.name, known.config, known.version)
    return await _change_standby(call, commands.ChangeStandby(known.queue, row.run, unchanged))


@serves(ops.CLAIM_STANDBY)
async def _claim(call: ServerCall, fields: ops.OfRun) -> ops.OneStandby:
    await call.change(commands.ClaimStandby(fields["id"], fields["run"]))
    return {"standby": _status(call, fields["id"])}


@serves(ops.UPDATE_STANDBY)
async def _update(call: ServerCall, fields: ops.UpdateStandby) -> ops.OneStandby:
    _, queue = _find(call.metadata, fields["id"])
    old, new = old_and_new_config(queue, fields["config"])
    # The metadata would store what the queue's groups refuse, and what a node of the last release cannot read.
    if (level := needed_level(fields["config"])) > call.metadata.level:
        raise UnsupportedVersion(f"the queue's options need feature level {level}; upgrade the standby cluster")
    user = _forwarding_user(call.request, new)
    ties = ties_of(call.request, fields.get("ties"))
    change: commands.UpdateQueue | commands.GrowQueue
    if new.partitions == old.partitions:
        change = commands.UpdateQueue(queue.name, new.to_map(), queue.version, forwarding_user=user)
    else:
        avoid = _all_but(call.metadata, ties.groups[-1]) if ties and ties.groups else UNSET
        change = commands.GrowQueue(queue.name, new.to_map(), queue.version, avoid=avoid, forwarding_user=user)
    await _change_standby(call, commands.ChangeStandby(queue.queue, fields["run"], change))
    if ties and ties.reach:
        used_with = QueueId(ties.used_with) if ties.used_with in call.metadata.standbys else queue.queue
        await call.change(commands.RecordTransaction((queue.queue, used_with), ties.reach))
    return {"standby": _status(call, queue.queue)}


def _all_but(metadata: MetadataMachine, wanted: int) -> commands.AvoidList | UnsetType:
    """The groups to avoid so that new partitions go to `wanted`, if that group takes any."""
    shared = [each.group for each in metadata.groups() if each.is_on_ring]
    if wanted not in shared:
        return UNSET
    return commands.AvoidList(groups=tuple(each for each in shared if each != wanted))


@serves(ops.DELETE_STANDBY)
async def _delete(call: ServerCall, fields: ops.OfRun) -> ops.Empty:
    reply = await call.change(commands.ChangeStandby(fields["id"], fields["run"], None), QueueReply)
    await call.until(lambda: call.metadata.queue_by_id(reply.queue) is None)
    return {}


def _check_ends(fields: ops.CommitStandbys) -> None:
    if not all(map(str.isdecimal, fields["ends"])):
        raise InvalidArgument("the keys of ends are queue ids")


@serves(ops.COMMIT_STANDBYS, check=_check_ends)
async def _commit(call: ServerCall, fields: ops.CommitStandbys) -> ops.Empty:
    ends = tuple((QueueId(int(queue)), each) for queue, each in fields["ends"].items())
    epoch, number = fields.get("epoch"), fields.get("mark")
    mark = UNSET if epoch is None or number is None else (epoch, number)
    command = commands.CommitStandbys(fields["run"], fields["generation"], fields["cut_at"], ends, mark)
    await call.change(command)
    return {}


@serves(ops.REPORT_STANDBYS)
async def _report(call: ServerCall, fields: ops.ReportStandbys) -> ops.Empty:
    try:
        report = convert(fields["report"], ops.StandbyReport)
    except ValidationError as error:
        raise InvalidArgument(f"the report is malformed: {error}") from error
    call.context.standby_reports.replace(call.metadata, report)
    return {}


@serves(ops.NOTE_STANDBYS)
async def _note(call: ServerCall, fields: ops.NoteStandbys) -> ops.Empty:
    try:
        notice = convert(fields["notice"], ops.StandbyNotice)
    except ValidationError as error:
        raise InvalidArgument(f"the notice is malformed: {error}") from error
    call.context.standby_notices.note(call.metadata, notice, call.context.now())
    return {}


@serves(ops.PROMOTE_QUEUES)
async def _promote(call: ServerCall, fields: ops.PromoteQueues) -> ops.Promoted:
    metadata, force = call.metadata, fields["force"]
    chosen = _chosen(metadata, fields["patterns"])
    ready = tuple(each for each in chosen if force or metadata.standbys[each].generation)
    now = max(call.context.environment.clock.wall(), 1)
    is_first_attempt = any(not metadata.standbys[each].move for each in ready)
    has_wildcard = any(not ops.plain_names(each) for each in fields["patterns"].split(",") if each.strip())
    if is_first_attempt and has_wildcard and levels.JUMPS.at(metadata.level):
        # The primary may have created more such queues, whose positions programs still hold.
        await call.change(commands.RaiseFloor(floor_at(now)))
    await call.change(commands.PromoteStandbys(ready, now, force))
    return _promoted(call, chosen, fields["patterns"])


def _promoted(call: ServerCall, chosen: list[QueueId], patterns: str) -> ops.Promoted:
    """The reply to a promotion, with what the mirrors of the chosen standbys have reported."""
    metadata, reports = call.metadata, call.context.standby_reports
    queues = list(filter(None, map(metadata.queue_by_id, chosen)))
    sources = {each.name: metadata.standbys[each.queue].source for each in queues}
    dead_letter_queues = {each.config.get("dead_letter_queue") for each in queues}
    missing = []
    recreated = []
    for name, source in reports.missing_beside(metadata, chosen).items():
        if sources.get(name) == source:
            recreated.append(name)
        elif name in dead_letter_queues or ops.matches(patterns, name):
            missing.append(name)
    split = reports.split_among(chosen)
    return {"queues": chosen, "missing": missing, "recreated": recreated, "split": split}


def _forwarding_user(request: Request, config: QueueConfig) -> int | UnsetType:
    return request.user_id if request.user_id and config.dead_letter_queue else UNSET


def _chosen(metadata: MetadataMachine, patterns: str) -> list[QueueId]:
    """Return the standbys that match the patterns, and their dead-letter queues.

    Raises: QueueNotFound, InvalidArgument.
    """
    standbys = {
        each.name: each
        for each in map(metadata.queue_by_id, sorted(metadata.standbys))
        if each is not None and each.state != "deleting"
    }
    for name in ops.plain_names(patterns):
        if metadata.queue_by_name(name) is None:
            raise QueueNotFound(f"queue {name!r} does not exist; see `raftq queue list`")
        if name not in standbys:
            raise InvalidArgument(f"queue {name!r} is not a standby; check the cluster's URL")
    pending = [name for name in standbys if ops.matches(patterns, name)]
    if not pending:
        raise QueueNotFound(f"no standby queue matches {patterns!r:.200}; check the cluster's URL")
    chosen = []
    while pending:
        if queue := standbys.pop(pending.pop(), None):
            chosen.append(queue.queue)
            pending.append(queue.config.get("dead_letter_queue", ""))
    return sorted(chosen)
