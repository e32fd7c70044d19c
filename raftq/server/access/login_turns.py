"""Slows password guessing without locking the real user out.

A guess cannot be told from the real user's login before it is checked, and the two may share an
address. So suspect attempts are not refused: they wait for the next round, which checks only a few of
them, drawn at random. Right and wrong passwords wait alike, so hanging up early reveals nothing.
"""

from collections.abc import Callable
from typing import Final

from raftq.server.context import NodeContext

ROUND_SECONDS: Final = 0.5
CHECKS_PER_ROUND: Final = 10
"""For each address and user name."""
_ROUNDS_MAX: Final = 4
"""An attempt must be answered well within the handshake's deadline."""


class Turn:
    """One waiting attempt."""

    def __init__(self) -> None:
        self.is_drawn = False
        self.rounds = 0
        self.resume: Callable[[], None] | None = None
        """Called when it is drawn or has waited too long. None withdraws the attempt."""


class AwaitsTurn(Exception):
    """Set `turn.resume`, and repeat the call from there."""

    def __init__(self, turn: Turn) -> None:
        super().__init__()
        self.turn = turn


class LoginTurns:
    """The waiting attempts of a node."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._waiting: dict[tuple[str, str], list[Turn]] = {}

    def take(self, key: tuple[str, str]) -> Turn:
        if key not in self._waiting:
            self._context.loop.call_later(ROUND_SECONDS, self._draw, key)
        turn = Turn()
        self._waiting.setdefault(key, []).append(turn)
        return turn

    def _draw(self, key: tuple[str, str]) -> None:
        turns = [turn for turn in self._waiting.pop(key) if turn.resume is not None]
        undrawn = list(turns)
        for _ in range(min(len(turns), CHECKS_PER_ROUND)):
            undrawn.pop(self._context.environment.entropy.below(len(undrawn))).is_drawn = True
        for turn in turns:
            turn.rounds += 1
        if left := [turn for turn in undrawn if turn.rounds < _ROUNDS_MAX]:
            self._waiting[key] = left
            self._context.loop.call_later(ROUND_SECONDS, self._draw, key)
        for turn in turns:
            if turn.resume is not None and (turn.is_drawn or turn.rounds >= _ROUNDS_MAX):
                turn.resume()
