"""Implements `Message.cancel_if_lost`, which cancels a block as `asyncio.timeout` does."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from types import TracebackType

from raftq.client.losses import UNSETTLED, DeliveryState
from raftq.client.ports import SECOND_US
from raftq.errors import InvalidArgument, StaleReceipt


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
