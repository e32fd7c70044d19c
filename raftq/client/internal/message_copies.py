"""Builds and copies messages, and gives them another way to be acked, as in a handler process.

Such a process has neither the message's batch nor the client that received it.

The process with the original watches its delivery (`DeliveryWatch`), and passes each change on to the copy
(`CopiedSource`). So the copy notices a loss by its own clock, even if the other process is frozen.

A deadline is in microseconds of the machine's monotonic clock. A loss is a reason, or "" if there is none.
"""

from collections.abc import Callable
from typing import Final

from raftq.base.env.clock import RealClock
from raftq.client.consuming.settle import SettleAttempt, check_nack
from raftq.client.delivery_state import DeliveryOwner, DeliveryState
from raftq.client.message import BaseMessage, BatchlessSource, NackOptions, Settler, Target, detach

__all__ = ["BaseMessage", "CopiedSource", "NackOptions", "Settler", "Target", "check_nack", "detach"]

_OWNER: Final = DeliveryOwner(RealClock().monotonic)
"""A copy has no client, so its clock is the machine's and no session can end it."""


class DeliveryWatch:
    """Calls `changed` with a received message's deadline and loss whenever one may have changed, until it is closed."""

    def __init__(self, message: BaseMessage, changed: Callable[[int, str], None]) -> None:
        state = message.source.state
        assert state is not None, "only a received message has a delivery"
        self._state = state
        self._offset = message.offset
        self._changed = changed
        state.watch(self._offset, self._report)

    def status(self) -> tuple[int, str]:
        """Return the present deadline and loss."""
        state = self._state
        return state.deadline_us, state.losses.get(self._offset, state.owner.end_reason)

    def _report(self) -> None:
        self._changed(*self.status())

    def close(self) -> None:
        self._state.unwatch(self._offset, self._report)


class CopiedSource(BatchlessSource):
    """The source of a message that follows its original. The message cannot be lost until `follow` is called."""

    __slots__ = ()

    def follow(self, deadline_us: int, loss: str) -> None:
        """Take over a status of the original's delivery. An outdated one changes nothing."""
        if self.state is None:
            self.state = DeliveryState(_OWNER, self.start, self.stop, deadline_us)
        else:
            self.state.extend(self.start, self.stop, deadline_us)
        if loss:
            self.state.lose(self.start, loss)

    def settling(self) -> SettleAttempt:
        """Return the block in which the original is acked or nacked."""
        return SettleAttempt([(self, self.start, self.stop)])

    def finish(self) -> tuple[int, str]:
        """Stop following the original, so that no later loss counts. Return the final deadline and loss."""
        state = self.state
        assert state is not None, "it follows no delivery"
        state.finish_settling(self.start, self.stop)
        return state.deadline_us, state.losses.get(self.start, "")
