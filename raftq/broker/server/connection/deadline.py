"""Enforces a time limit on a client's input, without which a silent client would hold memory for ever.

Each step of the handshake has `HANDSHAKE_US`. Later only an unfinished frame has a deadline, which
moves on while the frame arrives at a minimum rate, so that a large message can cross a slow link.
"""

from asyncio import TimerHandle
from collections.abc import Callable
from typing import Final

from raftq.base.limits import CLIENT_BYTES_PER_SECOND_MIN, FRAME_US, HANDSHAKE_US, SECOND
from raftq.base.wire.connection import OPEN, ServerConnection
from raftq.broker.server.context import NodeContext

_FRAME_BYTES_MIN: Final = CLIENT_BYTES_PER_SECOND_MIN * FRAME_US // SECOND
_CHALLENGES_MAX: Final = 3
"""The steps of a login that each restart the handshake's deadline."""


class InputDeadline:
    """One connection's deadline. Its timer is re-armed only when it fires, so a frame costs none."""

    def __init__(self, context: NodeContext, wire: ServerConnection, on_timeout: Callable[[], None]) -> None:
        self._context = context
        self._wire = wire
        self._on_timeout = on_timeout
        self._timer: TimerHandle | None = None
        self._challenges = 0
        self.started_at: int | None = None
        """When the handshake's step began, or the unfinished frame last met the minimum rate.
        The connection clears it when nothing is unfinished.
        """
        self.received_bytes = 0
        """All that has arrived. The connection adds each read."""
        self._received_at_start = 0

    def start(self) -> None:
        """Time the handshake, or after it the unfinished frame."""
        self.started_at = self._context.now()
        self._received_at_start = self.received_bytes
        if self._timer is None:
            self._arm(self._allowed_us())

    def challenged(self) -> None:
        """The login needs another step."""
        self._challenges += 1
        if self._challenges <= _CHALLENGES_MAX:
            self.started_at = self._context.now()

    def close(self) -> None:
        """Stop the timer, and drop the reference to the connection."""
        self._on_timeout = lambda: None
        if self._timer is not None:
            self._timer.cancel()  # It stays set, so that `start` arms no other.

    def _allowed_us(self) -> int:
        return FRAME_US if self._wire.state == OPEN else HANDSHAKE_US

    def _arm(self, micros: int) -> None:
        self._timer = self._context.loop.call_later(micros / SECOND, self._check)

    def _check(self) -> None:
        self._timer = None
        if self.started_at is None:
            return
        left = self.started_at + self._allowed_us() - self._context.now()
        arrived_bytes = self.received_bytes - self._received_at_start
        if left > 0:
            self._arm(left)
        elif self._wire.state == OPEN and arrived_bytes >= _FRAME_BYTES_MIN:
            self.start()
        else:
            self._on_timeout()
