"""Serves the operations on offsets: lookup by time, removed ranges, kinds, subscriptions, cursors and cancellation.

A cursor is a reader's stored position, like a committed offset in Kafka. Most of these handlers run on any
node, and send a request to the leader of each partition concerned.
"""

from functools import partial
from itertools import islice
from typing import Any

from raftq.base import levels
from raftq.base.ids import PartitionNumber
from raftq.base.jumps import Jumps
from raftq.base.placement.federation_layout import subscription_note_prefix
from raftq.base.queue_options import SubscriptionSpec
from raftq.base.reserved_names import node_only_prefix
from raftq.base.text.shell_commands import raftq_command
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import NotLeader
from raftq.base.wire.operations.queue_rpcs import check_filtered
from raftq.base.wire.read_requests import RANGE_BYTES, encode_ranges
from raftq.broker.metadata import Queue
from raftq.broker.queue.administration import undelivered
from raftq.broker.queue.administration.removal import withheld_below
from raftq.broker.queue.commands import SESSIONLESS
from raftq.broker.queue.commands.offset_commands import encode_cancel, encode_set_cursor
from raftq.broker.server.admin.reply_pages import PAGE_CURSOR_PARTITIONS
from raftq.broker.server.handlers.delivered_batches import may_read_all
from raftq.broker.server.handlers.read import first_readable
from raftq.broker.server.routing.dispatcher import check_partitions, serves
from raftq.broker.server.routing.node_calls import by_group, each_partition
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.hosted_partitions import open_partition
from raftq.broker.server.subscriptions.coordinator import (
    change_subscription,
    check_no_backlog,
    check_reachable,
    renew_if_complete,
)
from raftq.broker.server.subscriptions.filter_checks import canonical_filter
from raftq.broker.server.subscriptions.revisions import first_policy
from raftq.errors import (
    AccessDenied,
    Busy,
    Corrupted,
    InvalidArgument,
    NoQuorum,
    OffsetOutOfRange,
    QueueNotFound,
    ReplicaDamaged,
    UnsupportedVersion,
)

PAGE_DELETED_KEYS = 256
PAGE_REMOVED_RANGES = ops.REMOVED_OFFSETS.page_bytes // RANGE_BYTES
PAGE_KIND_RANGES = 2_000


def known_queue(call: ServerCall, fields: ops.KnownQueue) -> Queue:
    """Return the queue that the caller means: the same id, and at least the partitions that it knows.

    Raises: QueueNotFound if the name now has a higher id; Busy if this node's metadata lags.
    """
    queue = call.queue(fields["name"])
    wanted = fields.get("id") or queue.queue
    if queue.queue > wanted:
        call.fail(QueueNotFound(f"queue {queue.name!r} was deleted and recreated"))
    if queue.queue < wanted or len(queue.groups) < (fields.get("partitions") or 0):
        raise Busy(f"this node does not know the latest change of queue {queue.name!r} yet")
    return queue


@serves(ops.OFFSETS_AT)
async def _offsets_at(call: ServerCall, fields: ops.FindOffsets) -> ops.FoundOffsets:
    rows = await _find_offsets(call, known_queue(call, fields), fields["time"])
    return {"offsets": [row[:3] for row in rows]}


async def _find_offsets(call: ServerCall, queue: Queue, time: int) -> list[ops.GroupOffset]:
    parts = [ops.GROUP_OFFSETS_AT(**part, time=time) for part in by_group(queue)]
    return sorted(row for reply in await call.cluster.gather(parts) for row in reply["offsets"])


@serves(ops.REMOVED_OFFSETS)
async def _removed_offsets(call: ServerCall, fields: ops.GetRemoved) -> ops.RemovedPage:
    known_queue(call, fields)
    partition = open_partition(call.machine, *call.partition)
    # The offsets below the first readable one are one gap, whatever became of each.
    first = call.machine.readable_from(*call.partition)
    # `removed` are the offsets that `keep_last` or `delete_key` has removed.
    overlaps = partition.bounds.removed.covered(max(fields["start"], first), fields["stop"])
    ranges = []
    for member, _ in islice(overlaps, PAGE_REMOVED_RANGES):
        start, stop = partition.bounds.removed.range_of(member)
        ranges.append((max(start, first), stop))
    following, _ = next(overlaps, (None, None))
    return {"ranges": encode_ranges(ranges), "next": following, "end": partition.next_offset}


@serves(ops.DELETED_KEYS)
async def _deleted_keys(call: ServerCall, fields: ops.GetDeletedKeys) -> ops.DeletedKeys:
    known_queue(call, fields)
    changes = open_partition(call.machine, *call.partition).held_changes
    if not changes:
        return {"deletions": []}
    return {"deletions": list(changes.deleted_keys(end=fields["end"], skip=fields["skip"], most=PAGE_DELETED_KEYS))}


