"""Implements SQS's message move tasks (`StartMessageMoveTask` and so on), which redrive a dead-letter queue.

A task runs in the gateway that started it, with its caller's current permissions and quotas,
until their access key is deleted. Its record is a label (tag) of the source queue, changed only by
compare-and-set, so every gateway can list and cancel it. Each message is published before it is
acknowledged: a crash can duplicate one, but not lose it.

Rules:

1. A task reports and extends its deliveries on timers, beside its work. One batch can wait for a destination for
   longer than a visibility timeout, and its dead letters would then be both moved and left.
2. A task moves no message that arrived after its start. Those that fail again at once would use up its count, and
   it would end before it has reached the others.
3. A task that has to leave some dead letters behind moves the others, and then fails, because only a failed task
   has a reason that SQS clients show.
4. If the messages that stay may block others, as in a FIFO queue, the task reads the rest from the log, and removes
   each by cancelling it. Reading ignores the order of keys, so it leaves those behind a message that is not ready
   or that it cannot decrypt.
5. A later message blocks no earlier one. So it is no reason to read the log, which needs more grants.
6. A task reads its source by name, so it looks for its record after each read. It would otherwise move the
   messages of a new queue of that name.
"""

import asyncio
import dataclasses
import time
from contextlib import nullcontext, suppress
from itertools import groupby
from typing import Final

import msgspec
from msgspec.structs import replace

from raftq import AsyncClient
from raftq.base.labels import OwnLabels
from raftq.base.reserved_names import DEAD_HEADER_PREFIX, SQS_LABEL_PREFIX, SQS_MOVE_LABEL_PREFIX
from raftq.base.security.permissions import User, names_subscription
from raftq.base.task_groups import cancel_all, shielded, start_task
from raftq.client.internal.message_walk import WalkedMessage, WalkStep
from raftq.client.internal.messages import BaseMessage
from raftq.errors import AccessDenied, AuthenticationFailed, QueueNotFound, RaftqError
from raftq.gateway.federation import cluster_of, describe_parts
from raftq.gateway.sqs import subscription_moves
from raftq.gateway.sqs.call import Json, RequestShape, SqsCall, fetch
from raftq.gateway.sqs.errors import SqsError, check_range, invalid, translate
from raftq.gateway.sqs.kept_letters import HeldDeadLetters, UnmovedDeadLetters, has_ready, read_unfinished
from raftq.gateway.sqs.queues import MAX_LABELS
from raftq.gateway.sqs.returning import return_between
from raftq.gateway.sqs.sqs_queue import SqsQueue
from raftq.jobs.calls.returns import DeadLetterReturner, KeyOrder, Sent, check_removal, return_from_log

HISTORY: Final = 10
STALE_SECONDS: Final = 30
"""A running task that has not reported progress for this long has lost its gateway."""
_REPORT_SECONDS: Final = 0.5
_BATCH: Final = 100
_PREFIX: Final = SQS_MOVE_LABEL_PREFIX.removeprefix(SQS_LABEL_PREFIX)
_ACTIVE: Final = ("RUNNING", "CANCELLING")
_STOPPED: Final = "GatewayStopped"
_UNWANTED: Final = "LettersNotWanted"
_RECORD_LENGTH_MAX: Final = 256
_IDLE_SECONDS: Final = 2
"""How long a receive waits. It outlasts the delay of a message without a key here, so that one fails the task."""

_Ends = dict[str | None, dict[int, int]]
"""The next offsets of a queue, by cluster and partition. Without a federation, the cluster is None."""


