"""Serves the operations on the contents of a queue: purge or trim it, and list and redrive its dead letters.

A large purge or redrive is a *sweep*, which each partition carries out in small steps.

The groups do the work (`raftq.broker.queue.administration.sweeps`). The node that got the request starts it, polls
all partitions in rounds, and closes it before it responds. If this node or the client goes away, the sweep
stays open, and the client's retry finds it. A long sweep spans several requests: each reports that it is
still running, or is refused with Busy if the client does not identify its calls.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from raftq.base.backoff import Backoff
from raftq.base.batch import Batch
from raftq.base.endings import DEAD_LETTER_REASONS
from raftq.base.ids import Offset, PartitionNumber
from raftq.base.limits import SECOND
from raftq.base.text.quantities import counted
from raftq.base.wire import names
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import NotLeader, WireError
from raftq.broker.metadata import Queue
from raftq.broker.queue.commands import subscription_commands
from raftq.broker.queue.commands.subscription_commands import (
    CLOSE,
    COUNT_DEAD,
    HAND_OVER,
    POLL,
    START,
    START_ANONYMOUS,
    Sweep,
    encode_sweep,
)
from raftq.broker.queue.state.partition import Partition
from raftq.broker.server.admin.group_operations import DEAD_PAGE_BYTES
from raftq.broker.server.admin.offset_operations import known_queue
from raftq.broker.server.admin.queue_growth import cursors_of_all_readers
from raftq.broker.server.handlers.delivered_batches import cut_own, may_read_all, shown_name
from raftq.broker.server.routing.dispatcher import check_partitions, serves
from raftq.broker.server.routing.node_calls import whole_error
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.hosted_partitions import check_in_service
from raftq.broker.server.stats.lag import needing
from raftq.errors import Busy, InvalidArgument, NoQuorum, OffsetOutOfRange, QueueFull, QueueNotEmpty, RaftqError
from raftq.log.machine import RetentionBound

_POLLING: Final = Backoff(first=0.002, limit=0.02)
_RETRY_US: Final = 3 * SECOND
"""How long a group may fail, as in an election, before the client gets the error."""
_ATTEMPT_US: Final = 4 * SECOND
"""The longest wait of one request. A client would stop waiting at 5 s, and then miss the total."""

Selection = Mapping[int, tuple[tuple[int, int], ...]]
"""By partition, the selected ranges; no ranges is all messages."""

_LETTER_PAGES_FIRST = 8
_LETTER_PAGES_MAX = 64
"""The partitions that are asked for dead letters at once. The number doubles while they have few."""


class SweepCall:
    """Drives a sweep for the duration of one request."""

    def __init__(
        self,
        call: ServerCall,
        fields: ops.LongCall,
        queue: Queue,
        subscription: str,
        action: int,
        reason: str = "",
        selection: Selection | None = None,
    ) -> None:
        self._call, self._context, self._queue = call, call.context, queue
        # `call` is the client's id for the sweep, the same in each retry.
        given, wait_us = fields.get("call"), fields.get("wait_us")
        number = given or call.context.environment.entropy.bits(64) or 1
        phase = START if given else START_ANONYMOUS
        self._start = Sweep(queue.queue, PartitionNumber(0), subscription, number, action, phase, reason)
        wait_us = min(wait_us, _ATTEMPT_US) if given and wait_us is not None else _ATTEMPT_US
        self._until = call.context.now() + wait_us
        self._is_whole = selection is None
        self._selection = dict(selection or dict.fromkeys(range(len(queue.groups)), ()))
        self._counts: dict[int, dict[str, int]] = {}
        """The latest counts of each partition in which the sweep has started."""
        self._ended: set[int] = set()
        self._refusal: RaftqError | None = None
        self._is_uncertain = False
        """A part had an unknown outcome."""
        self._failing_since: int | None = None

    async def run(self) -> tuple[dict[str, int], bool]:
        """Poll until the sweep ends or time is up. Return its counts by reason, and whether it still runs."""
        pauses = _POLLING.pauses()
        while True:
            failure = await self._round(POLL)
            if len(self._ended) == len(self._selection):
                break
            # Without counts no total can be lost yet, and the client needs the cause in time.
            if failure is not None and (not self._counts or self._has_failed_too_long()):
                # Partitions that have started go on without this request.
                raise self._error(failure, self._is_uncertain or bool(self._counts))
            if self._context.now() >= self._until and self._start.phase == START_ANONYMOUS:
                # Tells the groups that this client is being sent off to retry.
                await self._round(HAND_OVER)
                done, name = sum(self._total().values()), self._queue.name
                text = f"queue {name!r} is still working on this call, after {counted(done, 'message')}"
                raise Busy(f"{text}; repeat it to wait for the end", outcome="unknown")
            if self._context.now() >= self._until and failure is None:
                return self._total(), True
            await asyncio.sleep(next(pauses))
        self._check_cancelled()
        self._failing_since = None
        for pause in pauses:
            if (failure := await self._round(CLOSE)) is None or self._has_failed_too_long():
                break
            await asyncio.sleep(pause)
        if self._refusal is not None:
            # Closing has reported every count, unless it failed.
            raise self._error(self._refusal, failure is not None or bool(self._total()))
        return self._total(), False

    async def _round(self, phase: int) -> WireError | None:
        """Send a command to each partition. Returns a transient error, if there was one."""
        if phase != CLOSE:
            self._check_cancelled()
            self._add_new_partitions()
        # Partitions that have ended are polled too, or the sweep would count as abandoned there.
        parts, failure = [self._part(number, phase) for number in self._selection], None
        for number, reply in zip(self._selection, await self._call.cluster.each(parts), strict=True):
            self._is_uncertain |= isinstance(reply, RaftqError) and reply.outcome == "unknown"
            if not isinstance(reply, WireError):
                if reply["counts"] is not None:
                    self._counts[number] = reply["counts"]
                if reply["done"]:
                    self._ended.add(number)
            elif isinstance(reply, RaftqError) and (isinstance(reply, QueueFull) or not reply.retriable):
                self._ended.add(number)
                self._refusal = self._refusal or (None if phase == CLOSE else reply)
            else:
                failure = reply
        if failure is None:
            self._failing_since = None
        elif self._failing_since is None:
            self._failing_since = self._context.now()
        return failure

    def _check_cancelled(self) -> None:
        if self._call.request.is_cancelled:
            raise RaftqError("the request was cancelled", outcome="unknown")

    def _has_failed_too_long(self) -> bool:
        since, limit = self._failing_since, self._context.host.delays.stretch(_RETRY_US)
        return since is not None and self._context.now() >= since + limit

    def _add_new_partitions(self) -> None:
        """Include the partitions that a queue gains while the sweep is starting. Groups report a deleted queue."""
        if self._is_whole and len(self._counts) < len(self._selection):
            self._queue = self._call.metadata.queue_by_id(self._queue.queue) or self._queue
            self._selection = dict.fromkeys(range(len(self._queue.groups)), ())

    def _part(self, number: int, phase: int) -> ops.Call[ops.Swept]:
        """Build the request for one partition. One that has not started yet gets the start instead of a poll."""
        command, group = (self._start._replace(partition=PartitionNumber(number)), self._queue.groups[number])
        if phase != POLL or number in self._counts or number in self._ended:
            return ops.GROUP_SWEEP(group=group, header=encode_sweep(command._replace(phase=phase)))
        header = encode_sweep(command._replace(ranges=self._selection[number]))
        if self._is_whole:
            # The partition count lets the group notice that the queue has grown.
            whole = (self._queue.queue, len(self._queue.groups))
            return ops.GROUP_SWEEP(group=group, header=header, whole=whole)
        return ops.GROUP_SWEEP(group=group, header=header)

    def _error(self, error: WireError, may_have_effect: bool) -> WireError:
        is_dry_run = self._start.action == COUNT_DEAD
        return whole_error(error, may_have_effect=may_have_effect and not is_dry_run)

    def _total(self) -> dict[str, int]:
        total = Counter[str]()
        for number in sorted(self._counts):
            total.update(self._counts[number])
        return dict(+total)


@serves(ops.PURGE_QUEUE)
async def _purge_queue(call: ServerCall, fields: ops.PurgeQueue) -> ops.Purged:
    return await _purge(call, fields, subscription_commands.PURGE)


@serves(ops.PURGE_DEAD)
async def _purge_dead(call: ServerCall, fields: ops.PurgeDead) -> ops.Purged:
    return await _purge(call, fields, subscription_commands.PURGE_DEAD)


async def _purge(call: ServerCall, fields: ops.PurgeQueue | ops.PurgeDead, action: int) -> ops.Purged:
    queue = call.queue(fields["name"])
    name = fields.get("subscription") or names.DEFAULT_SUBSCRIPTION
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
    action = subscription_commands.COUNT_DEAD if fields["dry_run"] else subscription_commands.REDRIVE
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
    shown = partial(shown_name, call.context, call.request.principal, queue.name)
    for part, reply in zip(parts, await _letter_pages(call, parts), strict=True):
        seen = part["after"]
        # Once a partition has more pages, later partitions wait, to keep the order.
        for found in () if more else reply["letters"]:
            letter = found if reads_all else _alone(found, queue.name, fields["subscription"], shown)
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


def _alone(letter: ops.Letter, queue: str, subscription: str, shown: Callable[[str], str]) -> ops.Letter:
    """The dead letter without the other messages of its batch. Raises: NotInstalled, ProtocolError."""
    position = letter["position"]
    whole = Batch(letter["batch"])
    data = cut_own(whole, position, position + 1, queue=queue, is_other=lambda name: name != subscription, shown=shown)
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
