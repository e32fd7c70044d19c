"""Rate-limits repeated log lines, and counts the suppressed ones.

    if (unsaid := repeats.due((peer, "refused"), now=now)) is not None:
        _log.warning("peer refused", peer=peer, unsaid=unsaid)

Unauthenticated peers must not be able to use up memory, so keys beyond `KEYS_MAX` share one counter.
"""

from typing import Final, NamedTuple

from raftq.base.ids import Micros
from raftq.base.limits import SECOND

QUIET_US: Final = 60 * SECOND
KEYS_MAX: Final = 256
_OTHERS: Final = ("others", "")


class _RateWindow(NamedTuple):
    until: int
    times: int


class LogRateLimiter:
    """Allows `burst` lines per key in the minute that starts with the first of them."""

    def __init__(self, burst: int = 1) -> None:
        self._burst = burst
        self._windows: dict[tuple[str, str], _RateWindow] = {}

    def due(self, key: tuple[str, str], *, now: Micros) -> int | None:
        """Return None to suppress this line, or else how many were suppressed since the last one logged."""
        if key not in self._windows and len(self._windows) >= KEYS_MAX:
            self._windows = {each: seen for each, seen in self._windows.items() if now < seen.until}
            if len(self._windows) >= KEYS_MAX:
                key = _OTHERS
        until, times = self._windows.get(key, _RateWindow(0, 0))
        if now < until:
            self._windows[key] = _RateWindow(until, times + 1)
            return 0 if times < self._burst else None
        self._windows[key] = _RateWindow(now + QUIET_US, 1)
        return max(times - self._burst, 0)