class _MoveRecord(msgspec.Struct, array_like=True, frozen=True):
    """The state of one move task, as a label stores it."""

    number: int
    started_ms: int
    reported: int
    destination: str | None
    rate: int | None
    total: int
    moved: int = 0
    status: str = "RUNNING"
    reason: str | None = None

    @property
    def label(self) -> str:
        return f"{SQS_MOVE_LABEL_PREFIX}{self.number % HISTORY}"

    def encoded(self) -> str:
        """Return the value of its label, with as much of the reason as fits."""
        record = msgspec.json.encode(self).decode()
        excess = len(record) - _RECORD_LENGTH_MAX
        if excess > 0 and self.reason:
            return replace(self, reason=self.reason[:-excess]).encoded()
        return record

    def handle(self, source: SqsQueue) -> str:
        return f"move:{self.started_ms}:{source.name}"


def _tasks(queue: SqsQueue) -> list[_MoveRecord]:
    """Return the queue's recorded tasks, newest first. One whose gateway has stopped reporting counts as failed."""
    tasks = []
    for text in queue.settings(_PREFIX).values():
        with suppress(msgspec.DecodeError):
            task = msgspec.json.decode(text, type=_MoveRecord)
            is_lost = task.status in _ACTIVE and time.time() > task.reported + STALE_SECONDS
            tasks.append(replace(task, status="FAILED", reason=_STOPPED) if is_lost else task)
    return sorted(tasks, key=lambda task: -task.number)


def _active(queue: SqsQueue, handle: str) -> _MoveRecord | None:
    tasks = (task for task in _tasks(queue) if task.status in _ACTIVE)
    return next((task for task in tasks if task.handle(queue) == handle), None)


async def _store(call: SqsCall, source: SqsQueue, task: _MoveRecord) -> bool:
    """Write the record, unless it has changed since `source` was read.

    In a queue with all its labels, it replaces the oldest record. Otherwise no task could ever start again.
    """
    changes: dict[str, str | None] = {task.label: task.encoded()}
    if len({*source.labels, task.label}) > MAX_LABELS and (earlier := _tasks(source)):
        changes[earlier[-1].label] = None
    expected = {label: source.labels.get(label) for label in changes}
    return await call.client.update_labels(source.name, OwnLabels(changes), expected=expected)


async def _resource(call: SqsCall, name: str, parameter: str = "SourceArn") -> SqsQueue:
    try:
        return await fetch(call.client, name)
    except QueueNotFound:
        message = f"The resource that you specified for the {parameter} parameter doesn't exist."
        reason = "There is no such queue."
        raise SqsError("ResourceNotFoundException", message, parameter=parameter, reason=reason) from None


