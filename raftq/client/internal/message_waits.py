"""Waits until messages are finished. Any number of callers share a few requests.

Callers who wait in one partition are grouped into a `_WaitGroup`. A group has one request at a time: a long
poll, to which the leader responds once one of its messages is finished.

Rules:
1. A caller who joins a group ends its request, and is part of the next. Only that next request can finish the
   caller's wait: an earlier one could report as dead a message that the caller has redriven since.
2. A group falls back to polling if the node responds early without news.
3. Only `StatusLookup` says that a message is unknown, because it follows a receipt to a restored queue.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple

from raftq.base.ids import DEFAULT_SUBSCRIPTION, QueueId
from raftq.base.limits import SECOND
from raftq.base.wire import cbor
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import WIRE_ERRORS
from raftq.base.wire.frames import Frame, FrameKind
from raftq.client.administration.chosen_messages import (
    UNFINISHED,
    UNKNOWN,
    MessageReference,
    StatusLookup,
    check_positions,
    locate,
    read_references,
    status_of,
)
from raftq.client.client import BaseClient
from raftq.client.internal.control_requests import router_of
from raftq.client.producing.receipts import Receipt
from raftq.client.results import MessageStatus
from raftq.client.transport.connection import ResponseWait, resolve
from raftq.client.transport.retry import pause_before
from raftq.client.transport.router_cache import QueueInfo
from raftq.client.transport.routing import Router
from raftq.errors import InvalidArgument, QueueNotFound, RaftqError, Timeout

__all__ = ["MessageWaits"]

WAIT_SECONDS: Final = 30
"""How long a long poll lasts."""

_POLL_SECONDS_MIN: Final = 0.005
_POLL_SECONDS_MAX: Final = 0.5
_POLL_SHARE: Final = 0.1
"""The pause between polls is this fraction of the time for which the group's newest caller has waited."""


class _WaitTarget(NamedTuple):
    """What the callers of a group have in common. A forked process has another `router`."""

    router: Router
    queue: str
    partition: int
    until_finished: bool


@dataclass(slots=True, eq=False)
class _WaitingCaller:
    reference: MessageReference  # Its partition and offset, and the batch that its receipt names.
    status: asyncio.Future[MessageStatus]
    queue_id: QueueId | None = None
    """The queue that is known to have the message."""


class MessageWaits:
    """One client's waits in the default subscription. They go on through outages until they are cancelled.

    A message of a deleted queue is unknown. The methods raise only errors that are not retriable.
    """

    def __init__(self, client: BaseClient[Any]) -> None:
        self._client = client
        self._pages: dict[_WaitTarget, list[_WaitGroup]] = {}
        """The open groups. Each has at most as many callers as one request can name."""

    async def finished(self, queue: str, receipt: Receipt) -> MessageStatus:
        """Return the message's status once it is no longer delayed, ready or in flight."""
        return await self._join(queue, receipt, until_finished=True)

    async def status(self, queue: str, receipt: Receipt) -> MessageStatus:
        """Return the message's present status."""
        return await self._join(queue, receipt, until_finished=False)

    async def _join(self, queue: str, receipt: Receipt, *, until_finished: bool) -> MessageStatus:
        router = router_of(self._client)
        [reference] = read_references(receipt)
        check_positions([reference])
        subject = _WaitTarget(router, queue, receipt.partition, until_finished)
        waiting = self._pages.setdefault(subject, [])
        group = next((each for each in reversed(waiting) if each.has_room), None)
        if group is None:
            group = _WaitGroup(subject, self._client.timeout)
            waiting.append(group)
        caller = _WaitingCaller(reference, asyncio.get_running_loop().create_future())
        group.add(caller)
        try:
            return await caller.status
        finally:
            del group.callers[caller]
            if not group.callers:
                group.task.cancel()
                waiting.remove(group)
            if not waiting:
                del self._pages[subject]