@serves(ops.MESSAGE_KINDS)
async def _message_kinds(call: ServerCall, fields: ops.GetRemoved) -> ops.KindsPage:
    known_queue(call, fields)
    partition = open_partition(call.machine, *call.partition)
    found = undelivered.recorded_kinds(partition, fields["start"], fields["stop"], PAGE_KIND_RANGES)
    return {
        "duplicate": found.duplicate,
        "cancelled": found.cancelled,
        "unknown": found.unknown,
        "unexplained": found.unexplained,
        "delays": undelivered.queue_delays(partition),
        "stop": found.stop,
        "end": partition.next_offset,
    }


@serves(ops.COMPLETE_FROM)
async def _complete_from(call: ServerCall, fields: ops.GetSkipped) -> ops.FirstComplete:
    known_queue(call, fields)
    partition = open_partition(call.machine, *call.partition)
    log, first = call.group.log, first_readable(call.group, partition)
    _, written = log.offsets(*call.partition) or (first, first)
    # A log retains every message from `keep_from` on, so a gap there would be a loss.
    stop = partition.bounds.may_lack_below(written)
    try:
        unstored = log.extent.gaps(*call.partition, first, stop) if first < stop else []
    except (Corrupted, OSError) as error:
        raise ReplicaDamaged(f"the stored offsets cannot be listed here: {error}") from error
    if first < (withheld := withheld_below(partition)):
        unstored.append((first, withheld))
    return {"offset": undelivered.complete_from(partition, first, unstored)}


@serves(ops.SUBSCRIBE)
async def _subscribe(call: ServerCall, fields: ops.Subscribe) -> ops.Subscription:
    queue = call.queue(fields["name"])
    spec = SubscriptionSpec(fields["subscription"], fields.get("expires_after") or 0)
    if options := fields.get("options"):
        spec = spec._replace(policy=first_policy(call, queue, options))
    if filter_text := fields.get("filter"):
        check_filtered(fields)
        if fields["start"] != "latest" and not levels.FILTERED_STARTS.at(call.context.host.identity.level):
            raise UnsupportedVersion(
                f"{levels.FILTERED_STARTS.requirement}; leave out start, or see in `raftq cluster status` "
                "what the level waits for"
            )
        spec = spec._replace(filter=canonical_filter(filter_text))
    try:
        check_reachable(call.cluster, queue, spec.name)
        return await _create_subscription(call, queue, spec, fields["start"])
    except Busy, NoQuorum, NotLeader:
        # An application declares its subscriptions when it starts, also while a group is down.
        # It succeeds if every partition is known to have the subscription.
        if not await renew_if_complete(call, queue, spec):
            raise
    if queue.expires_us:
        await call.cluster.call(ops.RENEW_QUEUES(queues=[queue.queue]))
    return {}


async def _create_subscription(
    call: ServerCall, queue: Queue, spec: SubscriptionSpec, start: str | int | dict[str, int]
) -> ops.Subscription:
    starts: list[Any] = [start] * len(queue.groups)
    if isinstance(start, dict):
        # The first offset may advance before the command applies, so propose "earliest".
        rows = await _find_offsets(call, queue, start["time"])
        starts = ["earliest" if is_earliest else offset for _, offset, _, is_earliest in rows]
    elif isinstance(start, int):
        replies = await call.cluster.gather([ops.GROUP_DESCRIBE(**p) for p in by_group(queue)])
        _check_start(queue, spec.name, start, [row for each in replies for row in each["partitions"]])
    user = call.request.principal
    # Otherwise a partner could bring its deleted subscription back with a filter of its own choice, or none.
    is_limited = not (may_read_all(call.request, queue.name) or user.may("manage", queue.name, spec.name))
    try:
        return await change_subscription(
            call.context, call.cluster, queue.queue, "create", spec, starts, is_implicit=is_limited
        )
    except InvalidArgument as error:
        if is_limited and error.reason == "no_subscription":
            raise _filter_denied(user.name, queue.name, spec.name) from None
        raise


def _filter_denied(user: str | None, queue: str, subscription: str) -> AccessDenied:
    command = raftq_command("queue subscribe", queue, subscription)
    return AccessDenied(
        f"the subscription {subscription!r} of queue {queue!r} had a filter, and user {user!r} lacks the manage "
        f"permission to create it again; an administrator can run `{command}` with that filter"
    )


@serves(ops.UNSUBSCRIBE)
async def _unsubscribe(call: ServerCall, fields: ops.Unsubscribe) -> ops.Empty:
    queue, spec = call.queue(fields["name"]), SubscriptionSpec(fields["subscription"])
    if not fields.get("force", True):  # A client of 0.9.0 sends no such field.
        await check_no_backlog(call, queue, spec.name)
    await change_subscription(call.context, call.cluster, queue.queue, "delete", spec)
    return {}