class _MoveTaskRunner:
    """Runs one move task: receives the dead letters in batches, republishes them, and records its progress."""

    def __init__(self, call: SqsCall, source: SqsQueue, task: _MoveRecord, origins: list[str], ends: _Ends) -> None:
        self._call = call
        self._source = source
        self._task = task
        self._origins = origins  # The queues whose dead letters go to `source`.
        self._ends = ends
        """The end of each partition when the task started (rule 2)."""
        self._moved = 0
        self._held = HeldDeadLetters(call.client, STALE_SECONDS)
        self._kept = UnmovedDeadLetters()
        self._reporting: asyncio.Future[None] | None = None
        """Ends when the task is to stop."""
        self._step_at = time.monotonic()
        self._moved_before_step = 0

    async def run(self) -> None:
        status, reason = "FAILED", _STOPPED
        self._reporting = start_task(self._keep_reporting())
        extending = start_task(self._held.keep_extending())
        try:
            status, reason = await self._move_all(), ""
            if status == "COMPLETED" and self._kept:
                status = "FAILED"
                reason = f"{_UNWANTED}: {self._kept.summary}"
        except (RaftqError, SqsError) as error:
            reason = translate(error).code
            if self._kept:
                reason = f"{_UNWANTED}: {reason} stopped the task, which {self._kept.summary}"
        finally:
            ending = start_task(self._end([self._reporting, extending], status, reason))
            try:
                await shielded(ending)
            finally:  # A gateway that stops just now must not leave the task running, with an outdated count.
                await ending

    async def _end(self, timers: list[asyncio.Future[None]], status: str, reason: str) -> None:
        await cancel_all(timers)
        await self._held.requeue()
        with suppress(RaftqError):
            await self._report_end(status, reason)

    async def _report_end(self, status: str, reason: str) -> None:
        """Store the outcome, with the gateway's login if need be. Otherwise the task would seem to run on."""
        try:
            await self._report(self._call, status, reason)
        except AccessDenied, AuthenticationFailed:
            if self._call.own_client is None:
                raise
            async with self._call.own_client() as client:
                await self._report(dataclasses.replace(self._call, client=client), status, reason)

    async def _keep_reporting(self) -> None:
        """Report the progress until the task is cancelled (rule 1). Raises: RaftqError."""
        while True:
            await asyncio.sleep(_REPORT_SECONDS)
            if not await self._report(self._call):
                return

    def _should_go_on(self) -> bool:
        """Return False once the task has been cancelled. Raises: the error of a report."""
        if self._reporting is not None and self._reporting.done():
            self._reporting.result()
            return False
        return True

    async def _report(self, call: SqsCall, status: str = "", reason: str = "") -> bool:
        """Store the progress. Returns whether the task should go on."""
        while True:
            source = await fetch(call.client, self._source.name)
            if (task := _active(source, self._task.handle(source))) is None:
                return False
            task = replace(task, moved=self._moved, reported=int(time.time()))
            task = replace(task, status=status or task.status, reason=reason or None)
            if await _store(call, source, task):
                return task.status == "RUNNING"

    @property
    def _batch_size(self) -> int:
        """How many messages the next step may take; 0 when the task is done."""
        left = max(self._task.total - self._moved - len(self._kept), 0)
        return min(self._task.rate or _BATCH, _BATCH, left)

    async def _begin_step(self) -> bool:
        """Wait for the rate limit. Returns whether the task should go on."""
        rate = self._task.rate
        pause = (self._moved - self._moved_before_step) / rate if rate else 0
        await asyncio.sleep(self._step_at + pause - time.monotonic())
        if not await self._call.has_valid_key():
            raise AccessDenied("the access key that started this task was deleted")
        self._step_at = time.monotonic()
        self._moved_before_step = self._moved
        return self._should_go_on()

    async def _move_all(self) -> str:
        client = self._call.client
        while self._batch_size and not self._held.is_full:
            if not await self._begin_step():
                return "CANCELLED"
            messages = await client.receive(
                self._source.name, max_messages=self._batch_size, wait=_IDLE_SECONDS, visibility_timeout=STALE_SECONDS
            )
            self._held.add(messages)
            await self._require_same_source()
            if not messages and (self._kept or not await self._waits_for_others()):
                break
            for name, group in groupby(filter(self._is_from_before, messages), self._destination):
                if not self._should_go_on():
                    return "CANCELLED"
                way = await self._return_to(name)
                self._kept.count(await way.run(list(group), self._remove))
        may_block = bool(self._kept) or self._held.is_full
        # A federation's queues have no filters, so no dead letter is blocked there.
        if may_block and self._batch_size and isinstance(client, AsyncClient):
            return await self._move_blocked(client)
        return "COMPLETED"

    async def _require_same_source(self) -> None:
        """Raise QueueNotFound unless the queue of the source's name has this task's record (rule 6)."""
        source = await fetch(self._call.client, self._source.name)
        if _active(source, self._task.handle(source)) is None:
            raise QueueNotFound

    async def _waits_for_others(self) -> bool:
        """Whether dead letters are ready behind messages that other consumers have. Raises: SqsError if paused."""
        client = self._call.client
        source = await client.describe_queue(self._source.name)
        if not source.ready:
            return False
        if source.subscription_options.get("paused"):
            raise SqsError("QueuePaused", "Resume the source queue.")
        if not self._held:
            return True
        # The count includes the later messages behind those that this task holds (rule 5).
        return isinstance(client, AsyncClient) and await has_ready(client, self._source.name, self._ends[None])

    def _is_from_before(self, message: BaseMessage) -> bool:
        """Whether the message was in the queue when the task started. On a cluster that it has moved to, any may be."""
        ends = self._ends.get(cluster_of(message))
        return ends is None or message.offset < ends.get(message.partition, 0)

    async def _remove(self, sent: Sent) -> None:
        await self._held.remove(list(sent))
        self._count(sent)

    async def _move_blocked(self, client: AsyncClient) -> str:
        """Move the messages that are blocked behind those which stay, by reading them from the log (rule 4)."""
        await self._held.requeue()
        may_remove = False
        lacks_key = False
        order = KeyOrder(self._source)
        async for page in read_unfinished(client, self._source.name, self._ends[None]):
            await self._require_same_source()
            letters = self._movable(page, order)
            lacks_key |= any(each.detail.state == "ready" for each in page.locked)
            while size := self._batch_size:
                if not await self._begin_step():
                    return "CANCELLED"
                if not letters:
                    break
                if not may_remove:  # This needs more grants.
                    await check_removal(client, self._source.name)
                    may_remove = True
                for name, group in groupby(letters[:size], lambda each: self._destination(each.message)):
                    way = await self._return_to(name)  # It sends dead letters to that queue.
                    self._kept.count(await return_from_log(client, way, list(group), self._count))
                del letters[:size]
        if lacks_key:
            raise AccessDenied("the gateway lacks the encryption key of some dead letters")
        return "COMPLETED"

    def _movable(self, page: WalkStep, order: KeyOrder) -> list[WalkedMessage]:
        """Return the ready messages that overtake none but those which stay, and count the others (rule 4)."""
        untried = [each for each in page.found if each.message not in self._kept]
        order.leave(page.locked)
        order.leave(each for each in untried if each.detail.state != "ready")
        letters, behind = order.split(each for each in untried if each.detail.state == "ready")
        self._kept.count(behind)
        return letters

    def _count(self, sent: Sent) -> None:
        self._moved += len(sent)

    async def _return_to(self, name: str | None) -> DeadLetterReturner:
        if name is None:
            raise SqsError("CouldNotDetermineMessageSource", "Give a DestinationArn.")
        target = await self._call.cache.get(self._call.client, name)
        return return_between(self._call, source=self._source, target=target)

    def _destination(self, message: BaseMessage) -> str | None:
        # Any native sender can write this header, so it counts only for a real source queue.
        origin = str(message.headers.get(DEAD_HEADER_PREFIX + "queue", ""))
        return self._task.destination or (origin if origin in self._origins else None)