class _WaitGroup:
    """Callers who wait in one partition, and the task that sends their requests."""

    def __init__(self, subject: _WaitTarget, seconds: float) -> None:
        self.callers: dict[_WaitingCaller, None] = {}
        self._subject = subject
        self._router = subject.router
        self._seconds = seconds
        self._loop = asyncio.get_running_loop()
        self._joined = asyncio.Event()
        """Set while a caller has not been part of a request."""
        self._joined_at = self._loop.time()
        self._end_request: Callable[[], None] | None = None
        self.task = self._router.in_background(self._run())
        self.task.add_done_callback(self._fail_callers)

    @property
    def has_room(self) -> bool:
        return len(self.callers) < ops.AWAITED_MAX and not self.task.done()

    def add(self, caller: _WaitingCaller) -> None:
        self.callers[caller] = None
        self._joined.set()
        self._joined_at = self._loop.time()
        if self._end_request is not None:
            self._end_request()

    def _still_waiting(self) -> list[_WaitingCaller]:
        return [caller for caller in self.callers if not caller.status.done()]

    def _fail_callers(self, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        for caller in self._still_waiting():
            caller.status.set_exception(error or self._router.closed_error())

    async def _run(self) -> None:
        failures = 0
        while callers := self._still_waiting():
            self._joined.clear()
            began = self._loop.time()
            try:
                is_polling = await self._ask(callers)
            except QueueNotFound:
                for caller in callers:
                    self._resolve(caller, UNKNOWN)
            except WIRE_ERRORS as error:
                if isinstance(error, RaftqError) and not error.retriable:
                    raise
                await asyncio.sleep(pause_before(self._router.outside, failures, error) / SECOND)
                failures += 1
            else:
                failures = 0
                if is_polling or not any(caller.status.done() for caller in callers):
                    await self._pause(began)

    async def _pause(self, began: float) -> None:
        """Pause between polls. The pause counts from when the request `began`, so none follows a long poll."""
        seconds = (began - self._joined_at) * _POLL_SHARE
        seconds = min(max(seconds, _POLL_SECONDS_MIN), _POLL_SECONDS_MAX)
        with suppress(TimeoutError):
            async with asyncio.timeout_at(began + seconds):
                await self._joined.wait()

    async def _ask(self, callers: list[_WaitingCaller]) -> bool:
        """Send one request, give finished messages' statuses to their callers, and return whether it polled."""
        if self._subject.until_finished:
            try:
                await self._look_up(await self._wait_for_any(callers))
            except InvalidArgument:
                pass  # The queue may have been created again with fewer partitions. The lookup tells.
            else:
                return False
        await self._look_up(callers)
        return True

    async def _look_up(self, callers: list[_WaitingCaller]) -> None:
        lookup = StatusLookup(self._router, self._seconds, self._subject.queue, DEFAULT_SUBSCRIPTION)
        statuses = await lookup.run([caller.reference for caller in callers], None)
        for caller, status in zip(callers, statuses, strict=True):
            self._resolve(caller, status)

    async def _wait_for_any(self, callers: list[_WaitingCaller]) -> list[_WaitingCaller]:
        """Return the callers whose messages seem to be unknown (rule 3)."""
        queue = await self._router.queue(self._subject.queue, self._seconds)
        if self._subject.partition >= len(queue.groups):
            return callers
        await self._locate([each for each in callers if each.queue_id != queue.id], queue)
        if missing := [each for each in callers if each.queue_id != queue.id]:
            return missing
        try:
            reply = await self._request(queue, [each.reference.position.offset for each in callers])
        except WIRE_ERRORS as error:
            self._router.note_failure(queue.groups[self._subject.partition], error)
            raise
        finished = (status_of(self._router, queue.name, row) for row in reply["statuses"])
        statuses = dict(zip(reply["offsets"], finished, strict=True))
        for caller in callers:
            status = statuses.get(caller.reference.position.offset)
            if status == UNKNOWN:
                missing.append(caller)
            elif status is not None:
                self._resolve(caller, status)
        return missing

    async def _locate(self, callers: list[_WaitingCaller], queue: QueueInfo) -> None:
        references = [caller.reference for caller in callers]
        located = await locate(self._router, self._seconds, queue.name, references)
        for caller, position in zip(callers, located.positions, strict=True):
            if position is not None:
                caller.queue_id = located.queue_id or queue.id

    async def _request(self, queue: QueueInfo, offsets: list[int]) -> ops.FinishedMessages:
        partition = self._subject.partition
        connection = await self._router.to_leader(queue.groups[partition], self._seconds)
        connection = await self._router.for_long_poll(connection, self._seconds)
        wait_seconds = 0 if self._joined.is_set() else WAIT_SECONDS
        request = ops.AWAIT_MESSAGES(
            name=queue.name,
            subscription=DEFAULT_SUBSCRIPTION,
            partition=partition,
            id=queue.id,
            offsets=ops.pack_offsets(offsets),
            wait_us=wait_seconds * SECOND,
        )
        response: asyncio.Future[Frame] = self._loop.create_future()
        body = cbor.encode(request)
        stream = connection.send(FrameKind.CONTROL, [body], partial(resolve, response), "long poll")
        attempt = ResponseWait(connection, response, self._seconds, wait=wait_seconds)

        def end_request() -> None:
            self._end_request = None
            connection.cancel(stream)
            attempt.stop_waiting()

        self._end_request = end_request
        try:
            frame = await attempt.response(is_timed=False)
        except TimeoutError as error:
            raise Timeout(f"{connection.node} did not respond in time") from error
        finally:
            end_request()
        return ops.AWAIT_MESSAGES.decode_reply(frame.body)

    def _resolve(self, caller: _WaitingCaller, status: MessageStatus) -> None:
        is_early = self._subject.until_finished and status.state in UNFINISHED
        if not is_early and not caller.status.done():
            caller.status.set_result(status)
