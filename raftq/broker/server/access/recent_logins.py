"""Remembers how the latest logins ended, so that `raftq cluster check` can name a program that is locked out."""

from typing import Final, NamedTuple

from raftq.base.security import scram
from raftq.base.wire import operations as ops

LOGINS_MAX: Final = 128
"""Callers choose the names, so the table needs a bound."""


class _LoginOutcome(NamedTuple):
    at: int
    refusals: int


class RecentLogins:
    """The last outcome for each client host and login name, oldest first."""

    def __init__(self) -> None:
        self._outcomes: dict[tuple[str, str], _LoginOutcome] = {}

    def record(self, peer: str, name: str, now: int, *, is_refused: bool) -> None:
        """Record a login. `name` is its SCRAM user name, or empty if it had no credentials."""
        if scram.is_session_token(name.removeprefix(scram.TOKEN_LOGIN)):
            return  # A browser that is left open outlives its session.
        key = (peer.rpartition(":")[0], name)
        last = self._outcomes.pop(key, None)
        earlier = last.refusals if last and now - last.at < ops.RECENT_LOGIN_US else 0
        self._outcomes[key] = _LoginOutcome(now, refusals=earlier + 1 if is_refused else 0)
        if len(self._outcomes) > LOGINS_MAX:
            del self._outcomes[next(iter(self._outcomes))]

    def rows(self, now: int) -> list[ops.RecentLogin]:
        return [
            {"host": host, "name": name, "refusals": last.refusals, "age_us": now - last.at}
            for (host, name), last in self._outcomes.items()
            if now - last.at < ops.RECENT_LOGIN_US
        ]
