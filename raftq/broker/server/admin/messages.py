"""Serves the operations on the contents of a queue: purge or trim it, and list and redrive its dead letters."""

from raftq.base.batch import Batch
from raftq.base.endings import DEAD_LETTER_REASONS
from raftq.base.ids import Offset
from raftq.base.wire import control
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import NotLeader
from raftq.broker.queue.commands import sweep
from raftq.broker.queue.state.partition import Partition
from raftq.broker.server.admin.all_readers import cursors_of_all_readers
from raftq.broker.server.admin.group_operations import DEAD_PAGE_BYTES
from raftq.broker.server.admin.offsets import known_queue
from raftq.broker.server.admin.sweep import SweepCall
from raftq.broker.server.handlers.own_messages import cut_own, may_read_all
from raftq.broker.server.handlers.standbys import check_in_service
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.executors import check_partitions
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.logs import needing
from raftq.errors import Busy, InvalidArgument, NoQuorum, OffsetOutOfRange, QueueNotEmpty
from raftq.log.machine import RetentionBound

_LETTER_PAGES_FIRST = 8
_LETTER_PAGES_MAX = 64
"""The partitions that are asked for dead letters at once. The number doubles while they have few."""


@serves(ops.PURGE_QUEUE)
async def _purge_queue(call: ServerCall, fields: ops.PurgeQueue) -> ops.Purged:
    return await _purge(call, fields, sweep.PURGE)


@serves(ops.PURGE_DEAD)
async def _purge_dead(call: ServerCall, fields: ops.PurgeDead) -> ops.Purged:
    return await _purge(call, fields, sweep.PURGE_DEAD)


async def _purge(call: ServerCall, fields: ops.PurgeQueue | ops.PurgeDead, action: int) -> ops.Purged:
    queue = call.queue(fields["name"])
    name = fields.get("subscription") or control.DEFAULT_SUBSCRIPTION
    counts, is_running = await SweepCall(call, fields, queue, name, action).run()
    purged = sum(counts.values())
    return {"purged": purged, "running": True} if is_running else {"purged": purged}


@serves(ops.TRIM)
async def _trim(call: ServerCall, fields: ops.Trim) -> ops.Empty:
    name, before = fields["name"], Offset(fields["before"])
    where = f"partition {fields['partition']} of {name!r}"
    known_queue(call, ops.KnownQueue(name=name, id=fields.get("id")))
    # This refuses a standby copy.
    check_in_service(call.context.metadata, call.group, call.partition[0])
    expected = [] if fields["force"] else await _expected_cursors(call, name)
    # Check it again: EXPIRE does nothing once the partition moves.
    while (log := _hosted_log(call, name)).bounds.trimmed < before:
        if before > log.next_offset:
            raise OffsetOutOfRange(f"cannot trim {where} before {before}: its next offset is {log.next_offset}")
        # `behind` describes the cursors, subscriptions and mirrors that still need such a message.
        if not fields["force"] and (behind := needing(log, name, before, expected)):
            raise QueueNotEmpty(
                f"cannot trim {where} before {before}: {', '.join(behind[:3])}; trim less, or use force=True"
            )
        await call.propose(call.machine.expire_command((RetentionBound(*call.partition, before),)))
    return {}


async def _expected_cursors(call: ServerCall, name: str) -> list[str]:
    """Return the names of the cursors of readers of all partitions. This one may lack some.

    It lacks one that was first committed while it was being added, or before the queue had `retain="log"`.
    In a queue that never grew, only a commit that failed halfway leaves one out, so a trim there
    does not wait for the group of partition 0.
    """
    queue = call.queue(name)
    _, number = call.partition
    if number == 0 or not (queue.has_grown or call.cluster.can_reach(queue.groups[:1])):
        return []
    try:
        return await cursors_of_all_readers(call.cluster, queue)
    except NotLeader, NoQuorum:
        if not queue.has_grown:
            return []
        raise NoQuorum(
            f"trimming {name!r} needs the cursors of partition 0, whose group has no leader; see "
            "`raftq cluster status`, or use force=True"
        ) from None


def _hosted_log(call: ServerCall, name: str) -> Partition:
    queue, number = call.partition
    for partition in call.machine.partitions_of(queue):
        if partition.number == number:
            if not partition.bounds.is_log:
                raise InvalidArgument(f"only a log can be trimmed, and {name!r} lacks retain='log'")
            return partition
    raise call.machine.unavailable(queue, number) or Busy(f"{name!r} is not ready; retry")


