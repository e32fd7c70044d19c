"""Slows password guessing without locking the real user out.

A guess looks like the real user's login until it is checked, and the two may share an address.
So suspect attempts are not refused: they wait for the next round, which checks a random sample of
them. Right and wrong passwords wait alike, so hanging up early reveals nothing.
"""

from collections.abc import Callable
from typing import Final

from raftq.broker.server.context import NodeContext

ROUND_SECONDS: Final = 0.5
CHECKS_PER_ROUND: Final = 10
"""A round checks this many attempts for each address and user name."""
_ROUNDS_MAX: Final = 4
"""An attempt must get its response well within the handshake's deadline."""


class LoginAttempt:
    """One waiting attempt."""

    def __init__(self) -> None:
        self.is_selected = False
        self.rounds = 0
        self.resume: Callable[[], None] | None = None
        """Called when the attempt is selected or has waited too long. Set it to None to withdraw the attempt."""


class LoginDelayed(Exception):
    """The login must wait. Set `attempt.resume` to a callback that repeats the call."""

    def __init__(self, attempt: LoginAttempt) -> None:
        super().__init__()
        self.attempt = attempt


class LoginThrottle:
    """The waiting attempts of a node."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._waiting: dict[tuple[str, str], list[LoginAttempt]] = {}

    def enqueue(self, key: tuple[str, str]) -> LoginAttempt:
        if key not in self._waiting:
            self._context.loop.call_later(ROUND_SECONDS, self._run_round, key)
        attempt = LoginAttempt()
        self._waiting.setdefault(key, []).append(attempt)
        return attempt

    def _run_round(self, key: tuple[str, str]) -> None:
        attempts = [attempt for attempt in self._waiting.pop(key) if attempt.resume is not None]
        rest = list(attempts)
        for _ in range(min(len(attempts), CHECKS_PER_ROUND)):
            rest.pop(self._context.environment.entropy.below(len(rest))).is_selected = True
        for attempt in attempts:
            attempt.rounds += 1
        if left := [attempt for attempt in rest if attempt.rounds < _ROUNDS_MAX]:
            self._waiting[key] = left
            self._context.loop.call_later(ROUND_SECONDS, self._run_round, key)
        for each in attempts:
            if each.resume is not None and (each.is_selected or each.rounds >= _ROUNDS_MAX):
                each.resume()