async def _run(call: SqsCall, source: SqsQueue, task: _MoveRecord, origins: list[str], ends: _Ends) -> None:
    opening = call.task_client(source.name) if call.task_client else nullcontext(call.client)
    async with opening as client:
        await _MoveTaskRunner(dataclasses.replace(call, client=client), source, task, origins, ends).run()


def _check_permissions(user: User, source: str, destination: str | None, origins: list[str]) -> None:
    """Refuse a task whose user's grants would let it move nothing. Raises: AccessDenied."""
    may_send = any(user.may("send", each) for each in ([destination] if destination else origins))
    if not user.may("receive", source) or (destination and not may_send):
        raise AccessDenied("a move task needs receive on its source and send on its destination")
    # Programs with other grants expect such a task to start, and to report its failure.
    if not may_send and any(names_subscription(each.queues) for each in user.grants):
        raise AccessDenied(
            f"a move task from {source} returns the letters of all subscriptions, so it needs "
            f"send on their queue, such as {origins[0]}; a grant on a subscription is not enough"
        )


class _StartMoveRequest(RequestShape):
    source_arn: str
    destination_arn: str | None = None
    max_number_of_messages_per_second: int | None = None


def check_rate(rate: int | None) -> None:
    check_range("MaxNumberOfMessagesPerSecond", rate, 1, 500)


