"""Follows a purge or redrive over a queue's partitions until it has ended in all of them.

The groups do the work (`raftq.queue.administration.sweeps`). The accepting node starts it, polls all partitions
in rounds, and closes it before it responds. If this node or the client goes away, the sweep stays open, and the
client's retry finds it. A long sweep spans several requests: each reports that it is still running, or is
refused with Busy if the client does not identify its calls.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final

from raftq.errors import Busy, QueueFull, RaftqError
from raftq.ids import Partition
from raftq.limits import SECOND
from raftq.metadata import Queue
from raftq.queue.commands.sweep import (
    CLOSE,
    COUNT_DEAD,
    HAND_OVER,
    POLL,
    START_ANONYMOUS,
    STARTS,
    Sweep,
    encode_sweep,
)
from raftq.server.admin.fan_out import send_each
from raftq.server.context import NodeContext
from raftq.server.routing.calls import whole_error
from raftq.server.routing.request import Request
from raftq.server.routing.router import Router
from raftq.wire import errors
from raftq.wire import operations as ops

_FIRST_PAUSE_SECONDS: Final = 0.002
_PAUSE_SECONDS: Final = 0.02
_RETRY_MICROS: Final = 3 * SECOND
"""How long a group may fail, as in an election, before the client gets the error."""
_ATTEMPT_MICROS: Final = 4 * SECOND
"""The longest wait of one request. A client would stop waiting at 5 s, and then miss the total."""

Selection = Mapping[int, tuple[tuple[int, int], ...]]
"""By partition, the selected ranges; no ranges is all messages."""


class SweepCall:
    """One request. `done` gets the messages by dead-letter reason and whether more follow, and must respond."""

    def __init__(
        self,
        context: NodeContext,
        router: Router,
        request: Request,
        queue: Queue,
        command: Sweep,
        selection: Selection | None,
        done: Callable[[dict[str, int], bool], None],
        *,
        wait_us: int | None,
    ) -> None:
        self._context, self._router, self._request = context, router, request
        self._queue, self._command, self._done = queue, command, done
        self._is_whole = selection is None
        self._selection = dict(selection or dict.fromkeys(range(len(queue.groups)), ()))
        self._counts: dict[int, dict[str, int]] = {}
        """The latest counts of each partition in which the sweep has started."""
        self._ended: set[int] = set()
        self._refusal: RaftqError | None = None
        self._is_closing = False
        self._is_handing_over = False
        self._waiting = 0
        self._failure: errors.WireError | None = None
        """An error of this round that may pass."""
        self._is_uncertain = False
        """A part had an unknown outcome."""
        self._failing_since: int | None = None
        wait_us = _ATTEMPT_MICROS if wait_us is None else min(wait_us, _ATTEMPT_MICROS)
        self._until = context.environment.clock.monotonic() + wait_us
        self._pause = _FIRST_PAUSE_SECONDS

    def send_round(self) -> None:
        if self._context.stopped:
            return
        if self._request.is_cancelled and not self._is_closing:
            self._request.fail(RaftqError("the request was cancelled", outcome="unknown"))
            return
        self._add_new_partitions()
        # Partitions that have ended are polled too, or the sweep would count as abandoned there.
        numbers = list(self._selection)
        self._waiting, self._failure = len(numbers), None
        parts = [self._part(number) for number in numbers]
        send_each(self._router, parts, lambda at, reply: self._on_reply(numbers[at], reply))

    def _add_new_partitions(self) -> None:
        """While it is starting, the sweep follows a queue that grows."""
        if self._is_whole and not self._is_closing and len(self._counts) < len(self._selection):
            try:
                queue = self._context.metadata.queue(self._queue.name)
            except RaftqError:
                return  # The groups report that it is gone.
            if queue.queue == self._queue.queue:
                self._queue = queue
                self._selection = dict.fromkeys(range(len(queue.groups)), ())

    def _part(self, number: int) -> ops.Call[ops.Swept]:
        command = self._command._replace(partition=Partition(number))
        if self._is_handing_over:
            command = command._replace(phase=HAND_OVER)
        elif self._is_closing or number in self._counts or number in self._ended:
            command = command._replace(phase=CLOSE if self._is_closing else POLL)
        else:
            command = command._replace(ranges=self._selection[number])
        group, header = self._queue.groups[number], encode_sweep(command)
        if self._is_whole and command.phase in STARTS:
            whole = (self._queue.queue, len(self._queue.groups))
            return ops.GROUP_SWEEP(group=group, header=header, whole=whole)
        return ops.GROUP_SWEEP(group=group, header=header)

    def _on_reply(self, number: int, reply: ops.Swept | errors.WireError) -> None:
        self._is_uncertain |= isinstance(reply, RaftqError) and reply.outcome == "unknown"
        if not isinstance(reply, BaseException):
            if reply["counts"] is not None:
                self._counts[number] = reply["counts"]
            if reply["done"]:
                self._ended.add(number)
        elif isinstance(reply, RaftqError) and (
            isinstance(reply, QueueFull) or not reply.retriable
        ):
            self._ended.add(number)
            self._refusal = self._refusal or (None if self._is_closing else reply)
        else:
            self._failure = reply
        self._waiting -= 1
        if not self._waiting:
            self._end_round()

    def _end_round(self) -> None:
        now, failure = self._context.environment.clock.monotonic(), self._failure
        if failure is None:
            self._failing_since = None
        elif self._failing_since is None:
            self._failing_since = now
        limit = self._context.host.delays.stretch(_RETRY_MICROS)
        gives_up = self._failing_since is not None and now >= self._failing_since + limit
        if failure is not None and not self._counts and not self._is_closing:
            gives_up = True  # No total can be lost yet, and the client needs the cause in time.
        if self._is_closing and (failure is None or gives_up):
            self._respond()
        elif self._is_handing_over:
            done, name = sum(self._total().values()), self._queue.name
            text = f"queue {name!r} is still working on this call, after {done} messages"
            self._request.fail(Busy(f"{text}; repeat it to wait for the end", outcome="unknown"))
        elif not self._is_closing and len(self._ended) == len(self._selection):
            self._is_closing, self._failing_since = not self._request.is_cancelled, None
            self.send_round()
        elif gives_up and failure is not None:
            # Partitions that have started go on without this request.
            self._fail(failure, may_have_effect=self._is_uncertain or bool(self._counts))
        elif now >= self._until and not self._is_closing and self._command.phase == START_ANONYMOUS:
            self._is_handing_over = True
            self.send_round()
        elif now >= self._until and not self._is_closing and failure is None:
            self._done(self._total(), True)
        else:
            self._context.loop.call_later(self._pause, self.send_round)
            self._pause = min(2 * self._pause, _PAUSE_SECONDS)

    def _respond(self) -> None:
        if self._refusal is not None:
            # Closing has reported every count, unless it failed.
            has_effect = self._failure is not None or bool(self._total())
            self._fail(self._refusal, may_have_effect=has_effect)
        else:
            self._done(self._total(), False)

    def _fail(self, error: errors.WireError, *, may_have_effect: bool) -> None:
        is_dry_run = self._command.action == COUNT_DEAD
        self._request.fail(whole_error(error, may_have_effect=may_have_effect and not is_dry_run))

    def _total(self) -> dict[str, int]:
        total = Counter[str]()
        for number in sorted(self._counts):
            total.update(self._counts[number])
        return dict(+total)
