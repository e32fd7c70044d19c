"""Coordinates a sweep: a purge or redrive that each partition of a queue carries out in small steps.

The groups do the work (`raftq.broker.queue.administration.sweeps`). The node that got the request starts it, polls
all partitions in rounds, and closes it before it responds. If this node or the client goes away, the sweep
stays open, and the client's retry finds it. A long sweep spans several requests: each reports that it is
still running, or is refused with Busy if the client does not identify its calls.
"""

import asyncio
from collections import Counter
from collections.abc import Mapping
from typing import Final

from raftq.base.backoff import Backoff
from raftq.base.ids import PartitionNumber
from raftq.base.limits import SECOND
from raftq.base.text.plurals import counted
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import WireError
from raftq.broker.metadata import Queue
from raftq.broker.queue.commands.sweep import (
    CLOSE,
    COUNT_DEAD,
    HAND_OVER,
    POLL,
    START,
    START_ANONYMOUS,
    Sweep,
    encode_sweep,
)
from raftq.broker.server.routing.calls import whole_error
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import Busy, QueueFull, RaftqError

_POLLING: Final = Backoff(first=0.002, limit=0.02)
_RETRY_US: Final = 3 * SECOND
"""How long a group may fail, as in an election, before the client gets the error."""
_ATTEMPT_US: Final = 4 * SECOND
"""The longest wait of one request. A client would stop waiting at 5 s, and then miss the total."""

Selection = Mapping[int, tuple[tuple[int, int], ...]]
"""By partition, the selected ranges; no ranges is all messages."""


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
