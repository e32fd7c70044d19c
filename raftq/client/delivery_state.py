"""Records whether a client still has the messages that were delivered to it, for `Message.is_lost`.

Rules:

1. A message is lost when a group says so, when its session ends, or when its deadline has passed. The
   deadline is compared with the clock on demand, so a blocked event loop cannot hide a loss.
2. A loss is final once it is recorded, because the application may have abandoned its work. A deadline that
   has passed unnoticed can still be extended: the group's confirmation proves that nobody else had the message.
3. Only its own ack or nack can show that a message was lost while that was in flight. An extension is also
   stale if it arrives just after a successful ack.
4. Handlers on other threads may call `loss`, `watch` and `unwatch`.

`Message.cancel_if_lost` builds on that record. It cancels a block as `asyncio.timeout` does.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from types import TracebackType
from typing import Final, Literal

from raftq.client.environment import SECOND_US
from raftq.errors import InvalidArgument, StaleReceipt

ENDED: Final = "the delivery has ended"
UNCONFIRMED: Final = "no extension was confirmed within the visibility timeout"

UNSETTLED: Final = 0b00
SETTLING: Final = 0b01
SETTLED: Final = 0b11
"""It includes the bit of `SETTLING`, so that a second ack changes nothing."""

_BEGIN_SETTLING: Final = bytes.maketrans(bytes([UNSETTLED]), bytes([SETTLING]))
_SETTLED_BYTE: Final = bytes([SETTLED])

Watcher = Callable[[], object]
"""Called, on any thread, when a message may have been lost or its deadline has changed."""


SettlementKind = Literal["acknowledged", "nacked", "rejected", "requeued", "in a commit"]


class Claim:
    """Stands for one settlement in the messages that it was the first of; see `consuming/settle.py`."""

    __slots__ = ("kind",)

    def __init__(self, kind: SettlementKind) -> None:
        self.kind = kind


class DeliveryOwner:
    """What all deliveries to one session share. `now` reads the monotonic clock in microseconds."""

    def __init__(self, now: Callable[[], int]) -> None:
        self.now = now
        self.end_reason = ""
        self.watchers: dict[tuple[DeliveryState, int], dict[Watcher, None]] = {}
        """By delivery and offset."""

    def end(self, reason: str) -> None:
        """Lose all unsettled messages."""
        self.end_reason = reason
        for state, offset in list(self.watchers):
            state.notify(offset, offset + 1)


class DeliveryState:
    """The deadline of the offsets [start, stop) of one delivery, and which are settled or lost."""

    __slots__ = ("claims", "deadline_us", "losses", "owner", "stages", "start", "was_logged")

    def __init__(self, owner: DeliveryOwner, start: int, stop: int, deadline_us: int) -> None:
        self.owner = owner
        self.start = start
        self.deadline_us = deadline_us
        self.stages = bytearray(stop - start)
        """`UNSETTLED`, `SETTLING` or `SETTLED` for each message."""
        self.claims: dict[int, Claim] = {}
        """The first settlement of each offset."""
        self.losses: dict[int, str] = {}
        """The reason for each lost offset."""
        self.was_logged = False
        """Whether a warning has named a loss since the last confirmed extension."""

    def stage(self, offset: int) -> int:
        return self.stages[offset - self.start]

    def loss(self, offset: int) -> str:
        """Return why the message is lost, or "". Only the application may ask (rule 2)."""
        if self.owner.now() >= self.deadline_us:
            self.lose(offset, self.owner.end_reason or UNCONFIRMED)
        return self.certain_loss(offset)

    def certain_loss(self, offset: int) -> str:
        """Like `loss`, but a missed deadline does not count: after an outage, the delivery may still last."""
        if self.owner.end_reason:
            self.lose(offset, self.owner.end_reason)
        return self.losses.get(offset, "")

    def lose(self, offset: int, reason: str) -> None:
        """Record a loss, unless the message is settled or being settled (rule 3)."""
        if self.stage(offset) == UNSETTLED and offset not in self.losses:
            self.losses[offset] = reason
            self.notify(offset, offset + 1)

    def extend(self, start: int, stop: int, deadline_us: int) -> None:
        """Record a confirmed extension of these offsets. The group applies it to the whole delivery."""
        self.deadline_us = max(self.deadline_us, deadline_us)
        self.was_logged = False
        self.notify(start, stop)

    def begin_settling(self, start: int, stop: int) -> None:
        positions = slice(start - self.start, stop - self.start)
        self.stages[positions] = self.stages[positions].translate(_BEGIN_SETTLING)

    def finish_settling(self, start: int, stop: int) -> None:
        self.stages[start - self.start : stop - self.start] = _SETTLED_BYTE * (stop - start)

    def fail_settling(self, offset: int) -> None:
        """Let the deadline apply again, unless another call has settled the message."""
        if self.stage(offset) == SETTLING:
            self.stages[offset - self.start] = UNSETTLED
            self.notify(offset, offset + 1)

    def watch(self, offset: int, watcher: Watcher) -> None:
        self.owner.watchers.setdefault((self, offset), {})[watcher] = None

    def unwatch(self, offset: int, watcher: Watcher) -> None:
        watchers = self.owner.watchers.get((self, offset), {})
        watchers.pop(watcher, None)
        if not watchers:
            self.owner.watchers.pop((self, offset), None)

    def notify(self, start: int, stop: int) -> None:
        if watchers := self.owner.watchers:
            for offset in range(start, stop):
                for watcher in list(watchers.get((self, offset), ())):
                    watcher()


class LossScope:
    """Cancels its block when one message is lost. `error_for` turns the reason into the error to raise.

    Its timer is on the block's own event loop, which in a worker is not the client's.
    """

    def __init__(self, state: DeliveryState, offset: int, error_for: Callable[[str], StaleReceipt]) -> None:
        self._state = state
        self._offset = offset
        self._error_for = error_for
        self._task: asyncio.Task[object] | None = None
        """The task that is in the block."""
        self._timer: asyncio.TimerHandle | None = None
        self._earlier_cancellations = 0
        self._has_cancelled = False

    async def __aenter__(self) -> None:
        if self._task is not None:
            raise InvalidArgument("this block is in use; call `cancel_if_lost` for each block")
        if reason := self._state.loss(self._offset):
            raise self._error_for(reason)
        self._task = asyncio.current_task()
        assert self._task is not None
        self._earlier_cancellations = self._task.cancelling()
        self._state.watch(self._offset, self._check_soon)
        self._check_soon()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        task = self._task
        assert task is not None
        self._task = None
        self._stop_timer()
        self._state.unwatch(self._offset, self._check_soon)
        is_own_cancellation = False
        if self._has_cancelled:
            # Swallowing a cancellation from outside would keep a program from shutting down.
            is_only_request = task.uncancel() <= self._earlier_cancellations
            is_own_cancellation = is_only_request and isinstance(error, asyncio.CancelledError)
        # A block that never awaits cannot be cancelled, and must not look successful.
        if (error is None or is_own_cancellation) and (reason := self._state.loss(self._offset)):
            raise self._error_for(reason) from error

    def _check_soon(self) -> None:
        """Check while the task is suspended. A running one might be cancelled only after it has left the block."""
        if (task := self._task) is not None:
            with suppress(RuntimeError):  # The loop is closed.
                task.get_loop().call_soon_threadsafe(self._check)

    def _check(self) -> None:
        self._stop_timer()
        if self._task is None or self._has_cancelled:
            return
        state = self._state
        if state.loss(self._offset):
            self._has_cancelled = True
            self._task.cancel()
        elif state.stage(self._offset) == UNSETTLED:
            seconds = (state.deadline_us - state.owner.now()) / SECOND_US
            self._timer = self._task.get_loop().call_later(seconds, self._check)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
