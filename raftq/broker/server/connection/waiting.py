"""Queues a connection's requests that have arrived, but may not start yet.

They wait because too many CONTROL requests came at once, or for a permission check or the login throttle.
A CANCEL can overtake such a request. It takes effect once the request has started, because a long poll
would otherwise wait on for a client that has given up.
"""

from asyncio import AbstractEventLoop
from collections import deque
from collections.abc import Callable
from typing import Final

from raftq.base.wire.frames import Frame
from raftq.broker.server.access.login_throttle import LoginAttempt
from raftq.broker.server.buffers.requests import RequestMemory, is_exempt
from raftq.errors import Busy

CONTROLS_PER_ITERATION: Final = 8
CONTROLS_WAITING_MAX: Final = 10_000
_PARKED_BYTES_MAX: Final = 16 * 1024 * 1024


class ControlPacer:
    """Starts a few of a connection's CONTROL requests in each loop iteration.

    A small one can cause much work, so all those of one read could stall the node's heartbeats.
    """

    def __init__(self, loop: AbstractEventLoop, serve: Callable[[Frame], None], cancel: Callable[[int], None]) -> None:
        self._loop = loop
        self._serve = serve
        self._cancel = cancel
        self.waiting: deque[Frame] = deque()
        self._cancelled: set[int] = set()
        """The streams of the waiting requests that a CANCEL has overtaken."""
        self._starts_left = CONTROLS_PER_ITERATION

    def add(self, frame: Frame) -> None:
        """Serve the request now, or in a later loop iteration. Raises: Busy."""
        if not self._starts_left:
            if len(self.waiting) >= CONTROLS_WAITING_MAX:
                raise Busy(f"this connection already has {CONTROLS_WAITING_MAX} control requests in progress")
            self.waiting.append(frame)
            return
        if self._starts_left == CONTROLS_PER_ITERATION:
            self._loop.call_soon(self._next_iteration)
        self._starts_left -= 1
        self._serve(frame)
        if frame.stream in self._cancelled:
            self._cancelled.remove(frame.stream)
            self._cancel(frame.stream)

    def cancel(self, stream: int) -> None:
        self._cancelled.add(stream)

    def close(self) -> None:
        """Drop the waiting requests, and the references to the connection."""
        self.waiting.clear()
        self._serve = lambda _frame: None
        self._cancel = lambda _stream: None

    def _next_iteration(self) -> None:
        self._starts_left = CONTROLS_PER_ITERATION
        for _ in range(min(len(self.waiting), CONTROLS_PER_ITERATION)):
            self.add(self.waiting.popleft())


class ParkedFrames:
    """Accounts for a connection's frames that wait for up-to-date permissions, or for the login throttle."""

    def __init__(self, memory: RequestMemory) -> None:
        self._memory = memory
        self.streams: dict[int, bool] = {}
        """The streams that wait, and whether each was cancelled meanwhile."""
        self._bytes = 0
        self._login_attempt: LoginAttempt | None = None

    def park(self, frame: Frame) -> None:
        """Count the frame until `release`. Raises: Busy."""
        if self._bytes > _PARKED_BYTES_MAX:
            raise Busy("too many requests await a permission check")
        if not is_exempt(frame.kind, len(frame.body)):
            self._memory.take(len(frame.body))
        self.streams[frame.stream] = False
        self._bytes += len(frame.body)

    def park_login(self, hello: Frame, attempt: LoginAttempt, resume: Callable[[], None]) -> None:
        """Have the throttle call `resume` when the attempt may go on, unless the connection closes first."""
        self.streams[hello.stream] = False
        self._bytes += len(hello.body)
        self._login_attempt = attempt
        attempt.resume = resume

    def cancel(self, stream: int) -> None:
        self.streams[stream] = True

    def release(self, frame: Frame) -> bool:
        """End the frame's wait, and return whether it was cancelled."""
        self._bytes -= len(frame.body)
        if not is_exempt(frame.kind, len(frame.body)):
            self._memory.free(len(frame.body))
        return self.streams.pop(frame.stream)

    def close(self) -> None:
        if self._login_attempt is not None:
            self._login_attempt.resume = None