@serves(ops.REDRIVE)
async def _redrive(call: ServerCall, fields: ops.Redrive) -> ops.Redriven:
    queue = call.queue(fields["name"])
    chosen: dict[int, list[tuple[int, int]]] = {}
    for partition, offset in fields.get("offsets") or ():
        chosen.setdefault(partition, []).append((offset, offset + 1))
    only = fields.get("partition")
    check_partitions(queue, [*chosen, *([] if only is None else [only])])
    reason = _checked_reason(fields.get("reason"))
    selection = {
        number: tuple(sorted(chosen.get(number, ())))
        for number in range(len(queue.groups))
        if (not chosen or number in chosen) and only in (None, number)
    }
    if not selection:
        return {"redriven": 0, "by_reason": {}}
    action = sweep.COUNT_DEAD if fields["dry_run"] else sweep.REDRIVE
    work = SweepCall(call, fields, queue, fields["subscription"], action, reason, selection)
    counts, is_running = await work.run()
    reply: ops.Redriven = {"redriven": sum(counts.values()), "by_reason": counts}
    return reply | {"running": True} if is_running else reply


@serves(ops.DEAD_LETTERS)
async def _dead_letters(call: ServerCall, fields: ops.ListLetters) -> ops.Letters:
    await call.catch_up_on(fields["name"])
    queue = call.queue(fields["name"])
    only, after = fields.get("partition"), fields.get("after_offset")
    check_partitions(queue, [] if only is None else [only])
    parts = [
        ops.GROUP_LETTERS(
            group=group,
            queue=queue.queue,
            partition=number,
            subscription=fields["subscription"],
            reason=_checked_reason(fields.get("reason")),
            after=-1 if after is None else after,
            limit=fields["limit"],
        )
        for number, group in enumerate(queue.groups)
        if only in (None, number)
    ]
    letters: list[ops.Letter] = []
    more: list[list[int]] = []
    size = 0
    reads_all = may_read_all(call.request, queue.name)
    for part, reply in zip(parts, await _letter_pages(call, parts), strict=True):
        seen = part["after"]
        # Once a partition has more pages, later partitions wait, to keep the order.
        for found in () if more else reply["letters"]:
            letter = found if reads_all else _alone(found, queue.name, fields["subscription"])
            size += len(letter["batch"])
            if letters and (size > DEAD_PAGE_BYTES or len(letters) == fields["limit"]):
                more.append([part["partition"], seen])
                break
            letters.append(letter)
            seen = letter["offset"]
        else:
            rest = seen if more else reply["next"]
            if rest is not None:
                more.append([part["partition"], rest])
    return {"letters": letters, "more": more}


def _alone(letter: ops.Letter, queue: str, subscription: str) -> ops.Letter:
    """The dead letter without the other messages of its batch. Raises: NotInstalled, ProtocolError."""
    position = letter["position"]
    whole = Batch(letter["batch"])
    data = cut_own(whole, position, position + 1, queue=queue, is_other=lambda name: name != subscription)
    return {**letter, "batch": data, "position": 0}


async def _letter_pages(call: ServerCall, parts: list[ops.Call[ops.LetterPage]]) -> list[ops.LetterPage]:
    """The first page of each partition, or an empty one once the earlier ones overflow a response.

    Asking all partitions at once could take hundreds of megabytes, for a response of 512 KiB.
    """
    pages: list[ops.LetterPage] = []
    letters = size = 0
    while len(pages) < len(parts):
        at_once = min(max(len(pages), _LETTER_PAGES_FIRST), _LETTER_PAGES_MAX)
        found = await call.cluster.gather(parts[len(pages) : len(pages) + at_once])
        pages += found
        letters += sum(len(page["letters"]) for page in found)
        size += sum(len(letter["batch"]) for page in found for letter in page["letters"])
        has_overflowed = letters > parts[0]["limit"] or (letters > 1 and size > DEAD_PAGE_BYTES)
        if has_overflowed or any(page["next"] is not None for page in found):
            break
    return pages + [{"letters": [], "next": None} for _ in parts[len(pages) :]]


def _checked_reason(reason: str | None) -> str:
    """Validate a dead-letter reason; "" means any. Raises: InvalidArgument, as a typo would match nothing."""
    if not reason or reason in DEAD_LETTER_REASONS:
        return reason or ""
    raise InvalidArgument(f"unknown dead-letter reason {reason!r}; choose from {', '.join(DEAD_LETTER_REASONS)}")