async def check_destination(call: SqsCall, source: SqsQueue, destination: str) -> None:
    if names_subscription(destination):
        raise invalid(
            "The destination cannot be a subscription. Leave out DestinationArn, and each "
            "letter returns only to the subscription that failed it."
        )
    target = await _resource(call, destination, "DestinationArn")
    if target.is_fifo != source.is_fifo or target.name == source.name:
        raise invalid("The destination must be another queue of the same type.")


async def start_message_move_task(call: SqsCall, request: _StartMoveRequest) -> Json:
    rate = request.max_number_of_messages_per_second
    check_rate(rate)
    if subscription_moves.is_subscription(call, request.source_arn):  # Such as `orders~billing`.
        return await subscription_moves.start(call, request.source_arn, request.destination_arn, rate)
    source = await _resource(call, call.name_in_arn(request.source_arn))
    call.require_key(source)
    if not (origins := await call.sources_of(source)):
        raise invalid("Source queue must be configured as a Dead Letter Queue.")
    destination = call.name_in_arn(request.destination_arn) if request.destination_arn else None
    if destination is not None:
        await check_destination(call, source, destination)
    if call.user:
        _check_permissions(await call.client.whoami(), source.name, destination, origins)
    parts = await describe_parts(call.client, source.name)
    ready = sum(part.ready for part in parts.values())
    ends = {cluster: {row.partition: row.next_offset for row in part.partitions} for cluster, part in parts.items()}
    earlier, now = _tasks(source), time.time()
    number = earlier[0].number + 1 if earlier else 0
    task = _MoveRecord(number, int(now * 1000), int(now), destination, rate, ready)
    if any(each.status in _ACTIVE for each in earlier) or not await _store(call, source, task):
        raise invalid(
            "There is already a task running. Only one active task is allowed for a source queue arn at a given time."
        )
    call.spawn(_run(call, source, task, origins, ends))
    return {"TaskHandle": task.handle(source)}


class _ListMovesRequest(RequestShape):
    source_arn: str
    max_results: int = 1


async def list_message_move_tasks(call: SqsCall, request: _ListMovesRequest) -> Json:
    check_range("MaxResults", request.max_results, 1, HISTORY)
    if subscription_moves.is_subscription(call, request.source_arn):
        return await subscription_moves.list_latest(call, request.source_arn)
    source = await _resource(call, call.name_in_arn(request.source_arn))
    results, prefix = [], request.source_arn.removesuffix(source.name)
    for task in _tasks(source)[: request.max_results]:
        fields = {
            "TaskHandle": task.handle(source) if task.status == "RUNNING" else None,
            "Status": task.status,
            "SourceArn": request.source_arn,
            "DestinationArn": task.destination and prefix + task.destination,
            "MaxNumberOfMessagesPerSecond": task.rate,
            "ApproximateNumberOfMessagesMoved": task.moved,
            "ApproximateNumberOfMessagesToMove": task.total,
            "FailureReason": task.reason,
            "StartedTimestamp": task.started_ms,
        }
        results.append({name: value for name, value in fields.items() if value is not None})
    return {"Results": results}


class _CancelMoveRequest(RequestShape):
    task_handle: str


async def cancel_message_move_task(call: SqsCall, request: _CancelMoveRequest) -> Json:
    if not request.task_handle.startswith("move:"):
        raise invalid("Value for parameter TaskHandle is invalid.")
    while True:
        source = await _resource(call, request.task_handle.rpartition(":")[2])
        if (task := _active(source, request.task_handle)) is None:
            raise SqsError("ResourceNotFoundException", "Task does not exist.")
        if await _store(call, source, replace(task, status="CANCELLING")):
            return {"ApproximateNumberOfMessagesMoved": task.moved}


OPERATIONS: Final = (cancel_message_move_task, list_message_move_tasks, start_message_move_task)