@serves(ops.CANCEL)
async def _cancel(call: ServerCall, fields: ops.Cancel) -> ops.Cancelled:
    queue = known_queue(call, ops.KnownQueue(name=fields["name"], id=fields.get("id")))
    chosen: dict[PartitionNumber, list[int]] = {}
    for partition, offset in fields["offsets"]:
        chosen.setdefault(PartitionNumber(partition), []).append(offset)
    check_partitions(queue, chosen)
    ready = bool(fields.get("ready"))  # Without it, only scheduled messages are cancelled.
    encode = partial(encode_cancel, SESSIONLESS, queue=queue.queue, ready=ready)
    parts = [
        ops.GROUP_PROPOSE(group=queue.groups[at], header=encode(partition=at, offsets=offsets))
        for at, offsets in chosen.items()
    ]
    replies = await call.cluster.gather(parts, writes=True)
    return {"cancelled": sum(reply["count"] for reply in replies)}


@serves(ops.CURSORS)
async def _cursors(call: ServerCall, fields: ops.GetCursors) -> ops.Cursors:
    if not fields.get("id"):
        await call.catch_up_on(fields["name"])
    queue, after = known_queue(call, fields), fields.get("after")
    parts, found = by_group(queue), ops.Cursors(cursors={})
    if after is not None:
        last = after + PAGE_CURSOR_PARTITIONS
        found["next"] = last if last + 1 < len(queue.groups) else None
        for part in parts:
            part["partitions"] = [each for each in part["partitions"] if after < each <= last]
    requests = [ops.GROUP_CURSORS(**part) for part in parts if part["partitions"]]
    if only := fields.get("cursor"):
        requests = [ops.Call(request, cursor=only) for request in requests]
    replies = await call.cluster.gather(requests)
    for partition, cursor, offset in sorted(row for reply in replies for row in reply["cursors"]):
        found["cursors"].setdefault(cursor, []).append([partition, offset])
    # A federation's notes are marker cursors, which record that all its clusters have a subscription.
    if subscription := fields.get("notes_of"):
        prefix = subscription_note_prefix(subscription)
        found["cursors"] = {name: at for name, at in found["cursors"].items() if name.startswith(prefix)}
        return found
    for partition, cursor, lag in (row for reply in replies for row in reply.get("lags", ())):
        found.setdefault("lags", {}).setdefault(cursor, []).append((partition, lag))
    if reading_all := [cursor for reply in replies for cursor in reply.get("reading_all", ())]:
        found["reading_all"] = reading_all
    return found


@serves(ops.COMMIT_CURSOR)
async def _commit_cursor(call: ServerCall, fields: ops.CommitCursor) -> ops.Empty:
    queue, number = known_queue(call, fields), PartitionNumber(fields["partition"])
    check_partitions(queue, [number])
    header = _set_cursor(queue, fields["cursor"], fields["offset"], number)
    request = ops.GROUP_PROPOSE(group=queue.groups[number], header=header)
    if not fields.get("reads_all"):  # Set by a reader of all partitions, also of later ones.
        await call.cluster.gather([request])
        return {}
    if number != 0:
        raise InvalidArgument("reads_all belongs in a commit to partition 0")
    await call.cluster.gather([ops.Call[ops.Count](request, reads_all=True)])
    await _begin_in_added(call, fields)
    return {}


async def _begin_in_added(call: ServerCall, fields: ops.CommitCursor) -> None:
    """Put the cursor at offset 0 in partitions that its reader does not know yet, if `retain` is "log".

    They did not inherit it if they were added before its first commit, and its lag would leave them out.
    The cursor is safe from trims without this, so a group that is down does not fail the commit.
    """
    queue = known_queue(call, fields)
    if queue.config.get("retain") != "log":
        return
    added = range(fields.get("partitions") or len(queue.groups), len(queue.groups))
    header = partial(_set_cursor, queue, fields["cursor"], 0)
    await call.cluster.each(
        [
            ops.GROUP_PROPOSE(group=queue.groups[number], header=header(PartitionNumber(number)))
            for number in added
            if call.cluster.can_reach([queue.groups[number]])
        ]
    )


@serves(ops.DROP_CURSOR)
async def _drop_cursor(call: ServerCall, fields: ops.DropCursor) -> ops.Empty:
    queue = call.queue(fields["name"])
    header = partial(_set_cursor, queue, fields["cursor"], None)
    await call.cluster.gather(each_partition(queue, header), writes=True)
    return {}


def _set_cursor(queue: Queue, cursor: str, offset: int | None, partition: PartitionNumber) -> bytes:
    if prefix := node_only_prefix(cursor):
        raise InvalidArgument(f"cursor names that begin with {prefix!r} are reserved")
    return encode_set_cursor(SESSIONLESS, queue=queue.queue, partition=partition, cursor=cursor, offset=offset)


def _check_start(queue: Queue, subscription: str, start: int, partitions: list[ops.PartitionStatus]) -> None:
    """Refuse with OffsetOutOfRange unless `start` fits each partition that lacks the subscription."""
    for row in partitions:
        first, end = row["first_offset"], row["next_offset"]
        position = Jumps.of(row.get("jumps", ())).skip(start)
        if subscription not in row["subscriptions"] and not first <= position <= end:
            raise OffsetOutOfRange(
                f"partition {row['partition']} of queue {queue.name!r} has offsets {first} to "
                f"{end}: a subscription cannot start at {start} in every partition; use a "
                "time, 'earliest' or 'latest'"
            )
